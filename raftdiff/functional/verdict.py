"""The verdict on a model, and the choice of the round to export (docs/troubleshooting.md#verdicts).

A verdict answers four questions: did the outputs change, is the model broken, did the objective improve, and what got
worse? Whether a round has a fault depends only on the evaluations up to it. So a round that has lost to another is
never chosen later, and its checkpoint can be deleted.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal, NamedTuple

from raftdiff.config.schema import PREFERENCE_REWARD, RunConfig
from raftdiff.core.types import Evaluation, RoundReport

from .evaluation import HELD_OUT_PAIRS
from .health import HIGH_NORM_RATIO, compute_change, compute_diversity_ratio, compute_norm_ratio, list_defects
from .history import History
from .intervals import MIN_COUNT
from .objectives import compute_scale

MIN_CHANGE = 0.1  # of the difference between two seeds; docs/log.md has runs on both sides
SMALL_EFFECT = 0.2  # in stds. The least useful gain, which also shows a change that is too fine for thumbnails
LARGE_EFFECT = 1.0  # in stds. No other reward makes up for one that falls this much

TRAIN_LESS = "Train for fewer steps or at a lower learning rate, or try the LoRA at a lower strength."
FAULT_ADVICE = {
    "broken": "Do not use this LoRA. Train for fewer steps or at a lower learning rate.",
    "collapsed": (
        "Do not use this LoRA. Train less, or add a reward for following the prompt. If the task has only a few right "
        "answers, lower evaluation.min_diversity."
    ),
    "over-optimized": f"Do not use this LoRA as it is. {TRAIN_LESS}",
}

Kind = Literal["unchanged", "broken", "collapsed", "over-optimized", "inconclusive", "unimproved", "healthy"]


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """What the evaluations of a run say about the model of one round.

    Verdict(kind="unimproved", round=3, message="Unimproved: the reward of round 3 ...", advice="Train on more ...")
    """

    kind: Kind
    """Only a `healthy` model has changed, has no fault, and is significantly better than the base model."""
    round: int
    """The round of the model. 0 if only the base model has been evaluated."""
    message: str
    """The findings, in a few sentences for the user."""
    advice: str = ""
    """What to do about them. Empty if nothing is wrong."""

    @property
    def alarm(self) -> bool:
        """Whether the model is broken, collapsed or over-optimized."""
        return self.kind in ("broken", "collapsed", "over-optimized")


class Fault(NamedTuple):
    """A reason not to use a model, whatever it has gained."""

    kind: Literal["broken", "collapsed", "over-optimized"]
    reason: str
    """A clause for the user."""


def compute_run_verdict(config: RunConfig, reports: Sequence[RoundReport]) -> Verdict:
    """Choose the round to export, and judge it by its evaluation at the first guidance scale.

    Args:
        config: the settings of the run.
        reports: the reports of all rounds. At least the base model must have been evaluated.

    Returns:
        The verdict on the best round. After a fault with `on_reward_hacking: rollback`, that is the round with the best
        held-out rewards.
    """
    history = History.from_reports(config, reports)
    if not history.rounds:
        return Verdict(kind="inconclusive", round=0, message="Only the base model has been evaluated so far.")
    last_round = history.rounds[-1]
    last_fault = find_fault(history, last_round)
    if last_fault and config.evaluation.on_reward_hacking == "rollback" and history.base.judges:
        verdict = judge_round(history, find_best_held_out(history))
    else:
        verdict = judge_round(history, max(history.rounds, key=partial(_rank_round, history)))
    if last_fault and verdict.round != last_round:
        note = f"Round {last_round} is {last_fault.kind}, and was not exported: {last_fault.reason}."
        return replace(verdict, message=f"{verdict.message} {note}")
    return verdict


def get_export_evaluations(config: RunConfig, reports: Sequence[RoundReport], round: int) -> tuple[Evaluation, ...]:
    """Return the evaluations of the exported round, with intervals that account for choosing it by them."""
    evaluations = []
    for evaluation in next(report for report in reports if report.round == round).evaluations:
        history = History.from_reports(config, reports, evaluation.guidance_scale)
        gains = dict(evaluation.gains)
        if len(history.rounds) > 1:
            for name, gain in evaluation.gains.items():
                widened = history.compare(name, round)
                gains[name] = replace(gain, low=widened.low, high=widened.high)
        evaluations.append(replace(evaluation, gains=gains))
    return tuple(evaluations)


# ------------------------------------------------------------------------------------------------ choice of the round


class Rank(NamedTuple):
    """The sort key of a round. The highest is exported."""

    soundness: int
    """3 without a fault, 2 if over-optimized, 1 if collapsed, and 0 if broken."""
    has_gain: bool
    """Whether it has no fault, has changed, and is above the base model, even if not significantly."""
    value: float


def _rank_round(history: History, round: int) -> Rank:
    """Rank a round by its objective. Without one, later rounds are better; with a fault, less affected ones."""
    fault = find_fault(history, round)
    if fault and fault.kind == "collapsed":
        return Rank(1, False, compute_diversity_ratio(history.evaluations[round], history.base))
    if fault:
        return Rank(0 if fault.kind == "broken" else 2, False, -round)
    value = history.get_mean(history.objective, round) if history.objective else round
    is_above_base = value > history.get_mean(history.objective, 0)
    return Rank(3, is_above_base and _has_changed(history.until(round), round), value)


def list_best_rounds(history: History) -> list[int]:
    """Return the best round so far after each evaluation. It is 0, the base model, until a round has a gain."""
    best_rounds = [0]
    ranks = {round: _rank_round(history, round) for round in history.rounds}
    for round, rank in ranks.items():
        best = best_rounds[-1]
        is_better = rank.has_gain and (best == 0 or rank > ranks[best])
        best_rounds.append(round if is_better else best)
    return best_rounds


def find_best_held_out(history: History) -> int:
    """Find the round with the highest sum of standardized held-out rewards, among those that are not broken if any."""
    stds = {name: compute_scale(history.base.per_sample[name]).deviation for name in history.base.judges}

    def rank(round: int) -> tuple[bool, float]:
        is_sound = not list_defects(history.evaluations[round], history.base)
        return is_sound, sum(history.get_mean(name, round) / std for name, std in stds.items())

    return max(history.rounds, key=rank, default=0)


# ------------------------------------------------------------------------------------------------ the four questions


def judge_round(history: History, round: int) -> Verdict:
    """Judge the model of an evaluated round, with intervals that account for choosing it among all of them."""
    kind, finding, advice = _classify(history, round)
    sentences = [f"Round {round} is {kind}: {finding}."]
    if kind != "unchanged":
        risen, fallen = _list_changed_rewards(history, round)
        sentences += _describe_rewards(history, round, risen, fallen)
        sentences += _list_cautions(history, round, kind)
        if fallen and kind == "healthy":
            advice = f"Check in the report that the gain is worth the loss in {', '.join(fallen)}."
        elif fallen and risen and kind in ("unimproved", "inconclusive"):
            advice = f"It has traded {', '.join(fallen)} for {', '.join(risen)}. {TRAIN_LESS}"
    return Verdict(kind=kind, round=round, message=" ".join(sentences), advice=advice)


def _classify(history: History, round: int) -> tuple[Kind, str, str]:
    """Return the kind of a verdict, the finding as a clause, and the advice."""
    if fault := find_fault(history, round):
        return fault.kind, fault.reason, FAULT_ADVICE[fault.kind]
    if not _has_changed(history.until(round), round):
        change = compute_change(history.evaluations[round], history.base)
        finding = f"its samples differ from the base model's by only {change:.0%} of the difference between two seeds"
        return "unchanged", finding, _advise_on_no_gain(history)
    if history.objective is None:
        advice = "Compare the samples in the report, or add a reward to judge them."
        return "inconclusive", "no reward or held-out pair measures whether it is better", advice

    gain = history.compare(history.objective, round)
    if history.objective == HELD_OUT_PAIRS:
        finding = f"it prefers the chosen sample in {0.5 + gain.mean:.0%} of {gain.count} held-out pairs"
    else:
        finding = f"its reward differs from the base model's by {gain.mean:+.3g}"
    if gain.high < 0:
        return "unimproved", f"{finding}, which is significantly worse", FAULT_ADVICE["broken"]
    if (gain.low > 0 or gain.count < MIN_COUNT) and _needs_blind_votes(history):
        advice = "Vote blind on the LoRA and the base model in the Arena tab of `raftdiff app`."
        return "inconclusive", f"{finding}, but a reward that was fitted to random votes would rise too", advice
    if gain.count < MIN_COUNT:
        unit = "pairs" if history.objective == HELD_OUT_PAIRS else "prompts (or seeds of a single prompt)"
        advice = f"Evaluate on at least {MIN_COUNT} {unit}, and better 48. Until then, compare samples in the report."
        return "inconclusive", f"{finding}, but a sample of {gain.count} is too small to tell", advice
    if gain.low > 0:
        return "healthy", f"{finding}, a significant gain", ""
    return "unimproved", f"{finding}, which may be chance", _advise_on_no_gain(history)


def _needs_blind_votes(history: History) -> bool:
    """Return whether the objective includes a model of the run's votes, or a saved head that no judge checks."""
    config = history.config
    heads = [reward for reward in config.rewards if reward.weight and reward.name == PREFERENCE_REWARD]
    if not heads or config.model.modality != "image":
        return False
    return config.vote_reward in heads or not history.base.judges


def _advise_on_no_gain(history: History) -> str:
    """Give advice that fits all rounds, because the best one may have changed least."""
    if any(find_fault(history, round) for round in history.rounds):
        remedy = "Some rounds did harm, so set a lower learning rate"
    elif not any(_has_changed(history.until(round), round) for round in history.rounds):
        remedy = "Train for more steps or at a higher learning rate"
    elif history.base.is_offline or history.objective != "reward":
        remedy = "Check that the data is consistent, and use more of it for training and evaluation"
    elif may_gain(history, by_round=2 * history.rounds[-1]):
        return (
            "It is too early to tell whether this run learns, because a hard task can take thousands of samples. "
            f"Continue it with `raftdiff resume --rounds {max(history.config.rounds, 2 * history.rounds[-1])}` "
            "(docs/recipe.md#no-gain)."
        )
    else:
        remedy = "Check with `raftdiff score` that the reward ranks samples as you would, and use more prompts"
    return f"This run found nothing. {remedy} (docs/recipe.md#no-gain)."


def may_gain(history: History, *, by_round: int) -> bool:
    """Return whether the highest pace that the last evaluation allows would give a useful gain by a later round."""
    last_round = history.rounds[-1]
    highest_gain = history.compare("reward", last_round).high * by_round / last_round
    return highest_gain >= SMALL_EFFECT * compute_scale(history.base.per_sample["reward"]).deviation


def _has_changed(history: History, round: int) -> bool:
    """Return whether the samples differ from the base model's. True if the run has not recorded that."""
    change = compute_change(history.evaluations[round], history.base)
    if math.isnan(change) or change >= MIN_CHANGE:
        return True
    risen, fallen = _list_changed_rewards(history, round)
    return change > 0 and any(history.compute_effect_size(name, round) >= SMALL_EFFECT for name in risen + fallen)


def find_fault(history: History, round: int) -> Fault | None:
    """Check whether the model of a round is broken, collapsed or over-optimized."""
    evaluation = history.evaluations[round]
    if defects := list_defects(evaluation, history.base):
        return Fault("broken", ", and ".join(defects))
    diversity_ratio = compute_diversity_ratio(evaluation, history.base)
    if diversity_ratio < history.min_diversity:
        return Fault("collapsed", f"the diversity of its samples is {diversity_ratio:.0%} of the base model's")
    if reason := _describe_over_optimization(history.until(round), round):
        return Fault("over-optimized", reason)
    return None


def _describe_over_optimization(history: History, round: int) -> str | None:
    """Describe a reward that the objective was raised at the cost of (Gao et al., arXiv 2210.10760), if any."""
    if history.get_mean(history.objective, round) >= history.get_mean(history.objective, 0):
        _, fallen = _list_changed_rewards(history, round)
        for name in fallen:
            if history.compute_effect_size(name, round) >= LARGE_EFFECT:
                return f"{name} is far worse than in the base model"

    judges = history.base.judges
    for name in judges:
        peak = max(history.evaluations, key=partial(history.get_mean, name))
        since_peak = partial(history.compare, round=round, reference=peak, num_metrics=len(judges))
        has_fallen = since_peak(name).high < 0 and not any(since_peak(other).low > 0 for other in judges)
        if has_fallen and since_peak(history.objective, num_metrics=1).low > 0:
            return f"the objective rose, but the held-out reward {name} fell from its peak, and no other one rose"
    return None


def _list_changed_rewards(history: History, round: int) -> tuple[list[str], list[str]]:
    """Return the names of the rewards that are significantly better than the base model's, and of the worse ones."""
    risen: list[str] = []
    fallen: list[str] = []
    for name in history.rewards:
        gain = history.compare(name, round)
        if gain.excludes_zero:
            is_better = (gain.mean < 0) if name in history.config.penalties else (gain.mean > 0)
            (risen if is_better else fallen).append(name)
    return risen, fallen


def _describe_rewards(history: History, round: int, risen: Sequence[str], fallen: Sequence[str]) -> list[str]:
    sentences = []
    for label, names in (("Better", risen), ("Worse", fallen)):
        changes = [f"{name} ({history.get_mean(name, 0):.3g} to {history.get_mean(name, round):.3g})" for name in names]
        if changes:
            sentences.append(f"{label}: {', '.join(changes)}.")
    return sentences


def _list_cautions(history: History, round: int, kind: Kind) -> list[str]:
    evaluation = history.evaluations[round]
    cautions = []
    if kind == "healthy" and not evaluation.judges:
        cautions.append("There is no held-out reward to confirm the gain.")
    norm_ratio = compute_norm_ratio(evaluation, history.base)
    if kind != "broken" and norm_ratio >= HIGH_NORM_RATIO:
        advice = "check for oversharpened or oversaturated images"
        cautions.append(f"The prediction norm is {norm_ratio:.2f} times the base model's, so {advice}.")
    return cautions
