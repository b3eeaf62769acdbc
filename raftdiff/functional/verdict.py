"""Diagnose a run from its evaluations: progress, a plateau, or reward hacking."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Literal

import numpy as np
import torch

from raftdiff.config.schema import EvaluationConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import Evaluation, Interval, RoundReport

from .evaluation import HELD_OUT_PAIRS, PREDICTION_NORM
from .intervals import CONFIDENCE_LEVEL, paired_interval, simultaneous_level
from .objectives import STD_FLOOR, compute_moments

MIN_DIVERSITY = 0.5  # the default of `evaluation.min_diversity`
MIN_COUNT_TO_ACT = 12  # evaluation prompts; with fewer, bootstrap intervals are too narrow to stop a run by
NO_SIGNAL_PATIENCE = 3  # evaluations
HIGH_NORM_RATIO = 1.1  # of the prediction norm, relative to the base model; docs/log.md has runs on both sides

Trend = Literal["rises", "stalls", "falls"]
Failure = tuple[Literal["over-optimized", "collapsed"], str]  # `Verdict.kind` and `Verdict.message`
Direction = Literal["up", "down", "unchanged"]


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The diagnosis of a run from its evaluations.

    Verdict(kind="over-optimized", message="Over-optimized: the trained reward improved, but ...", best=3)
    """

    kind: Literal["healthy", "unimproved", "plateau", "over-optimized", "collapsed"]
    message: str
    """A few sentences for the user."""
    best: int
    """Index in the evaluation history of the model to keep: the one with the highest trained reward among those that
    are neither over-optimized nor collapsed. 0 is the base model."""
    fallback: int = -1
    """Index of the model to export if the base model is the best: the least bad one without an alarm. If all have one,
    the first that is over-optimized, or else the least collapsed."""
    improved: bool | None = None
    """Whether the exported model has a significantly higher reward than the base model. None if that is not known."""

    @property
    def alarm(self) -> bool:
        """Whether the run shows reward hacking, which triggers `evaluation.on_reward_hacking`."""
        return self.kind in ("over-optimized", "collapsed")


def choose_export_round(reports: Sequence[RoundReport], verdict: Verdict) -> RoundReport:
    """Choose the round whose adapter is exported.

    Args:
        reports: the reports of all rounds, starting with the base model's.
        verdict: the verdict on these reports.

    Returns:
        The report of the best round, or of the fallback if no round is better than the base model.
    """
    evaluated = [report for report in reports if report.evaluations]
    return evaluated[verdict.best or verdict.fallback]


def get_export_evaluations(
    reports: Sequence[RoundReport], verdict: Verdict, seeds_per_prompt: int
) -> tuple[Evaluation, ...]:
    """Get the evaluations of the exported round, with intervals that account for its selection.

    The round was chosen by these same evaluations. So the intervals of its gains are widened until they hold for all
    evaluated rounds simultaneously (`simultaneous_level`).

    Args:
        reports: the reports of all rounds. At least the base model must have been evaluated.
        verdict: the verdict on these reports.
        seeds_per_prompt: the number of samples for each prompt in the evaluations.

    Returns:
        One evaluation for each guidance scale.

    Raises:
        DataError: the evaluations do not have `seeds_per_prompt` samples for each prompt.
    """
    all_evaluations: list[Evaluation] = []
    for report in reports:
        all_evaluations.extend(report.evaluations)
    widened = []
    for chosen in choose_export_round(reports, verdict).evaluations:
        base, *trained = [other for other in all_evaluations if other.guidance_scale == chosen.guidance_scale]
        widened.append(_widen_gains(chosen, trained, base, seeds_per_prompt))
    return tuple(widened)


def _widen_gains(
    chosen: Evaluation, candidates: Sequence[Evaluation], base: Evaluation, seeds_per_prompt: int
) -> Evaluation:
    """Widen the intervals of the gains of `chosen`, to account for its selection among `candidates`."""
    if len(candidates) < 2:
        return chosen
    gains = dict(chosen.gains)
    for name in sorted(gains.keys() & chosen.per_sample.keys() & base.per_sample.keys()):
        base_N = np.asarray(base.per_sample[name])
        measured = [candidate for candidate in candidates if name in candidate.per_sample]
        gain_RN = np.stack([np.asarray(candidate.per_sample[name]) - base_N for candidate in measured])
        clusters = _label_prompts(len(base_N), seeds_per_prompt)
        level = simultaneous_level(gain_RN, clusters)
        interval = paired_interval(np.asarray(chosen.per_sample[name]) - base_N, clusters, level=level)
        gains[name] = replace(gains[name], low=interval.low, high=interval.high)
    return replace(chosen, gains=gains)


def _label_prompts(num_samples: int, seeds_per_prompt: int) -> list[str]:
    """Return a prompt label for each sample of an evaluation, which is ordered by prompt, then seed."""
    if num_samples % seeds_per_prompt:
        raise DataError(
            f"the rounds were evaluated on {num_samples} samples, which is not a multiple of {seeds_per_prompt}; set "
            "evaluation.seeds_per_prompt to the value that the run started with"
        )
    return [str(index // seeds_per_prompt) for index in range(num_samples)]


def compute_run_verdict(settings: EvaluationConfig, reports: Sequence[RoundReport]) -> Verdict:
    """Diagnose a run by its evaluations at the first guidance scale.

    Args:
        settings: the evaluation settings of the run.
        reports: the reports of all rounds. At least the base model must have been evaluated.

    Returns:
        The result of `compute_verdict`, with `improved` and a warning about a high prediction norm. A healthy run that
        is not improved is `unimproved`. After an alarm with `on_reward_hacking: rollback`, `best` is the model with the
        best held-out rewards, if the run has any.
    """
    history = [report.evaluations[0] for report in reports if report.evaluations]
    verdict = compute_verdict(
        history,
        settings.seeds_per_prompt,
        patience=settings.plateau_rounds or 3,
        min_diversity=get_min_diversity(settings),
    )
    verdict = replace(verdict, message=verdict.message + _describe_norm(history))
    if settings.on_reward_hacking == "rollback" and verdict.alarm and history[0].judges:
        verdict = replace(verdict, best=find_best_held_out(history))
    improved = _is_improved(history, verdict.best or verdict.fallback, settings.seeds_per_prompt)
    kind = "unimproved" if improved is False and verdict.kind == "healthy" else verdict.kind
    return replace(verdict, kind=kind, improved=improved)


def get_min_diversity(settings: EvaluationConfig) -> float:
    """Return the fraction of the base model's diversity below which a round has collapsed."""
    return MIN_DIVERSITY if settings.min_diversity is None else settings.min_diversity


def _is_improved(history: Sequence[Evaluation], exported: int, seeds_per_prompt: int) -> bool | None:
    """Return `Verdict.improved`, by the interval that reports show for the exported round."""
    base, *trained = history
    if not trained or HELD_OUT_PAIRS in base.metrics or "reward" not in base.per_sample:
        return None
    chosen = history[exported]
    gains = {name: gain for name, gain in chosen.gains.items() if name == "reward"}  # the others need no widening
    gain = _widen_gains(replace(chosen, gains=gains), trained, base, seeds_per_prompt).gains.get("reward")
    return gain is not None and gain.low > 0


def describe_harm(
    history: Sequence[Evaluation], reference: int, seeds_per_prompt: int, *, min_diversity: float = MIN_DIVERSITY
) -> str | None:
    """Check whether the last model is significantly worse than an earlier one, or its images have collapsed.

    Texts cannot collapse in this sense, because many tasks have a single right answer.

    Args:
        history: the base model's evaluation, then those of the run in order.
        reference: the index of the model to compare the reward with.
        seeds_per_prompt: the number of samples for each prompt in these evaluations.
        min_diversity: the fraction of the base model's diversity below which a model has collapsed.

    Returns:
        The harm, as a clause for the user. None if there is none, or if the evaluations are too small to tell.
    """
    last = history[-1]
    # Bonferroni correction: the best of several evaluations is partly due to chance.
    level = 1 - (1 - CONFIDENCE_LEVEL) / (len(history) - 1)
    change = _compute_change(last, history[reference], "reward", seeds_per_prompt=seeds_per_prompt, level=level)
    if change.count < MIN_COUNT_TO_ACT:
        return None
    if change.high < 0:
        other = "that of the best round" if reference else "the base model's"
        return f"the held-out reward is {-change.mean:.3g} below {other}"
    diversity_ratio = _compute_diversity_ratio(history)
    if last.modality == "image" and diversity_ratio < min_diversity:
        return f"diversity has collapsed to {diversity_ratio:.0%} of the base model's"
    return None


def lacks_signal(history: Sequence[Evaluation]) -> bool:
    """Return whether several evaluations have found no gain, and the last is not even a standard error above 0.

    Args:
        history: the base model's evaluation, then those of the run in order.
    """
    gains = [evaluation.gains["reward"] for evaluation in history[1:]]
    if len(gains) < NO_SIGNAL_PATIENCE or gains[-1].count < MIN_COUNT_TO_ACT:
        return False
    standard_error = _get_half_width(history[-1], "reward") / 2
    return gains[-1].mean <= standard_error and not any(gain.low > 0 for gain in gains)


def find_best_held_out(history: Sequence[Evaluation]) -> int:
    """Find the trained model with the highest mean of the held-out rewards.

    Each reward is standardized by its mean and std on the base model's samples.

    Args:
        history: the base model's evaluation, then those of the run in order.

    Returns:
        An index into `history`. Ties go to the earlier model. 0 only if no trained model has been evaluated.
    """
    base = history[0]

    def sum_standardized_gains(index: int) -> float:
        gains = []
        for name in base.judges:
            gain = _get_mean(history[index], name) - _get_mean(base, name)
            std = compute_moments(torch.tensor(base.per_sample[name])).deviation
            gains.append(gain / max(std, STD_FLOOR))
        if not gains or any(math.isnan(gain) for gain in gains):
            return -math.inf
        return math.fsum(gains)

    return max(range(1, len(history)), key=sum_standardized_gains, default=0)


def compute_verdict(
    history: Sequence[Evaluation], seeds_per_prompt: int, *, patience: int = 3, min_diversity: float = MIN_DIVERSITY
) -> Verdict:
    """Distinguish progress from reward hacking, by comparing the last evaluation with the earlier ones.

    - collapsed: diversity is below `min_diversity` of the base model's;
    - over-optimized: since its best evaluation, a held-out reward has fallen while the trained reward has risen, and no
      other held-out reward has risen (Gao et al., arXiv 2210.10760);
    - plateau: in the last `patience` evaluations, the trained reward has not risen by more than the half-width of its
      interval;
    - healthy: none of these.

    A reward has risen or fallen if the whole interval of its paired differences is above or below 0. The half-width is
    that of the paired gain, which excludes the variance between prompts.

    If the run holds out preference pairs, the accuracy on them replaces the trained reward for choosing the best model
    and for detecting a plateau.

    Args:
        history: the base model's evaluation, then those of the run in order, all at one guidance scale.
        seeds_per_prompt: the number of samples for each prompt in these evaluations.
        patience: the number of evaluations without improvement that make a plateau.
        min_diversity: the fraction of the base model's diversity below which a model has collapsed.

    Returns:
        The verdict on the last evaluation, and the model to keep.
    """
    assert history
    metric = HELD_OUT_PAIRS if HELD_OUT_PAIRS in history[0].metrics else "reward"
    means = [_get_mean(evaluation, metric) for evaluation in history]
    failures = [_find_failure(history[: index + 1], seeds_per_prompt, min_diversity) for index in range(len(history))]
    eligible = [index for index, failure in enumerate(failures) if failure is None and not math.isnan(means[index])]
    best = max(eligible, key=lambda index: means[index], default=0)
    fallback = _choose_fallback(history, failures, metric)

    kind: Literal["healthy", "plateau", "over-optimized", "collapsed"]
    if failures[-1] is not None:
        kind, message = failures[-1]
        if best == 0 and failures[fallback] is not None:
            message += " Every evaluated round has such a problem, so the least affected one is exported."
    elif len(history) == 1:
        kind = "healthy"
        message = "Only the base model has been evaluated so far."
    elif len(history) > patience and _compute_improvement(means, patience) <= _get_half_width(history[-1], metric):
        kind = "plateau"
        message = _describe_plateau(metric, patience)
    else:
        kind = "healthy"
        message = _describe_progress(history[-1])
    return Verdict(kind=kind, message=message, best=best, fallback=fallback)


def _choose_fallback(history: Sequence[Evaluation], failures: Sequence[Failure | None], metric: str) -> int:
    """Return `Verdict.fallback`. A model none of whose samples could be scored comes after all others."""
    has_metric = not math.isnan(_get_mean(history[0], metric))

    def priority(index: int) -> tuple[int, float]:
        failure = failures[index]
        if has_metric and math.isnan(_get_mean(history[index], metric)):
            return 0, -index
        if failure is None:
            return 3, _get_mean(history[index], metric) if has_metric else index
        kind, _ = failure
        if kind == "over-optimized":
            return 2, -index
        return 1, _get_mean(history[index], "diversity")

    return max(range(1, len(history)), key=priority, default=0)


def compute_trend(history: Sequence[Evaluation], name: str, *, weight: float = 1.0, patience: int = 3) -> Trend:
    """Classify the trend of a reward. Only changes beyond the half-width of its interval count.

    Args:
        history: at least two evaluations, starting with the base model's.
        name: the name of the reward.
        weight: its weight. If it is negative, lower values count as higher.
        patience: the number of recent evaluations that are compared with the earlier ones.

    Returns:
        `falls` if the last evaluation is below the best, `rises` if one of the last `patience` evaluations is above all
        earlier ones, and otherwise `stalls`.
    """
    sign = math.copysign(1, weight)
    means = [sign * _get_mean(evaluation, name) for evaluation in history]
    half_width = _get_half_width(history[-1], name)
    if means[-1] < max(means) - half_width:
        return "falls"
    if _compute_improvement(means, min(patience, len(means) - 1)) > half_width:
        return "rises"
    return "stalls"


def _compute_improvement(means: Sequence[float], patience: int) -> float:
    """Return the best of the last `patience` means minus the best of the earlier ones."""
    return max(means[-patience:]) - max(means[:-patience])


def _find_failure(history: Sequence[Evaluation], seeds_per_prompt: int, min_diversity: float) -> Failure | None:
    """Check the last evaluation for collapse and over-optimization."""
    last = history[-1]
    diversity_ratio = _compute_diversity_ratio(history)
    if diversity_ratio < min_diversity:
        return "collapsed", f"Collapsed: sample diversity dropped to {diversity_ratio:.0%} of the base model's."

    # Bonferroni correction: the peak of several evaluations is partly due to chance.
    num_comparisons = max(1, len(history) - 1)
    level = 1 - (1 - CONFIDENCE_LEVEL) / num_comparisons
    for name in last.judges:
        peak = _find_peak(history, name)
        change_since_peak = partial(_compute_change, last, peak, seeds_per_prompt=seeds_per_prompt, level=level)
        if (
            change_since_peak(name).high < 0
            and change_since_peak("reward").low > 0
            and not any(change_since_peak(other).low > 0 for other in last.judges)
        ):
            return "over-optimized", _describe_over_optimization(name, len(last.judges))
    return None


def _compute_diversity_ratio(history: Sequence[Evaluation]) -> float:
    base_diversity = _get_mean(history[0], "diversity")
    return _get_mean(history[-1], "diversity") / base_diversity if base_diversity else math.nan


def _get_mean(evaluation: Evaluation, name: str) -> float:
    return evaluation.metrics[name].mean if name in evaluation.metrics else math.nan


def _get_half_width(evaluation: Evaluation, name: str) -> float:
    interval = evaluation.gains.get(name) or evaluation.metrics.get(name)
    return math.nan if interval is None else (interval.high - interval.low) / 2


def _find_peak(history: Sequence[Evaluation], name: str) -> Evaluation:
    """Return the evaluation with the highest mean of a metric, or the base model's if none has it."""
    measured = [evaluation for evaluation in history if not math.isnan(_get_mean(evaluation, name))]
    return max(measured, key=lambda evaluation: _get_mean(evaluation, name), default=history[0])


def _compute_change(
    after: Evaluation, before: Evaluation, name: str, *, seeds_per_prompt: int, level: float
) -> Interval:
    """Return the mean paired difference of a reward between two evaluations, with its interval."""
    if name not in after.per_sample or name not in before.per_sample:
        return Interval(mean=math.nan, low=math.nan, high=math.nan, count=0)
    return _bootstrap_difference(after.per_sample[name], before.per_sample[name], seeds_per_prompt, level)


@lru_cache(maxsize=4096)  # each verdict checks all earlier evaluations again
def _bootstrap_difference(
    after: tuple[float, ...], before: tuple[float, ...], seeds_per_prompt: int, level: float
) -> Interval:
    clusters = _label_prompts(len(after), seeds_per_prompt)
    return paired_interval(np.subtract(after, before), clusters, level=level)


# ------------------------------------------------------------------------------------------------ messages


def _describe_over_optimization(name: str, num_held_out_rewards: int) -> str:
    message = f"Over-optimized: the trained reward improved, but the held-out reward {name} dropped from its peak"
    if num_held_out_rewards > 1:
        message += ", and no other held-out reward improved"
    return message + "."


def _describe_plateau(metric: str, patience: int) -> str:
    subject = "the accuracy on held-out pairs" if metric == HELD_OUT_PAIRS else "the reward"
    period = "the last evaluation" if patience == 1 else f"the last {patience} evaluations"
    return f"Plateau: {subject} has not improved significantly in {period}."


def _describe_progress(last: Evaluation) -> str:
    """Describe the gains without intervals: tables show those of the exported round, which account for selection."""
    accuracy = last.metrics.get(HELD_OUT_PAIRS)
    if accuracy is not None:
        return (
            f"The model prefers the chosen sample in {accuracy.mean:.0%} of {accuracy.count} held-out pairs "
            f"(95% interval: {accuracy.low:.0%} to {accuracy.high:.0%})."
        )

    direction = _get_direction(last, "reward")
    if direction == "up":
        change = f"improved by {last.gains['reward'].mean:.3g} over the base model"
    elif direction == "down":
        change = f"dropped by {-last.gains['reward'].mean:.3g} compared with the base model"
    else:
        change = "did not differ significantly from the base model's"
    sentences = [f"In the last evaluation, the reward {change}."]
    if not last.judges:
        sentences.append("There is no held-out reward to confirm this.")

    held_out_changes = {
        "up": "also improved" if direction == "up" else "improved",
        "down": "dropped",
        "unchanged": "did not change significantly",
    }
    for held_out_direction, held_out_change in held_out_changes.items():
        names = [name for name in last.judges if _get_direction(last, name) == held_out_direction]
        if len(names) == 1:
            sentences.append(f"The held-out reward {names[0]} {held_out_change}.")
        elif names:
            sentences.append(f"The held-out rewards {', '.join(names[:-1])} and {names[-1]} {held_out_change}.")
    return " ".join(sentences)


def _get_direction(evaluation: Evaluation, name: str) -> Direction:
    """Return the sign of a gain over the base model, if it is significant."""
    gain = evaluation.gains.get(name)
    if gain is None or not gain.excludes_zero:
        return "unchanged"
    return "up" if gain.mean > 0 else "down"


def _describe_norm(history: Sequence[Evaluation]) -> str:
    """Return a sentence to append if the last model's prediction norm is high. It never affects `Verdict.kind`."""
    ratio = _get_mean(history[-1], PREDICTION_NORM) / _get_mean(history[0], PREDICTION_NORM)
    if math.isnan(ratio) or ratio < HIGH_NORM_RATIO:
        return ""
    advice = "check for oversharpened or oversaturated images"
    return f" The prediction norm is {ratio:.2f} times the base model's, so {advice}."
