"""End a run within `minutes`, with time left to evaluate and export it (docs/recipe.md#a-time-limit)."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from raftdiff.core.types import RoundReport
from raftdiff.runtime.distributed import broadcast

from .budget import count_full_size_ratio
from .run import Run

MARGIN = 0.05  # of the limit, for checkpoints, the export and the report
MAX_SAMPLING_FRACTION = 0.6  # of the time that is left for a round; training gets the rest
MIN_ROUND_FRACTION = 0.9  # of the last round's time, that must be left for another; training can end a little early


def get_seconds_left(run: Run, reports: Sequence[RoundReport]) -> float:
    """Return the time until the final evaluation must begin, by the main process's clock. All must call this."""
    config = run.config
    if config.minutes is None:
        return math.inf
    num_final_samples: float = _count_evaluation_samples(reports)
    if config.evaluation.full_size:
        num_final_samples += 2 * len(run.held_out) * count_full_size_ratio(config)
    reserved_s = MARGIN * 60 * config.minutes + num_final_samples * _estimate_sample_seconds(reports)
    elapsed_s = time.monotonic() - run.start_time
    return broadcast(run.accelerator, 60 * config.minutes - elapsed_s - reserved_s)


def get_stop_reason(run: Run, reports: Sequence[RoundReport]) -> str | None:
    """Return a reason to stop if another round like the last one would not fit. All processes must call this."""
    round_s = sum(cost.seconds for cost in reports[-1].costs if cost.stage != "evaluate")
    if get_seconds_left(run, reports) >= MIN_ROUND_FRACTION * round_s:
        return None
    return f"another round would exceed {run.config.minutes:g} minutes; continue with {run.resume_hint}"


def count_prompts_in_time(run: Run, reports: Sequence[RoundReport], num_prompts: int) -> int:
    """Return how many of a round's prompts there is time to sample for, at least 1. All processes must call this."""
    if run.config.minutes is None or not run.algorithm.samples:
        return num_prompts
    available_s = MAX_SAMPLING_FRACTION * max(0.0, get_seconds_left(run, reports))
    prompt_s = broadcast(run.accelerator, run.config.sampling.samples_per_prompt * _estimate_sample_seconds(reports))
    if num_prompts * prompt_s <= available_s:
        return num_prompts
    return max(1, int(available_s / prompt_s))


def _count_evaluation_samples(reports: Sequence[RoundReport]) -> int:
    return sum(len(evaluation.per_sample.get("reward", ())) for evaluation in reports[0].evaluations)


def _estimate_sample_seconds(reports: Sequence[RoundReport]) -> float:
    """Estimate the time to generate and score one sample, from the latest evaluation that generated any."""
    num_samples = max(1, _count_evaluation_samples(reports))
    for report in reversed(reports):
        for cost in report.costs:
            if cost.stage == "evaluate" and report.evaluations and cost.passes:
                # The base model's images may have come from the cache, apart from the first batch.
                return cost.seconds / (cost.decodes or num_samples)
    return 0.0
