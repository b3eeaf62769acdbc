"""Rewards for texts that need no model: length, repetition, patterns and known answers."""

from __future__ import annotations

import re
from typing import Literal

from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import check_choice
from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models.outputs import get_references, get_text

Unit = Literal["words", "characters"]


class LengthReward(SampleReward):
    """How close the text is to a length in words or characters, or how short it is: 0 at best, else negative."""

    name = "length"
    modality: Modality = "text"
    is_statistic = True

    def __init__(self, *, target: int | None = None, unit: Unit = "words") -> None:
        """Choose the length.

        Args:
            target: the reward is minus the distance to it; if None, minus the length.
            unit: `characters`, or `words`, which are separated by white space.

        Raises:
            ConfigError: the unit is unknown, or the target is negative.
        """
        check_choice("unit of the length reward", unit, Unit)
        if target is not None and target < 0:
            raise ConfigError(f"target of the length reward is {target}; use 0 or more, or none to penalize length")
        self._target, self._unit = target or 0, unit

    def score_sample(self, sample: Sample) -> float:
        """0 or less, in units."""
        text = get_text(sample)
        return -abs(len(text.split() if self._unit == "words" else text) - self._target)


class RepetitionReward(SampleReward):
    """How little the text repeats itself: minus the share of its word n-grams that occurred before in it.

    This is minus seq-rep-n of Welleck et al. 2019, arXiv:1908.04319.
    """

    name = "repetition"
    modality: Modality = "text"

    def __init__(self, *, n: int = 4) -> None:
        """Set the number of words in an n-gram. Raises ConfigError if it is below 1."""
        if n < 1:
            raise ConfigError(f"n of the repetition reward is {n}; use 1 or more words")
        self._n = n

    def score_sample(self, sample: Sample) -> float:
        """-1 to 0. Texts of fewer than n words have 0. Case matters, white space does not."""
        words = get_text(sample).split()
        grams = [tuple(words[i : i + self._n]) for i in range(len(words) - self._n + 1)]
        return len(set(grams)) / len(grams) - 1 if grams else 0.0


class RegexReward(SampleReward):
    """Whether the text matches a regular expression, 0 or 1, or the number of its matches."""

    name = "regex"
    modality: Modality = "text"

    def __init__(self, pattern: str, *, count: bool = False) -> None:
        """Compile the pattern.

        Args:
            pattern: searched anywhere in the text, in the syntax of Python's `re`. `(?i)` at its beginning ignores
                case; `\\A` and `\\Z` match the ends of the text.
            count: return the number of matches that do not overlap.

        Raises:
            ConfigError: the pattern is not a regular expression.
        """
        try:
            self._pattern = re.compile(pattern)
        except re.error as error:
            raise ConfigError(f"pattern of the regex reward, {pattern!r}, is not valid: {error}") from error
        self._count = count

    def score_sample(self, sample: Sample) -> float:
        """0 or 1, or the number of matches."""
        matches = sum(1 for _ in self._pattern.finditer(get_text(sample)))
        return matches if self._count else min(matches, 1)


class ExactMatchReward(SampleReward):
    """Whether the text equals the answer that belongs to the prompt, 0 or 1."""

    name = "exact-match"
    modality: Modality = "text"

    def __init__(self, key: str = "answer", *, ignore_case: bool = False) -> None:
        """Choose the answers. White space at the ends is ignored, and any other white space counts as one space.

        Args:
            key: the column of the prompt file with the answer, or with a list of correct answers.
        """
        self._key, self._ignore_case = key, ignore_case

    def score_sample(self, sample: Sample) -> float:
        """0 or 1. Raises DataError if the prompt has no answer."""
        return self._normalize(get_text(sample)) in map(self._normalize, get_references(sample, self._key))

    def _normalize(self, text: str) -> str:
        text = " ".join(text.split())
        return text.casefold() if self._ignore_case else text
