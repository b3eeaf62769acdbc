"""Find the faults of a round's model, and choose the round to export.

Whether a round has a fault depends only on the evaluations up to it. So a round that has lost to another is never
chosen later, and its checkpoint can be deleted.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Literal, NamedTuple

from .health import compute_change, describe_unscored, find_least_variety, list_defects
from .history import SMALL_EFFECT, History

# Of the difference between two seeds. On texts, rounds without a gain had up to 0.11, and those with one 0.42 or more.
MIN_CHANGE = 0.1
LARGE_EFFECT = 1.0  # in stds. No other reward makes up for one that falls this much


class Fault(NamedTuple):
    """A reason not to use a model, whatever it has gained."""

    kind: Literal["broken", "collapsed", "over-optimized"]
    reason: str
    """A clause for the user."""
    sacrificed: tuple[str, ...] = ()
    """If it is over-optimized, the rewards that have fallen."""


def has_changed(history: History, round: int) -> bool:
    """Return whether the samples differ from the base model's. True if the run has not recorded that."""
    change = compute_change(history.evaluations[round], history.base)
    if math.isnan(change) or change >= MIN_CHANGE:
        return True
    risen, fallen = history.list_changed_rewards(round)
    return change > 0 and any(history.compute_effect_size(name, round) >= SMALL_EFFECT for name in risen + fallen)


def find_fault(history: History, round: int) -> Fault | None:
    """Check whether the model of a round is broken, collapsed or over-optimized (Gao et al., arXiv 2210.10760)."""
    if fault := find_sample_fault(history, round):
        return fault
    history = history.until(round)
    keeps_objective = history.get_mean(history.objective, round) >= history.get_mean(history.objective, 0)
    if keeps_objective and (fault := find_large_loss(history, round)):
        return fault
    return _find_fall_from_peak(history, round)


def find_sample_fault(history: History, round: int) -> Fault | None:
    """Check whether the model of a round is broken or collapsed, which takes no reward."""
    evaluation = history.evaluations[round]
    if defects := list_defects(evaluation, history.base):
        return Fault("broken", ", and ".join(defects))
    variety = find_least_variety(evaluation, history.base)
    if variety.ratio < history.min_diversity:
        return Fault("collapsed", variety.describe())
    return None


def find_large_loss(history: History, round: int) -> Fault | None:
    """Check whether a reward is far below the base model's, unless the user has accepted that."""
    _, fallen = history.list_changed_rewards(round)
    unaccepted = tuple(name for name in fallen if name not in history.accepted_losses)
    for name in unaccepted:
        if history.compute_effect_size(name, round) >= LARGE_EFFECT:
            return Fault("over-optimized", f"{name} is far worse than in the base model", unaccepted)
    return None


def find_unscored(history: History, round: int) -> dict[str, str]:
    """Return a clause for each reward that fails far more often than on the base model's samples, by its name."""
    # Several rewards can each fail on a few samples, all of which then lack the combined reward.
    for names in ([*history.trained_rewards, *history.chosen_judges], ["reward"]):
        clauses = {name: describe_unscored(history.evaluations[round], history.base, name) for name in names}
        if unscored := {name: clause for name, clause in clauses.items() if clause}:
            return unscored
    return {}


def _find_fall_from_peak(history: History, round: int) -> Fault | None:
    judges = history.chosen_judges
    for name in judges:
        if name in history.accepted_losses:
            continue
        best = min if name in history.config.penalties else max
        peak = best(history.evaluations, key=partial(history.get_mean, name))
        since_peak = {
            judge: history.orient(judge, history.compare(judge, round, peak, num_metrics=len(judges)))
            for judge in judges
        }
        has_fallen = since_peak[name].high < 0 and history.compute_effect_size(name, round, peak) >= SMALL_EFFECT
        if not has_fallen or any(gain.low > 0 for gain in since_peak.values()):
            continue
        if history.compare(history.objective, round, peak).low > 0:
            reason = f"the objective rose, but the held-out reward {name} is worse than at its best, and none is better"
            return Fault("over-optimized", reason, tuple(judge for judge in judges if since_peak[judge].high < 0))
    return None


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
        return Rank(1, False, find_least_variety(history.evaluations[round], history.base).ratio)
    if fault:
        return Rank(0 if fault.kind == "broken" else 2, False, -round)
    value = history.get_mean(history.objective, round) if history.objective else round
    is_above_base = value > history.get_mean(history.objective, 0)
    return Rank(3, is_above_base and has_changed(history.until(round), round), value)


def choose_export_round(history: History) -> int:
    """Return the best evaluated round, or 0 if only the base model has been evaluated.

    Near their targets, the class shares of rounds differ mostly by chance, and later rounds average over more steps.
    A run with target shares therefore takes the last round that is not clearly worse than the best.
    """
    ranks = {round: _rank_round(history, round) for round in history.rounds}
    best = max(ranks, key=ranks.__getitem__, default=0)
    if not history.balancing_rewards:
        return best
    sound = [round for round, rank in ranks.items() if rank.soundness == 3]
    return max([best, *(round for round in sound if not history.compare(history.objective, round, best).high < 0)])


def choose_rollback_round(history: History) -> int:
    """Return the round to go back to after harm: the best one if it has a gain, and otherwise 0, the base model."""
    best_round = choose_export_round(history)
    return best_round if best_round and _rank_round(history, best_round).has_gain else 0
