"""Decide from the rewards of a run's own samples whether more rounds would pay (docs/recipe.md#the-length-of-a-run).

A run gains about as much in each doubling of its length, until that gain fades. So a line is fitted to the mean rewards
of the recent rounds, against the logarithm of the round. It costs no pass, and rests on far more images than an
evaluation.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import RoundReport
from raftdiff.functional.objectives import compute_scale
from raftdiff.verdict.history import SMALL_EFFECT, list_ancestors

from .blocks import count_block_rounds

MIN_FITTED_ROUNDS = 6
MIN_FURTHER_GAIN = 0.15  # of the gain so far, that is worth as many rounds again


def describe_convergence(config: RunConfig, reports: Sequence[RoundReport]) -> str | None:
    """Return why a run should stop if as many rounds again would gain too little, and otherwise None.

    Only the end of a block has a checkpoint to evaluate. Rounds that the run has undone do not count.
    """
    if not config.evaluation.early_stopping or reports[-1].round % count_block_rounds(config):
        return None
    base, *rounds = list_ancestors(reports)
    reward_T = np.array([report.rewards["reward"] for report in rounds if "reward" in report.rewards])
    first_fitted = len(reward_T) // 3
    if len(reward_T) < (config.min_rounds or math.inf) or len(reward_T) - first_fitted < MIN_FITTED_ROUNDS:
        return None

    doublings_N = np.log2(np.arange(first_fitted, len(reward_T)) + 1) - math.log2(len(reward_T))
    (slope, level), covariance = np.polyfit(doublings_N, reward_T[first_fitted:], 1, cov=True)
    further_gain = max(slope, 0) + math.sqrt(covariance[0, 0])  # an unclear trend lets the run continue
    gain = level - reward_T[0]
    if further_gain <= MIN_FURTHER_GAIN * gain:
        return "the reward has converged, so more rounds would not pay"

    # A hard task rises too slowly for this line, but an evaluation sees it, because its seeds are the base model's.
    has_gain = any(report.evaluations[0].gains["reward"].low > 0 for report in rounds if report.evaluations)
    useful_gain = SMALL_EFFECT * compute_scale(base.evaluations[0].per_sample["reward"]).deviation
    if not has_gain and further_gain <= useful_gain / 2:
        return "the reward does not rise, so more rounds would not pay"
    return None
