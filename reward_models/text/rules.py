"""Rule-based rewards for text: length, repetition, regular expressions and exact match."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Literal

from raftdiff.core.errors import ConfigError
from raftdiff.core.fields import PositiveInt
from raftdiff.core.reward import PromptRequirement, SampleReward
from raftdiff.core.types import Modality, Sample
from raftdiff.reward_models.outputs import get_references, get_text
from raftdiff.reward_models.requirements import require_columns


class LengthReward(SampleReward):
    """Negative length of the text in words or characters, or its negative distance from a target length."""

    name = "length"
    modality: Modality = "text"
    is_statistic = True

    def __init__(self, *, target: int | None = None, unit: Literal["words", "characters"] = "words") -> None:
        """Set the target length.

        Args:
            target: the length that gets the highest reward. If None, shorter is better.
            unit: `characters`, or `words`, which are separated by whitespace.

        Raises:
            ConfigError: the target is negative.
        """
        if target is not None and target < 0:
            raise ConfigError(f"target of the length reward is {target}; use 0 or more, or none to penalize length")
        self._target = target or 0
        self._unit = unit

    def score_sample(self, sample: Sample) -> float:
        """Return `-abs(length - target)`, in words or characters. See `SampleReward.score_sample`."""
        text = get_text(sample)
        length = len(text.split()) if self._unit == "words" else len(text)
        return -abs(length - self._target)


class RepetitionReward(SampleReward):
    """Repetition penalty: minus the fraction of the text's word n-grams that repeat an earlier one.

    This is the negative of seq-rep-n (Welleck et al. 2019, arXiv:1908.04319). It is case-sensitive and ignores the
    amount of whitespace.
    """

    name = "repetition"
    modality: Modality = "text"

    def __init__(self, *, n: PositiveInt = 4) -> None:
        """Set the size of the n-grams.

        Args:
            n: number of words in an n-gram.
        """
        self._n = n

    def score_sample(self, sample: Sample) -> float:
        """Return a score from -1 to 0, which is 0 for fewer than n words. See `SampleReward.score_sample`."""
        words = get_text(sample).split()
        ngrams = [tuple(words[i : i + self._n]) for i in range(len(words) - self._n + 1)]
        if not ngrams:
            return 0.0
        return len(set(ngrams)) / len(ngrams) - 1


class RegexReward(SampleReward):
    """Whether the text matches a regular expression (0 or 1), or the number of matches."""

    name = "regex"
    modality: Modality = "text"

    def __init__(self, pattern: str, *, count: bool = False) -> None:
        r"""Compile the pattern.

        Args:
            pattern: a regular expression in the syntax of Python's `re`, searched for anywhere in the text. A leading
                `(?i)` ignores case; `\A` and `\Z` match the start and the end of the text.
            count: whether the reward is the number of non-overlapping matches instead of 0 or 1.

        Raises:
            ConfigError: the pattern is not a valid regular expression.
        """
        try:
            self._pattern = re.compile(pattern)
        except re.error as error:
            raise ConfigError(f"pattern of the regex reward, {pattern!r}, is not valid: {error}") from error
        self._count = count

    def score_sample(self, sample: Sample) -> float:
        """Return 0 or 1, or the number of matches with `count`. See `SampleReward.score_sample`."""
        num_matches = sum(1 for _ in self._pattern.finditer(get_text(sample)))
        return num_matches if self._count else min(num_matches, 1)


class ExactMatchReward(SampleReward):
    """Whether the text equals the reference answer of its prompt (0 or 1).

    Leading and trailing whitespace is ignored, and any other run of whitespace counts as one space.
    """

    name = "exact-match"
    modality: Modality = "text"

    def __init__(self, key: str = "answer", *, ignore_case: bool = False) -> None:
        """Set the column of the answers.

        Args:
            key: the column of the prompt file with the answer, or with a list of correct answers.
            ignore_case: whether the comparison is case-insensitive.
        """
        self._key = key
        self.requirement = self.get_requirement({"key": key})
        self._ignore_case = ignore_case

    @classmethod
    def get_requirement(cls, options: Mapping[str, Any]) -> PromptRequirement | None:
        """Require the column `key`. See `Reward.get_requirement`."""
        return require_columns(options["key"])

    def score_sample(self, sample: Sample) -> float:
        """Return 1 if the text equals an answer, otherwise 0. See `SampleReward.score_sample`."""
        text = self._normalize(get_text(sample))
        answers = [self._normalize(answer) for answer in get_references(sample, self._key)]
        return text in answers

    def _normalize(self, text: str) -> str:
        text = " ".join(text.split())
        return text.casefold() if self._ignore_case else text
