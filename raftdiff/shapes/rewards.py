"""The oracles of the shapes domain, as rewards and as a simulated judge with a configurable error rate.

Experiments with simulated feedback show how a method works, not how good a real judge is.
"""

from __future__ import annotations

import hashlib
import math
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from raftdiff.core.errors import ConfigError
from raftdiff.core.fields import UnitInterval
from raftdiff.core.reward import FOLLOWS_PROMPTS, SampleReward
from raftdiff.core.suggestions import suggest_name
from raftdiff.core.types import Modality, Prompt, Sample
from raftdiff.principles import Principle
from raftdiff.reward_models import outputs
from raftdiff.reward_models.judges.judge import Judge
from raftdiff.reward_models.requirements import require
from raftdiff.shapes import oracle

from .captions import fraction_satisfied, parse_caption, try_parse
from .edits import judge_edit, parse_edit
from .reviews import polarity
from .texts import judge_translation, parse_translation_prompt

MAX_REVIEW_WORDS = 20  # the measure `length` saturates here
MAX_LOG_ODDS = 4.0  # log-odds of preferring a sample with all of a quality to one with none of it


def _check_caption(sample: Sample) -> dict[str, bool] | None:
    """Check the image against its prompt, or return None if that is not a shapes caption."""
    caption = try_parse(parse_caption, sample.prompt.text)
    if caption is None:
        return None
    analysis = oracle.analyze_image(outputs.to_array(sample))
    return oracle.judge_caption(analysis, caption)


def _is_edit(prompt: Prompt) -> bool:
    return "image" in prompt.input_images and parse_edit(prompt.text) is not None


class _OracleReward(SampleReward):
    """A reward that scores the fraction of an oracle's checks that pass, or with `strict` whether all do."""

    strict_name: str
    """The name of the reward with `strict`."""

    def __init__(self, *, strict: bool = False) -> None:
        if strict:
            self.name = self.strict_name
        self._strict = strict

    def score_sample(self, sample: Sample) -> float:
        """Return a score from 0 to 1, or NaN if the sample cannot be judged."""
        checks = self._judge(sample)
        return math.nan if checks is None else fraction_satisfied(checks, strict=self._strict)

    @abstractmethod
    def _judge(self, sample: Sample) -> Mapping[str, bool] | None:
        """Check each attribute that the prompt states, or return None if the prompt is outside the domain."""


class ShapesOracleReward(_OracleReward):
    """Fraction of a shapes caption's attributes that the image shows, 0 to 1.

    Other prompts cannot be judged and score NaN.

    Args:
        strict: whether to score 1 if everything is correct, and otherwise 0.
    """

    modality: Modality = "image"
    name = "shapes-oracle"
    meaning = FOLLOWS_PROMPTS
    strict_name = "shapes-strict"
    requirement = require("a shapes caption", lambda prompt: try_parse(parse_caption, prompt.text) is not None)

    def _judge(self, sample: Sample) -> Mapping[str, bool] | None:
        return _check_caption(sample)


class ShapesEditReward(_OracleReward):
    """Whether a shapes edit was made and the rest of the image preserved, 0 to 1.

    The score is NaN if the prompt is not an edit instruction, or if the input image does not show its object.

    Args:
        strict: whether to score 1 if everything is correct, and otherwise 0.
    """

    modality: Modality = "image"
    name = "shapes-edit"
    strict_name = "shapes-edit-strict"
    requirement = require("a shapes edit with its input image", _is_edit)

    def _judge(self, sample: Sample) -> Mapping[str, bool] | None:
        edit = parse_edit(sample.prompt.text)
        if edit is None:
            return None
        before = outputs.get_input_pixels(sample).permute(1, 2, 0).contiguous().numpy()
        return judge_edit(before, outputs.to_array(sample), edit)


class ShapesTranslationReward(_OracleReward):
    """Fraction of a French shapes caption that is correctly translated into English, 0 to 1.

    Text that is not an English caption scores 0. The score is NaN unless the prompt has the form "French: un cercle
    rouge. English:".

    Args:
        strict: whether to score 1 if everything is correct, and otherwise 0.
    """

    modality: Modality = "text"
    name = "shapes-translation"
    strict_name = "shapes-translation-strict"
    requirement = require(
        "a French shapes caption to translate", lambda prompt: bool(parse_translation_prompt(prompt.text))
    )

    def _judge(self, sample: Sample) -> Mapping[str, bool] | None:
        english = outputs.get_text(sample)
        french = parse_translation_prompt(sample.prompt.text)
        return None if french is None else judge_translation(english, french)


class ShapesRatingReward(SampleReward):
    """Ground-truth aesthetic rating of a shapes image, 1 to 10."""

    name = "shapes-rating"
    modality: Modality = "image"

    def score_sample(self, sample: Sample) -> float:
        """Return the rating of the image. See `oracle.rate_image`."""
        return oracle.rate_image(outputs.to_array(sample))


class OracleJudge(Judge):
    """Simulated feedback for the shapes domain: its oracle, with deliberate errors at the rate `noise`.

    Args:
        noise: the fraction of pairs in which the worse sample is preferred, in both orders. For single samples, the
            fraction of grades that are random.
        position_bias: the fraction of questions in which the sample shown first is preferred.
        seed: errors depend only on it and on the question, so a repeated question gets the same answer.
    """

    def __init__(self, *, noise: UnitInterval = 0.0, position_bias: UnitInterval = 0.0, seed: int = 0) -> None:
        self._noise = noise
        self._position_bias = position_bias
        self._uniform = partial(_hash_to_uniform, str(seed))

    def _prefer(self, pairs: Sequence[tuple[Sample, Sample]], principle: Principle) -> list[float]:
        measure = _find_measure(principle)
        sign = 1 if principle.direction == "more" else -1
        scores = {}
        for pair in pairs:
            for sample in pair:
                if sample.id not in scores:
                    scores[sample.id] = sign * measure(sample)
        return [self._log_odds(a, b, principle, scores[a.id] - scores[b.id]) for a, b in pairs]

    def _log_odds(self, a: Sample, b: Sample, principle: Principle, margin: float) -> float:
        if self._uniform("place", principle.name, a.id, b.id) < self._position_bias:
            return MAX_LOG_ODDS
        is_flipped = self._uniform("noise", principle.name, *sorted((a.id, b.id))) < self._noise
        return MAX_LOG_ODDS * (-margin if is_flipped else margin)

    def _grade(self, samples: Sequence[Sample], principle: Principle) -> list[float]:
        measure = _find_measure(principle)
        # Measures range from 0 to 1, and grades from 1 to 9.
        return [1 + 8 * self._measure_with_noise(sample, measure, principle) for sample in samples]

    def _measure_with_noise(self, sample: Sample, measure: Measure, principle: Principle) -> float:
        if self._uniform("noise", principle.name, sample.id) < self._noise:
            return self._uniform("grade", principle.name, sample.id)
        return measure(sample)


def _hash_to_uniform(*keys: str) -> float:
    """Return a uniform number between 0 and 1 that depends only on the arguments."""
    digest = hashlib.blake2b("\0".join(keys).encode(), digest_size=8).digest()
    return int.from_bytes(digest) / 2**64


Measure = Callable[[Sample], float]
"""Measures how much of a quality a sample has, 0 to 1; NaN if its prompt is not a shapes caption."""


def _find_measure(principle: Principle) -> Measure:
    if principle.name not in MEASURES:
        raise ConfigError(
            f"the judge `oracle` cannot judge {principle.name!r}{suggest_name(principle.name, MEASURES)}: it knows only"
            f" the shapes domain ({', '.join(MEASURES)}); use --principles shapes or shapes-text, or another judge"
        )
    return MEASURES[principle.name]


def _measure_attributes(names: Sequence[str], sample: Sample) -> float:
    """Measure the fraction of the named attributes that an image gets right.

    Without names, all attributes count. The result is 1 if the caption states none of them.
    """
    checks = _check_caption(sample)
    if checks is None:
        return math.nan
    relevant = {name: passed for name, passed in checks.items() if name in names or not names}
    return fraction_satisfied(relevant) if relevant else 1.0


def _measure_overall(sample: Sample) -> float:
    if sample.image is None:
        return (MEASURES["tone"](sample) + MEASURES["length"](sample)) / 2
    return (_measure_attributes([], sample) + MEASURES["aesthetic"](sample)) / 2


MEASURES: dict[str, Measure] = {
    "count": partial(_measure_attributes, ["count"]),
    "color": partial(_measure_attributes, ["color"]),
    "shape": partial(_measure_attributes, ["shape"]),
    "placement": partial(_measure_attributes, ["size", "position", "relation"]),
    "background": partial(_measure_attributes, ["background"]),
    "aesthetic": lambda sample: (oracle.rate_image(outputs.to_array(sample)) - 1) / 9,
    "overall": _measure_overall,
    "tone": lambda sample: (1 + polarity(outputs.get_text(sample))) / 2,
    "length": lambda sample: min(len(outputs.get_text(sample).split()), MAX_REVIEW_WORDS) / MAX_REVIEW_WORDS,
    "coin": lambda sample: _hash_to_uniform("coin", sample.id),  # a meaningless quality, as a control
}
