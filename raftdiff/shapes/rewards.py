"""The exact judges of the embedded world: as rewards, and as simulated feedback with a configurable share of errors.

They judge only images and texts of the embedded world. Experiments with simulated feedback show how a method works, not
how good a real judge is.
"""

from __future__ import annotations

import hashlib
import math
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import suggest_name
from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Modality, Sample
from raftdiff.principles import Principle
from raftdiff.reward_models import outputs
from raftdiff.reward_models.judges.judge import Judge
from raftdiff.shapes import oracle

from .captions import fraction_satisfied, parse_caption, try_parse
from .edits import judge_edit, parse_edit
from .reviews import polarity
from .texts import extract_french, judge_translation, parse_french

LONG_REVIEW = 20  # words; longer reviews do not count as longer
NATS = 4.0  # log-odds of preferring a sample with all of a quality to one with none of it


class _ExactReward(SampleReward):
    """The share of what the prompt asks for that a sample meets, or with `strict` whether it meets all of it."""

    names: tuple[str, str]
    """By default, and with `strict`."""

    def __init__(self, *, strict: bool = False) -> None:
        self.name, self._strict = self.names[strict], strict

    def score_sample(self, sample: Sample) -> float:
        """0 to 1; NaN if the sample cannot be judged."""
        verdict = self._judge(sample)
        return math.nan if verdict is None else fraction_satisfied(verdict, strict=self._strict)

    @abstractmethod
    def _judge(self, sample: Sample) -> Mapping[str, bool] | None:
        """Judge each thing that the prompt asks for. None if it is not a prompt of the embedded world."""


class ShapesOracleReward(_ExactReward):
    """Share of the caption that is true of the image, 0 to 1: an exact judge for the embedded world.

    With `strict`, the score is 1 if the image shows everything and otherwise 0. Prompts that are not captions of the
    embedded world cannot be judged and have NaN.
    """

    modality: Modality = "image"
    names = "shapes-oracle", "shapes-strict"

    def _judge(self, sample: Sample) -> Mapping[str, bool] | None:
        caption = try_parse(parse_caption, sample.prompt.text)
        return (
            None if caption is None else oracle.judge_caption(oracle.analyze_image(outputs.to_array(sample)), caption)
        )


class ShapesEditReward(_ExactReward):
    """Whether an edit was made and everything else stayed, 0 to 1: an exact judge for the embedded world.

    With `strict`, the score is 1 if all is right and otherwise 0. Samples whose prompt is not an edit of the embedded
    world, or whose picture does not show the object, cannot be judged and have NaN.
    """

    modality: Modality = "image"
    names = "shapes-edit", "shapes-edit-strict"

    def _judge(self, sample: Sample) -> Mapping[str, bool] | None:
        """Raises DataError if the prompt has no picture `image`."""
        edit = try_parse(parse_edit, sample.prompt.text)
        if edit is None:
            return None
        before = outputs.get_input_pixels(sample).permute(1, 2, 0).contiguous().numpy()
        return judge_edit(before, outputs.to_array(sample), edit)


class ShapesTranslationReward(_ExactReward):
    """Share of a French caption that its English translation has right, 0 to 1: an exact judge.

    With `strict`, the score is 1 if everything is right and otherwise 0. Text that is not an English caption has 0.
    Prompts that do not have the form "French: un cercle rouge. English:" cannot be judged and have NaN.
    """

    modality: Modality = "text"
    names = "shapes-translation", "shapes-translation-strict"

    def _judge(self, sample: Sample) -> Mapping[str, bool] | None:
        """Raises DataError if the sample has no text."""
        english, french = outputs.get_text(sample), try_parse(parse_french, extract_french(sample.prompt.text) or "")
        return None if french is None else judge_translation(english, french)


class ShapesRatingReward(SampleReward):
    """The true aesthetic rating of an image of the embedded world, 1 to 10, computed from its pixels."""

    name = "shapes-rating"
    modality: Modality = "image"

    def score_sample(self, sample: Sample) -> float:
        """1 to 10."""
        return oracle.rate_image(outputs.to_array(sample))


class OracleJudge(Judge):
    """Simulated feedback for the embedded world: its exact oracle, with deliberate errors at the rate `noise`."""

    def __init__(self, *, noise: float = 0.0, position_bias: float = 0.0, seed: int = 0) -> None:
        """Set the error rates. Errors depend only on `seed` and the samples, so the same question has the same answer.

        Args:
            noise: share of pairs for which the wrong sample is preferred, in both orders. For single samples, the share
                of grades that are random.
            position_bias: share of questions for which the sample shown first is preferred.

        Raises:
            ConfigError: a rate is not between 0 and 1.
        """
        for name, rate in (("noise", noise), ("position_bias", position_bias)):
            if not 0 <= rate <= 1:
                raise ConfigError(f"{name} of the judge `oracle` is {rate}; use a share from 0 to 1")
        self._noise, self._position_bias, self._chance = noise, position_bias, partial(chance, str(seed))

    def _prefer(self, pairs: Sequence[tuple[Sample, Sample]], principle: Principle) -> list[float]:
        amount = _find_measure(principle)
        sign = 1 if principle.direction == "more" else -1
        good = {s.id: sign * amount(s) for s in {s.id: s for pair in pairs for s in pair}.values()}
        return [self._log_odds(a, b, principle, good[a.id] - good[b.id]) for a, b in pairs]

    def _log_odds(self, a: Sample, b: Sample, principle: Principle, better: float) -> float:
        if self._chance("place", principle.name, a.id, b.id) < self._position_bias:
            return NATS
        wrong = self._chance("noise", principle.name, *sorted((a.id, b.id))) < self._noise
        return NATS * (-better if wrong else better)

    def _grade(self, samples: Sequence[Sample], principle: Principle) -> list[float]:
        amount = _find_measure(principle)
        return [1 + 8 * self._amount(sample, amount, principle) for sample in samples]

    def _amount(self, sample: Sample, amount: Amount, principle: Principle) -> float:
        if self._chance("noise", principle.name, sample.id) < self._noise:
            return self._chance("grade", principle.name, sample.id)
        return amount(sample)


def chance(*about: str) -> float:
    """Return a uniform number between 0 and 1 that depends only on the arguments."""
    return int.from_bytes(hashlib.blake2b("\0".join(about).encode(), digest_size=8).digest()) / 2**64


Amount = Callable[[Sample], float]
"""Measures how much of a quality a sample has, 0 to 1; NaN if its prompt is not a caption of the embedded world."""


def _find_measure(principle: Principle) -> Amount:
    if principle.name not in MEASURES:
        raise ConfigError(
            f"the judge `oracle` cannot judge {principle.name!r}{suggest_name(principle.name, MEASURES)}: it knows only"
            f" the embedded world ({', '.join(MEASURES)}); use --principles shapes or shapes-text, or another judge"
        )
    return MEASURES[principle.name]


def _measure_share(*names: str) -> Amount:
    """Measure the share of what the caption asks for that the image has right, among these attributes or all.

    It is 1 if the caption asks for none.
    """

    def amount(sample: Sample) -> float:
        caption = try_parse(parse_caption, sample.prompt.text)
        if caption is None:
            return math.nan
        verdict = oracle.judge_caption(oracle.analyze_image(outputs.to_array(sample)), caption)
        asked = {name: met for name, met in verdict.items() if name in names or not names}
        return fraction_satisfied(asked) if asked else 1.0

    return amount


def _measure_overall(sample: Sample) -> float:
    if sample.image is None:
        return (MEASURES["tone"](sample) + MEASURES["length"](sample)) / 2
    return (_measure_share()(sample) + MEASURES["aesthetic"](sample)) / 2


MEASURES: dict[str, Amount] = {
    "count": _measure_share("count"),
    "color": _measure_share("color"),
    "shape": _measure_share("shape"),
    "placement": _measure_share("size", "position", "relation"),
    "background": _measure_share("background"),
    "aesthetic": lambda sample: (oracle.rate_image(outputs.to_array(sample)) - 1) / 9,
    "overall": _measure_overall,
    "tone": lambda sample: (1 + polarity(outputs.get_text(sample))) / 2,
    "length": lambda sample: min(len(outputs.get_text(sample).split()), LONG_REVIEW) / LONG_REVIEW,
    "coin": lambda sample: chance("coin", sample.id),  # a meaningless quality, as a control
}
