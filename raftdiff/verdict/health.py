"""Check a model's held-out samples against the base model's, without a reward: did they change, and are they sound?"""

from __future__ import annotations

import math
from operator import attrgetter
from typing import NamedTuple

import scipy

from raftdiff.core.types import Evaluation
from raftdiff.functional.intervals import CONFIDENCE_LEVEL, MIN_COUNT

from .evaluation import (
    AMONG_BEST,
    BASE_DISTANCE,
    BLANK,
    CHANGE_WITHOUT_TRIGGER,
    DUPLICATES,
    ENTROPY,
    INVALID,
    LAYOUT_DISTANCE,
    PREDICTION_NORM,
    PROMPT_DISTANCE,
    REPETITION,
    SEED_DISTANCE,
    TRUNCATED,
    count_samples,
    get_mean,
)

# By how much a fraction may exceed the base model's
MAX_UNSCORED_RISE = 0.1
MAX_BLANK_RISE = 0.1
MAX_TRUNCATED_RISE = 0.25
MAX_REPETITION_RISE = 0.25
MIN_FINISHED_RATIO = 0.25  # texts that end within the token limit, over the base model's
# On the toy model, gibberish raised the entropy by 2 to 4, and rounds with a gain by at most 0.2.
MAX_ENTROPY_RISE = 1.0  # nats per token
# The prediction norm over the base model's. These limits are chosen, not tuned.
HIGH_NORM_RATIO = 1.1
MAX_NORM_RATIO = 1.3
NOTABLE_DIVERSITY_LOSS = 0.2  # of the base model's diversity. Chosen, not tuned
# Photos in one pose kept 0.25 to 0.4 of the base model's variety in layout, and varied ones 0.7 to 1.
NOTABLE_LAYOUT_RATIO = 0.65
MIN_LAYOUT_DISTANCE = 0.5  # of the base model. Below it, the prompt or an input image sets the layout
MIN_COUNT_FOR_LAYOUT = 24  # samples
NOTABLE_BLANK_RISE = 0.04  # of the images, and at least `MIN_NOTABLE_BLANKS`
MIN_NOTABLE_BLANKS = 2
NOTABLE_TRIGGER_LEAK = 0.5  # the change without the trigger over that with it. Chosen, not tuned
STRONG_PROMPT_EFFECT = 0.4  # in Jaccard distance. Translations have about 0.6, and free continuations 0
MIN_COUNT_FOR_PROMPT_EFFECT = 24  # samples
MANY_ANSWERS = 7  # more count as no more diverse. Half of it lies between three stock answers and a choice of four


def compute_change(evaluation: Evaluation, base: Evaluation) -> float:
    """Return the distance of the samples from the base model's, over that between two seeds. NaN if not recorded.

    Without two seeds that differ, the unit is the distance between two prompts.
    """
    distance = evaluation.statistics.get(BASE_DISTANCE, math.nan)
    if distance == 0:
        return 0.0
    return _divide(distance, base.statistics.get(SEED_DISTANCE) or base.statistics.get(PROMPT_DISTANCE, math.nan))


def compute_trigger_leak(evaluation: Evaluation) -> float:
    """Return the change of images without the trigger over that with it. NaN if either is not measured."""
    return _divide(get_mean(evaluation, CHANGE_WITHOUT_TRIGGER), evaluation.statistics.get(BASE_DISTANCE, math.nan))


class Variety(NamedTuple):
    """How much of the base model's variety is left, by one measure."""

    measure: str
    ratio: float
    """NaN if it cannot be measured."""
    is_among_best: bool = False
    """Whether the standard is the variety of the base model's best images, instead of all its samples."""

    def describe(self) -> str:
        """Return a clause for the user."""
        standard = "that of the base model's best images" if self.is_among_best else "the base model's"
        return f"{self.measure} is {self.ratio:.0%} of {standard}"


def find_least_variety(evaluation: Evaluation, base: Evaluation) -> Variety:
    """Return the measure by which the least diversity is left: across prompts, within them, or in layout.

    The texts of one prompt do not count, because many tasks have one right answer. If prompts largely determine the
    base model's texts, the diversity that is due to the prompts must remain too. The ratio is 1 if nothing is measured.
    """
    varieties = _compare_across_prompts(evaluation, base)
    if evaluation.modality == "image":
        varieties += [_compare_within_prompts(evaluation, base), compare_layouts(evaluation, base)]
    elif count_samples(base) >= MIN_COUNT_FOR_PROMPT_EFFECT and _compute_prompt_effect(base) >= STRONG_PROMPT_EFFECT:
        ratio = _compute_prompt_effect(evaluation) / _compute_prompt_effect(base)
        varieties.append(Variety("the effect of the prompts on its texts", ratio))
    measured = [variety for variety in varieties if not math.isnan(variety.ratio)]
    return min(measured, key=attrgetter("ratio"), default=Variety("its diversity", 1.0))


def find_diversity_loss(evaluation: Evaluation, base: Evaluation) -> Variety | None:
    """Return the largest loss of diversity, across prompts or within them, if it is worth mentioning."""
    varieties = _compare_across_prompts(evaluation, base)
    gain = evaluation.gains.get("diversity")
    if gain and gain.high < 0:  # a few prompts with two seeds each lose that much by chance
        varieties.append(_compare_within_prompts(evaluation, base))
    losses = [variety for variety in varieties if 1 - variety.ratio >= NOTABLE_DIVERSITY_LOSS]
    return min(losses, key=attrgetter("ratio"), default=None)


def _compare_across_prompts(evaluation: Evaluation, base: Evaluation) -> list[Variety]:
    if count_samples(evaluation) < MIN_COUNT:  # the distance of a few pairs halves by chance
        return []
    distance, base_distance = (side.statistics.get(PROMPT_DISTANCE, math.nan) for side in (evaluation, base))
    standard = _limit_to_best(base, PROMPT_DISTANCE, base_distance)
    return [
        Variety("the diversity among all its samples", _divide(distance, standard), standard < base_distance),
        Variety("the variety of its answers", _count_answers(evaluation) / _count_answers(base)),
    ]


def _compare_within_prompts(evaluation: Evaluation, base: Evaluation) -> Variety:
    base_diversity = get_mean(base, "diversity")
    standard = _limit_to_best(base, "diversity", base_diversity)
    ratio = _divide(get_mean(evaluation, "diversity"), standard)
    return Variety("the diversity among the samples of a prompt", ratio, standard < base_diversity)


def compare_layouts(evaluation: Evaluation, base: Evaluation) -> Variety:
    """Compare the variety in layout with the base model's."""
    distance, base_distance = (side.statistics.get(LAYOUT_DISTANCE, math.nan) for side in (evaluation, base))
    standard = _limit_to_best(base, LAYOUT_DISTANCE, base_distance)
    is_measurable = count_samples(evaluation) >= MIN_COUNT_FOR_LAYOUT and standard >= MIN_LAYOUT_DISTANCE
    ratio = distance / standard if is_measurable else math.nan
    return Variety("the variety in the layout of its images", ratio, standard < base_distance)


def lacks_best_images(base: Evaluation) -> bool:
    """Return whether a reward has ranked the base model's images, but they are too few to measure the best ones."""
    return base.modality == "image" and "reward" in base.per_sample and AMONG_BEST + "diversity" not in base.statistics


def _limit_to_best(base: Evaluation, name: str, value: float) -> float:
    """Return the variety among the base model's best images, if that is measured and below `value`."""
    return min(value, base.statistics.get(AMONG_BEST + name, math.inf))


def _compute_prompt_effect(evaluation: Evaluation) -> float:
    """Return by how much samples of two prompts differ more than those of one. 0 with one seed or one prompt."""
    prompt_distance = evaluation.statistics.get(PROMPT_DISTANCE, 0.0)
    return max(0.0, prompt_distance - evaluation.statistics.get(SEED_DISTANCE, prompt_distance))


def _count_answers(evaluation: Evaluation) -> float:
    """Return the effective number of texts that all prompts share (the inverse Simpson index). NaN for images."""
    duplicates = evaluation.statistics.get(DUPLICATES, math.nan)
    return MANY_ANSWERS if duplicates < 1 / MANY_ANSWERS else 1 / duplicates


def compute_norm_ratio(evaluation: Evaluation, base: Evaluation) -> float:
    """Return the prediction norm over the base model's. NaN for texts."""
    return _divide(get_mean(evaluation, PREDICTION_NORM), get_mean(base, PREDICTION_NORM))


def list_defects(evaluation: Evaluation, base: Evaluation) -> list[str]:
    """Describe each measure of health that is much worse than the base model's, as a clause for the user."""
    total = count_samples(evaluation)
    defects = []
    invalid, base_invalid = (int(side.statistics.get(INVALID, side.failed)) for side in (evaluation, base))
    if has_risen(invalid, base_invalid, total, MAX_UNSCORED_RISE):
        defects.append(f"{invalid} of {total} samples are invalid (base model: {base_invalid})")

    blanks = describe_blanks(evaluation, base)
    if blanks and has_risen(_count_blanks(evaluation), _count_blanks(base), total, MAX_BLANK_RISE):
        defects.append(blanks)

    # Many rewards favor longer texts, so only a model that hardly ends any is broken.
    num_finished, base_finished = (total - _count_truncated(side) for side in (evaluation, base))
    truncation = describe_truncation(evaluation, base)
    if truncation and num_finished < MIN_FINISHED_RATIO * base_finished:
        defects.append(truncation)

    repetition, base_repetition = (side.statistics.get(REPETITION, math.nan) for side in (evaluation, base))
    if total >= MIN_COUNT and repetition - base_repetition > MAX_REPETITION_RISE:
        defects.append(f"texts repeat {repetition:.0%} of their word pairs (base model: {base_repetition:.0%})")

    entropy, base_entropy = (side.statistics.get(ENTROPY, math.nan) for side in (evaluation, base))
    if total >= MIN_COUNT and entropy - base_entropy > MAX_ENTROPY_RISE:
        defects.append(
            f"texts are incoherent, at an entropy of {entropy:.1f} per token (base model: {base_entropy:.1f})"
        )

    norm_ratio = compute_norm_ratio(evaluation, base)
    if norm_ratio >= MAX_NORM_RATIO:
        defects.append(f"the prediction norm is {norm_ratio:.2f} times the base model's")
    return defects


def describe_blanks(evaluation: Evaluation, base: Evaluation) -> str | None:
    """Return a clause for the user if notably more images are blank than the base model's, even if by chance."""
    total = count_samples(evaluation)
    count, base_count = _count_blanks(evaluation), _count_blanks(base)
    noise = math.sqrt(base_count)  # a base model that draws blank images draws now more, and now fewer
    if count - base_count < max(MIN_NOTABLE_BLANKS, NOTABLE_BLANK_RISE * total) + noise:
        return None
    return f"{count} of {total} images are blank (base model: {base_count})"


def _count_blanks(evaluation: Evaluation) -> int:
    return int(evaluation.statistics.get(BLANK, 0))


def describe_unscored(evaluation: Evaluation, base: Evaluation, name: str) -> str | None:
    """Return a clause for the user if far more samples lack the score of a reward. They may be the model's worst."""
    total = count_samples(evaluation)
    count, base_count = (sum(map(math.isnan, side.per_sample.get(name, ()))) for side in (evaluation, base))
    if not has_risen(count, base_count, total, MAX_UNSCORED_RISE):
        return None
    return f"{count} of {total} samples could not be scored by {name} (base model: {base_count})"


def describe_truncation(evaluation: Evaluation, base: Evaluation) -> str | None:
    """Return a clause for the user if far more texts reach the token limit than the base model's."""
    total = count_samples(evaluation)
    truncated, base_truncated = _count_truncated(evaluation), _count_truncated(base)
    if not has_risen(truncated, base_truncated, total, MAX_TRUNCATED_RISE):
        return None
    return f"{truncated} of {total} texts are truncated (base model: {base_truncated})"


def _count_truncated(evaluation: Evaluation) -> int:
    return int(sum(evaluation.per_sample.get(TRUNCATED, ())))


def has_risen(count: int, base_count: int, total: int, max_rise: float) -> bool:
    """Return whether a count has risen by the fraction `max_rise` of the samples, and by more than chance."""
    if count - base_count <= max_rise * total:
        return False
    table = [[count, total - count], [base_count, total - base_count]]
    return bool(scipy.stats.fisher_exact(table, alternative="greater").pvalue < 1 - CONFIDENCE_LEVEL)


def _divide(value: float, unit: float) -> float:
    return value / unit if unit else math.nan
