"""The OCR reward for text rendering, as in Flow-GRPO (Liu et al. 2025, arXiv:2505.05470)."""

from __future__ import annotations

import math
import re
from typing import Any

from rapidfuzz.distance import Levenshtein
from rapidocr import RapidOCR

from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models import outputs

_QUOTED = re.compile(r'"([^"]+)"|“([^”]+)”')


class OcrReward(SampleReward):
    """Accuracy of the text in the image, read by OCR and compared with the quoted text in the prompt."""

    name = "ocr"
    modality: Modality = "image"

    def __init__(self) -> None:
        """Load the models that the RapidOCR package includes. They run on the CPU."""
        self._ocr: Any = RapidOCR(params={"Global.log_level": "error"})

    def score_sample(self, sample: Sample) -> float:
        """Return a score from 0 to 1, or NaN if the prompt has no quoted text. See `SampleReward.score_sample`."""
        quotes = [straight or curly for straight, curly in _QUOTED.findall(sample.prompt.text)]
        target = _normalize("".join(quotes))
        if not target:
            return math.nan
        lines = self._ocr(outputs.to_pil(sample)).txts or ()
        return edit_similarity(target, _normalize("".join(lines)))


def edit_similarity(target: str, recognized: str) -> float:
    """Compare two texts by their Levenshtein distance.

    Returns:
        1 if `recognized` contains `target`, otherwise `max(0, 1 - distance / len(target))`.

    >>> edit_similarity("open", "opan")
    0.75
    """
    if target in recognized:
        return 1.0
    return max(0.0, 1 - Levenshtein.distance(target, recognized) / len(target))


def _normalize(text: str) -> str:
    """Remove whitespace and fold the case."""
    return "".join(text.split()).casefold()
