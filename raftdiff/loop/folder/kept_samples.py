"""Delete the samples of earlier rounds, as `keep_samples` asks."""

from __future__ import annotations

from collections.abc import Sequence

from raftdiff.core.errors import DataError
from raftdiff.core.types import RoundReport
from raftdiff.loop.blocks import count_rounds_per_checkpoint
from raftdiff.loop.run import Run
from raftdiff.stages.context import Context


def discard_old_samples(run: Run, context: Context, reports: Sequence[RoundReport], *, first_round: int = 1) -> None:
    """Delete the samples from `first_round` on that neither a kept checkpoint needs nor `keep_samples` keeps."""
    keep = context.config.keep_samples
    if keep == "all" or not run.algorithm.samples:
        return
    for sampled_round in range(first_round, find_first_needed_round(run, reports)):
        selecting_rounds = [report.round for report in reports[1:] if report.phase.sampled_round == sampled_round]
        if not selecting_rounds or not context.store.shards(sampled_round):
            continue
        try:
            context.store.discard_samples(sampled_round, selecting_rounds if keep == "selected" else ())
        except DataError:
            context.display.log(f"round {sampled_round} keeps all its samples: its selection cannot be read")


def find_first_needed_round(run: Run, reports: Sequence[RoundReport]) -> int:
    """Return the first round whose samples are needed to resume from the oldest of the recent checkpoints."""
    if len(reports) <= 1:
        return 1
    num_recent_rounds = run.checkpoints.keep * count_rounds_per_checkpoint(run.config, run.algorithm)
    oldest_checkpoint_round = max(1, len(reports) - num_recent_rounds)
    return reports[oldest_checkpoint_round].phase.sampled_round
