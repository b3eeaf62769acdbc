"""End a run within `minutes`, with time left to evaluate and export it (docs/recipe.md#a-time-limit).

A round that does not fit is cut short, in prompts or in steps, and is the last of its command. It is evaluated and
exported like any other, but its checkpoint is provisional: `resume` returns to the one before, and completes the round.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from raftdiff.core.types import Phase, Prompt, RoundReport
from raftdiff.runtime.processes.distributed import broadcast
from raftdiff.stages.context import Context
from raftdiff.stages.generation import list_stored_jobs, make_round_jobs

from .early_stopping import Decision
from .folder.checkpointing import save_checkpoint
from .run import Run
from .time_left import MARGIN, count_final_samples, count_interim_samples, estimate_sample_seconds, list_first_looks

MAX_SAMPLING_FRACTION = 0.6  # of the time that is left for a round; training gets the rest
MIN_ROUND_FRACTION = 0.9  # of the last round's time, that must be left for another; training can end a little early


def get_seconds_left(run: Run, reports: Sequence[RoundReport]) -> float:
    """Return the time until the next round must be evaluated, if it is the last. All processes must call this."""
    num_candidates = 1 + sum(bool(report.evaluations) for report in reports[1:])
    num_samples = count_interim_samples(reports) + count_final_samples(run, list_first_looks(run, num_candidates))
    return get_seconds_left_after(run, reports, num_samples)


def get_seconds_left_after(run: Run, reports: Sequence[RoundReport], num_samples: float) -> float:
    """Return the time that evaluating some samples would leave, by the main process's clock. All must call this."""
    minutes = run.config.minutes
    if minutes is None:
        return math.inf
    reserved_s = MARGIN * 60 * minutes + num_samples * estimate_sample_seconds(reports)
    elapsed_s = time.monotonic() - run.start_time
    return broadcast(run.accelerator, 60 * minutes - elapsed_s - reserved_s)


def stop_if_late(run: Run, reports: Sequence[RoundReport], decision: Decision) -> Decision:
    """Overrule a decision if another round like the last one would not fit. All processes must call this."""
    round_s = sum(cost.seconds for cost in reports[-1].costs if cost.stage != "evaluate")
    if decision.action == "stop" or get_seconds_left(run, reports) >= MIN_ROUND_FRACTION * round_s:
        return decision
    limit = f"{run.config.minutes:g} minutes"
    return Decision("stop", f"another round would exceed {limit}; continue with {run.resume_hint}")


def limit_prompts(
    run: Run, context: Context, phase: Phase, prompts: list[Prompt], reports: Sequence[RoundReport]
) -> list[Prompt]:
    """Return as many of a round's prompts as there is time to sample for. All processes must call this."""
    if run.config.minutes is None or not run.algorithm.samples or phase.improve:
        return prompts
    round = phase.sampled_round
    count = _count_prompts_in_time(run, context, round, prompts, reports)
    if count == len(prompts):
        return prompts
    run.display.log(
        f"round {round} takes {count} of its {len(prompts)} prompts, to end within {run.config.minutes:g} minutes; "
        "fewer held-out prompts or evaluation.seeds_per_prompt would leave more time"
    )
    if round == 1:  # later rounds have the checkpoint of the one before to return to
        with context.stop.deferred():
            save_checkpoint(run, context, 0, 0, reports)
    context.resume_step = 0
    return prompts[:count]


def pause_training_if_late(run: Run, context: Context, round: int, reports: Sequence[RoundReport], step: int) -> bool:
    """Return whether training must end after `step` steps, and if so save its state. All processes must call this."""
    if get_seconds_left(run, reports) > 0:
        return False
    run.display.log(f"round {round} stops training early, to end within {run.config.minutes:g} minutes")
    if context.resume_step is None:  # otherwise the round lacks prompts, and will train again on all of them
        save_checkpoint(run, context, round - 1, step, reports)
        context.resume_step = step
    return True


def _count_prompts_in_time(
    run: Run, context: Context, round: int, prompts: Sequence[Prompt], reports: Sequence[RoundReport]
) -> int:
    """Count the first prompts whose missing samples fit. They include all stored samples, and some new ones."""
    jobs = make_round_jobs(run.config, prompts, round)
    stored_ids = {job.id for job in list_stored_jobs(context, jobs, context.store, round)}
    available_s = MAX_SAMPLING_FRACTION * max(0.0, get_seconds_left(run, reports))
    settings = run.config.sampling
    relative_cost = settings.num_rollout_steps / settings.num_inference_steps
    sample_s = relative_cost * broadcast(run.accelerator, estimate_sample_seconds(reports))
    missing = [index for index, job in enumerate(jobs) if job.id not in stored_ids]
    if len(missing) * sample_s <= available_s:
        return len(prompts)
    group_size = settings.samples_per_prompt
    first_job_too_late = missing[int(available_s / sample_s)]
    last_stored_job = max((index for index, job in enumerate(jobs) if job.id in stored_ids), default=0)
    last_required_job = max(last_stored_job, missing[0])
    return max(first_job_too_late // group_size, last_required_job // group_size + 1)
