"""The reasons to stop a run that need no evaluation. `early_stopping.py` adds the others."""

from __future__ import annotations

import math
from collections.abc import Sequence

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import RoundReport

from .blocks import count_block_rounds

MIN_EMPTY_ROUNDS = 2  # in a row that select nothing, before the run stops
HELD_OUT_LOSS = "held_out_loss"  # among the training metrics of a round, if supervised training holds out examples


def get_stop_reason(config: RunConfig, reports: Sequence[RoundReport], spent: int) -> str | None:
    """Check the stopping conditions that do not depend on evaluations: empty rounds, overfitting and the budget.

    `spent` is the number of denoiser passes so far, without those of evaluations. Returns why the run stops, or None.
    """
    max_empty_rounds = max(MIN_EMPTY_ROUNDS, count_block_rounds(config))
    latest = reports[1:][-max_empty_rounds:]
    if len(latest) == max_empty_rounds and not any(report.selected for report in latest):
        return f"{max_empty_rounds} rounds in a row selected nothing to train on"
    losses = [report.training[HELD_OUT_LOSS] for report in reports[-2:] if HELD_OUT_LOSS in report.training]
    if config.evaluation.early_stopping and len(losses) == 2 and losses[1] > losses[0]:
        return (
            f"the loss on the held-out examples rose from {losses[0]:.4g} to {losses[1]:.4g}, so the model has begun "
            "to overfit (evaluation.early_stopping)"
        )
    if spent >= (config.budget or math.inf):
        return f"the budget of {config.budget} passes is used up ({spent} passes)"
    return None
