"""Whether an image contains the words that its prompt puts in quotation marks, as in Flow-GRPO (Liu et al. 2025,
arXiv:2505.05470)."""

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
    """How much of the text in the prompt's quotation marks can be read in the image."""

    name = "ocr"
    modality: Modality = "image"

    def __init__(self) -> None:
        """Load the models of RapidOCR, which its package contains. They run on the CPU."""
        self._read: Any = RapidOCR(params={"Global.log_level": "error"})

    def score_sample(self, sample: Sample) -> float:
        """0 to 1. NaN if the prompt has no quotation marks."""
        wanted = _letters("".join(map("".join, _QUOTED.findall(sample.prompt.text))))
        if not wanted:
            return math.nan
        found = _letters("".join(self._read(outputs.to_pil(sample)).txts or ()))
        return edit_similarity(wanted, found)


def edit_similarity(wanted: str, found: str) -> float:
    """Return 1 if a text contains the wanted one, otherwise less by each edit that turns one into the other, down to 0.

    >>> edit_similarity("open", "opan")
    0.75
    """
    if wanted in found:
        return 1.0
    return max(0.0, 1 - Levenshtein.distance(wanted, found) / len(wanted))


def _letters(text: str) -> str:
    """Remove white space and case, which do not count."""
    return "".join(text.split()).casefold()
