"""Compare a plan with the costs that a run reports."""

from __future__ import annotations

from collections import Counter

from raftdiff.planning.plan import MEASUREMENT_STAGES, RoundPlan


def count_reported_passes(round_plan: RoundPlan) -> dict[str, int]:
    """Return the passes of the stages that have any, with the curvature and the drift as part of `train`."""
    passes: Counter[str] = Counter()
    for stage, work in round_plan.work.items():
        passes["train" if stage in MEASUREMENT_STAGES else stage] += work.passes
    return dict(+passes)
