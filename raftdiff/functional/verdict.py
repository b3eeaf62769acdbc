"""Judge a run by its evaluations: progress, a plateau, or reward hacking."""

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

MIN_DIVERSITY = 0.5  # share of the base model's; below it the run has collapsed
INFLATED = 1.1  # times the norm of the base model's predictions; docs/log.md has runs on both sides

Trend = Literal["rises", "stalls", "falls"]
Failure = tuple[Literal["over-optimized", "collapsed"], str]


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The judgment on a run from its evaluations.

    Verdict(kind="over-optimized", message="Over-optimized: clip is still rising, but ...", best=3)
    """

    kind: Literal["healthy", "plateau", "over-optimized", "collapsed"]
    message: str
    """One plain sentence, and for images one on the norm of the predictions."""
    best: int
    """Position in the history of the model to keep: the one with the highest trained reward among the evaluations that
    are neither over-optimized nor collapsed. 0 is the base model."""
    fallback: int = -1
    """Position of the model to export if the base model is the best: the last one without an alarm. If all have one,
    the first that is over-optimized, or else the least collapsed."""

    @property
    def alarm(self) -> bool:
        """Whether the reward is hacked. The sentinel acts on this."""
        return self.kind in ("over-optimized", "collapsed")


def choose_export_round(reports: Sequence[RoundReport], judged: Verdict) -> RoundReport:
    """The round whose adapter is exported: the best one, or the fallback if none is better than the base model."""
    return [report for report in reports if report.evaluations][judged.best or judged.fallback]


def get_export_evaluations(
    reports: Sequence[RoundReport], judged: Verdict, seeds_per_prompt: int
) -> tuple[Evaluation, ...]:
    """The evaluations of the exported round, one for each guidance scale.

    The round was chosen by these evaluations, so the intervals of its gains are widened, until those of all evaluated
    rounds hold at once (`simultaneous_level`). At least the base model must have been evaluated.

    Raises:
        DataError: the evaluations do not have `seeds_per_prompt` samples for each prompt.
    """
    aligned = []
    for evaluation in choose_export_round(reports, judged).evaluations:
        scale = evaluation.guidance_scale
        base, *rounds = [e for report in reports for e in report.evaluations if e.guidance_scale == scale]
        aligned.append(_widen_gains(evaluation, rounds, base, seeds_per_prompt))
    return tuple(aligned)


def _widen_gains(
    chosen: Evaluation, rounds: Sequence[Evaluation], base: Evaluation, seeds_per_prompt: int
) -> Evaluation:
    """Widen the intervals of the gains of `chosen`, to account for its choice among `rounds`."""
    if len(rounds) < 2:
        return chosen
    gains = dict(chosen.gains)
    for name in sorted(gains.keys() & chosen.per_sample.keys() & base.per_sample.keys()):
        base_N = np.asarray(base.per_sample[name])
        value_RN = np.stack([np.asarray(e.per_sample[name]) - base_N for e in rounds if name in e.per_sample])
        clusters = _prompt_of_each(len(base_N), seeds_per_prompt)
        level = simultaneous_level(value_RN, clusters)
        wide = paired_interval(np.asarray(chosen.per_sample[name]) - base_N, clusters, level=level)
        gains[name] = replace(wide, mean=gains[name].mean, count=gains[name].count)
    return replace(chosen, gains=gains)


def _prompt_of_each(samples: int, seeds_per_prompt: int) -> list[str]:
    """Number the prompts of an evaluation's samples, which are ordered by prompt, then seed."""
    if samples % seeds_per_prompt:
        raise DataError(
            f"the rounds were evaluated on {samples} samples, which are not {seeds_per_prompt} for each prompt; set "
            "evaluation.seeds_per_prompt to the value that the run started with"
        )
    return [str(i // seeds_per_prompt) for i in range(samples)]


def compute_run_verdict(settings: EvaluationConfig, reports: Sequence[RoundReport]) -> Verdict:
    """The verdict on a run with these settings. At least the base model must have been evaluated.

    With `on_reward_hacking: rollback`, the model to keep after an alarm is the one with the best held-out rewards.
    """
    history = [report.evaluations[0] for report in reports if report.evaluations]
    result = compute_verdict(history, settings.seeds_per_prompt, patience=settings.plateau_rounds or 3)
    result = replace(result, message=result.message + _describe_norm(history))
    if settings.on_reward_hacking == "rollback" and result.alarm and history[0].judges:
        return replace(result, best=find_best_held_out(history))
    return result


def find_best_held_out(history: Sequence[Evaluation]) -> int:
    """Position of the trained model with the highest mean of the held-out rewards. 0 before the first one.

    Each reward is measured in stds over the base model's samples. Ties go to the earlier model.
    """

    def level(i: int) -> float:
        gains = [
            (_mean(history[i], name) - _mean(history[0], name))
            / max(compute_moments(torch.tensor(history[0].per_sample[name])).deviation, STD_FLOOR)
            for name in history[0].judges
        ]
        return math.fsum(gains) if gains and not any(map(math.isnan, gains)) else -math.inf

    return max(range(1, len(history)), key=level, default=0)


def compute_verdict(history: Sequence[Evaluation], seeds_per_prompt: int, *, patience: int = 3) -> Verdict:
    """Tell progress from reward hacking, by comparing the last evaluation with the earlier ones.

    - collapsed: diversity is below `MIN_DIVERSITY` of the base model's;
    - over-optimized: since its best evaluation, a held-out reward has fallen while the trained reward has risen, and no
      other held-out reward has risen (Gao et al., 2210.10760);
    - plateau: the trained reward has not risen in the last `patience` evaluations by more than the half-width of its
      interval;
    - healthy: none of these.

    A reward has risen or fallen if the whole interval of its paired differences is above or below 0. The half-width is
    that of the paired gain, which does not include how much prompts differ from each other.

    If the run holds out preferences, the share of them that the model agrees with takes the place of the trained reward
    in the choice of the best model, and in a plateau.

    Args:
        history: the base model's evaluation first, then those of the run in order, all at one guidance scale.
        seeds_per_prompt: number of samples for each prompt in these evaluations.
    """
    assert history
    judge = HELD_OUT_PAIRS if HELD_OUT_PAIRS in history[0].metrics else "reward"
    failures = [_find_failure(history[: i + 1], seeds_per_prompt) for i in range(len(history))]
    keepable = [i for i, failure in enumerate(failures) if not failure and not math.isnan(_mean(history[i], judge))]
    best = max(keepable, key=lambda i: _mean(history[i], judge), default=0)
    fallback = _choose_fallback(history, failures, judge)
    if (failure := failures[-1]) is not None:
        kind, message = failure
        if not best and failures[fallback]:
            message += " No trained model is free of an alarm: the least affected one is exported."
        return Verdict(kind=kind, message=message, best=best, fallback=fallback)
    if len(history) == 1:
        return Verdict(
            kind="healthy", message="Only the base model has been evaluated so far.", best=best, fallback=fallback
        )
    level = [_mean(evaluation, judge) for evaluation in history]
    if len(history) > patience and _rise(level, patience) <= _half_width(history[-1], judge):
        message = f"Plateau: {judge} has not risen beyond its uncertainty for {patience} evaluations."
        return Verdict(kind="plateau", message=message, best=best, fallback=fallback)
    return Verdict(kind="healthy", message=_describe_progress(history[-1]), best=best, fallback=fallback)


def _choose_fallback(history: Sequence[Evaluation], failures: Sequence[Failure | None], judge: str) -> int:
    """Return `Verdict.fallback`. A model none of whose samples could be scored comes after all others."""
    has_judge = not math.isnan(_mean(history[0], judge))

    def rank(position: int) -> tuple[int, float]:
        failure = failures[position]
        if has_judge and math.isnan(_mean(history[position], judge)):
            return 0, -position
        if failure is None:
            return 3, position
        kind, _ = failure
        if kind == "over-optimized":
            return 2, -position
        return 1, _mean(history[position], "diversity")

    return max(range(1, len(history)), key=rank, default=0)


def compute_trend(history: Sequence[Evaluation], name: str, *, weight: float = 1.0, patience: int = 3) -> Trend:
    """The direction of a reward over at least two evaluations, the base model's first.

    It `falls` if it is below its own best, and `rises` if one of the last `patience` evaluations is above all earlier
    ones, both by more than the half-width of its interval. Otherwise it `stalls`. With a negative `weight`, less is
    better.
    """
    level = [math.copysign(1, weight) * _mean(evaluation, name) for evaluation in history]
    half_width = _half_width(history[-1], name)
    if level[-1] < max(level) - half_width:
        return "falls"
    return "rises" if _rise(level, min(patience, len(level) - 1)) > half_width else "stalls"


def _rise(level: Sequence[float], patience: int) -> float:
    return max(level[-patience:]) - max(level[:-patience])


def _find_failure(history: Sequence[Evaluation], seeds_per_prompt: int) -> Failure | None:
    *earlier, last = history
    share = _mean(last, "diversity") / (_mean(history[0], "diversity") or math.nan)
    if share < MIN_DIVERSITY:
        return "collapsed", f"Collapsed: diversity has fallen to {share:.0%} of the base model's."
    level = 1 - (1 - CONFIDENCE_LEVEL) / max(
        1, len(earlier)
    )  # the best of several evaluations is one by chance, too (Bonferroni)
    for judge in last.judges:
        best = _peak(history, judge)
        change = partial(_change, last, best, seeds_per_prompt=seeds_per_prompt, level=level)
        if change(judge).high < 0 and change("reward").low > 0 and not any(change(n).low > 0 for n in last.judges):
            return "over-optimized", (
                f"Over-optimized: reward has risen, but held-out {judge} has fallen since its best evaluation, and no "
                "held-out reward has risen."
            )
    return None


def _describe_progress(last: Evaluation) -> str:
    """One sentence without an interval: tables show the exported round's, which allows for the choice of the round."""
    if (share := last.metrics.get(HELD_OUT_PAIRS)) is not None:
        ends = f"95%: {share.low:.0%} to {share.high:.0%}"
        return f"The model prefers the chosen side in {share.mean:.0%} of {share.count} held-out pairs ({ends})."
    sentence = f"In the last evaluation, reward {_compare(last, 'reward')}"
    if (gain := last.gains.get("reward")) is not None and gain.excludes_zero:
        sentence += f" by {abs(gain.mean):.3g}"
    if not last.judges:
        return f"{sentence}. No held-out reward confirms it."
    return f"{sentence}; of the held-out rewards, {', '.join(f'{n} {_compare(last, n)}' for n in last.judges)}."


def _describe_norm(history: Sequence[Evaluation]) -> str:
    """A sentence to append on the norm of the last model's predictions, if it is known. It decides nothing."""
    ratio = _mean(history[-1], PREDICTION_NORM) / _mean(history[0], PREDICTION_NORM)
    if len(history) == 1 or math.isnan(ratio):
        return ""
    advice = ": look for oversharpened or oversaturated images" if ratio >= INFLATED else ""
    return f" The norm of the predictions is {ratio:.2f} times the base model's{advice}."


def _compare(evaluation: Evaluation, name: str) -> str:
    gain = evaluation.gains.get(name)
    if gain is None or not gain.excludes_zero:
        return "is not significantly different from the base model's"
    return f"is {'above' if gain.mean > 0 else 'below'} the base model's"


def _mean(evaluation: Evaluation, name: str) -> float:
    return evaluation.metrics[name].mean if name in evaluation.metrics else math.nan


def _peak(history: Sequence[Evaluation], name: str) -> Evaluation:
    return max((e for e in history if not math.isnan(_mean(e, name))), key=lambda e: _mean(e, name), default=history[0])


def _half_width(evaluation: Evaluation, name: str) -> float:
    interval = evaluation.gains.get(name) or evaluation.metrics.get(name)
    return math.nan if interval is None else (interval.high - interval.low) / 2


def _change(now: Evaluation, before: Evaluation, name: str, *, seeds_per_prompt: int, level: float) -> Interval:
    """How much a reward has changed between two evaluations, with the interval of the paired differences."""
    if name not in now.per_sample or name not in before.per_sample:
        return Interval(mean=math.nan, low=math.nan, high=math.nan, count=0)
    return _paired(now.per_sample[name], before.per_sample[name], seeds_per_prompt, level)


@lru_cache(maxsize=4096)  # each verdict looks at all earlier evaluations again
def _paired(now: tuple[float, ...], before: tuple[float, ...], seeds_per_prompt: int, level: float) -> Interval:
    prompts = _prompt_of_each(len(now), seeds_per_prompt)
    return paired_interval(np.subtract(now, before), prompts, level=level)
