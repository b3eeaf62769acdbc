"""The OCR reward for text rendering, after Flow-GRPO (Liu et al. 2025, arXiv:2505.05470).

Departures from the paper, unless `rule` is `flow-grpo`: each quote is compared with whole words, in any order. Text
that is upside down does not count, and text that the prompt does not quote lowers the score.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Iterator, Sequence
from typing import Any, Literal, NamedTuple

from rapidfuzz.distance import Levenshtein
from rapidocr import RapidOCR

from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models import outputs
from raftdiff.reward_models.requirements import require

MAX_EXTRA_TEXT_PENALTY = 0.2  # small, because a scene may have other signs
MIN_UPSIDE_DOWN_CONFIDENCE = 0.95  # the angle classifier is less sure of symmetric words, such as NOON

_QUOTED = re.compile(r'"([^"]+)"|“([^”]+)”')
_WORD = re.compile(r"[\u4e00-\u9fff]|[^\W_\u4e00-\u9fff]+")  # Chinese has no spaces, so each character is a word


def find_quotes(prompt: str) -> list[str]:
    """Return the texts in straight or curly double quotes that have a letter or a digit."""
    quotes = [straight or curly for straight, curly in _QUOTED.findall(prompt)]
    return [quote for quote in quotes if _split_words(quote)]


class OcrReward(SampleReward):
    """Accuracy of the text in the image, read by OCR and compared with the quoted text in the prompt."""

    name = "ocr"
    modality: Modality = "image"
    requirement = require("text in double quotes", lambda prompt: bool(find_quotes(prompt.text)))

    def __init__(self, *, rule: Literal["words", "flow-grpo"] = "words") -> None:
        """Load the models that the RapidOCR package includes. They run on the CPU.

        Args:
            rule: `words` for `word_similarity`, or `flow-grpo` for the published `edit_similarity` of the first quote.
        """
        self._rule = rule
        self._ocr: Any = RapidOCR(params={"Global.log_level": "error"})

    def score_sample(self, sample: Sample) -> float:
        """Return a score from 0 to 1, or NaN if the prompt has no quoted text. See `SampleReward.score_sample`."""
        quotes = find_quotes(sample.prompt.text)
        if not quotes:
            return math.nan
        result = self._ocr(outputs.to_pil(sample))
        if not result.txts:
            return 0.0
        if self._rule == "flow-grpo":
            return edit_similarity(_join_without_spaces(quotes[:1]), _join_without_spaces(result.txts))

        # RapidOCR reads a line that is upside down, and its result does not tell. So classify the angles again.
        _, angles = self._ocr.cls_and_rotate(self._ocr.crop_text_regions(result.img, result.boxes))
        upright = []
        upside_down = []
        for line, (angle, confidence) in zip(result.txts, angles.cls_res, strict=True):
            if angle == "180" and confidence >= MIN_UPSIDE_DOWN_CONFIDENCE:
                upside_down.append(line)
            else:
                upright.append(line)
        return word_similarity(quotes, " ".join(upright), " ".join(upside_down))


class _Match(NamedTuple):
    """A quote and consecutive words of the image. Better matches sort higher."""

    similarity: float
    quote_length: int
    quote: str
    indices: tuple[int, ...]


def word_similarity(quotes: Sequence[str], upright: str, upside_down: str = "") -> float:
    """Compare each quote with the most similar run of whole words. Case, spaces and punctuation are ignored.

    Args:
        quotes: the texts that the image should show, each with a letter or a digit.
        upright: the text that it shows. Each word counts for at most one quote.
        upside_down: further text that it shows, which counts for none.

    Returns:
        The mean of `1 - Levenshtein distance / length of the longer text`, weighted by the lengths of the quotes. It is
        lowered by up to `MAX_EXTRA_TEXT_PENALTY`, in proportion to the characters that belong to no quote.

    >>> word_similarity(["OPEN", "Bakery"], "BAKERY open")
    1.0
    >>> word_similarity(["OPEN"], "REOPENED")
    0.5
    """
    unmatched = ["".join(_split_words(quote)) for quote in quotes]
    total_length = sum(map(len, unmatched))
    unused_words = dict(enumerate(_split_words(upright)))
    correct_length = 0.0
    while matches := [match for quote in unmatched for match in _iter_matches(quote, unused_words)]:
        best = max(matches)
        correct_length += best.similarity * best.quote_length
        unmatched.remove(best.quote)
        for index in best.indices:
            del unused_words[index]

    extra_length = sum(map(len, [*unused_words.values(), *_split_words(upside_down)]))
    penalty = MAX_EXTRA_TEXT_PENALTY * extra_length / (extra_length + total_length)
    return correct_length / total_length * (1 - penalty)


def _iter_matches(quote: str, words: dict[int, str]) -> Iterator[_Match]:
    """Compare a quote with each run of words whose indices are consecutive, up to twice its length."""
    for start in words:
        text = ""
        stop = start
        while stop in words and len(text) < 2 * len(quote):
            text += words[stop]
            stop += 1
            yield _Match(Levenshtein.normalized_similarity(quote, text), len(quote), quote, tuple(range(start, stop)))


def edit_similarity(target: str, recognized: str) -> float:
    """Compare two texts by their Levenshtein distance, as Flow-GRPO does.

    Returns:
        1 if `recognized` contains `target`, otherwise `max(0, 1 - distance / len(target))`.

    >>> edit_similarity("open", "opan")
    0.75
    """
    if target in recognized:
        return 1.0
    return max(0.0, 1 - Levenshtein.distance(target, recognized) / len(target))


def _split_words(text: str) -> list[str]:
    return _WORD.findall(unicodedata.normalize("NFKC", text).casefold())


def _join_without_spaces(texts: Sequence[str]) -> str:
    return "".join("".join(texts).split()).casefold()
