"""Generate the previews of a round that is not evaluated. `raftdiff/reporting/previews.py` shows them."""

from __future__ import annotations

import math
from dataclasses import replace

from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.types import RoundReport
from raftdiff.functional.round_size import compute_round_size
from raftdiff.reporting.previews import NUM_PREVIEWS, choose_previews
from raftdiff.stages.context import Context
from raftdiff.stages.generation import make_held_out_jobs, make_jobs_without_trigger, run_jobs
from raftdiff.storage.samples import SampleStore

from .blocks import count_block_rounds
from .run import Run

MAX_PREVIEW_FRACTION = 0.03  # of the work of a run


def draw_previews(run: Run, context: Context, report: RoundReport) -> RoundReport:
    """Generate the previews of the round just trained, if they are due. All processes must call this.

    Returns:
        The report, with their cost as the stage `preview`, which does not count against `budget`.
    """
    config = run.config
    counts = {"num_prompts": len(run.prompts), "num_held_out": len(run.held_out), "num_examples": len(run.data)}
    if report.evaluations or not is_preview_due(config, run.algorithm, report.round, **counts):
        return report
    if context.resume_step is not None:  # the time is up, and the round is evaluated next
        return report
    chosen = choose_previews(make_held_out_jobs(config, run.held_out), make_jobs_without_trigger(config, run.held_out))
    # A job without the trigger has the id of the one with it.
    jobs = [replace(job, id=f"preview-{column}") for column, job in enumerate(chosen)]
    store = SampleStore(config.paths.previews)
    with context.stage(report.round, "preview", len(jobs)), run.get_learner(context).use_average():
        run_jobs(context, run.policy, jobs, store, report.round, guidance_scale=run.guidance_scale)
    return replace(report, costs=(*report.costs, *context.collect_costs()))


def is_preview_due(
    config: RunConfig, algorithm: Algorithm, round: int, *, num_prompts: int, num_held_out: int, num_examples: int
) -> bool:
    """Return whether a round generates previews, unless it is evaluated: each one, or as often as their cost allows.

    The counts are those of the training prompts, the held-out prompts and the examples in `data.path`.
    """
    if config.model.modality != "image":
        return False
    sampling = config.sampling
    evaluation = config.evaluation
    # All work is counted for each round, in units of one evaluation image.
    if algorithm.trains_on == "data":
        num_passes = compute_round_size(config.training, num_examples, min_steps=1).num_rows * algorithm.passes(1)
        round_work = num_passes / (2 * sampling.num_inference_steps)  # guidance doubles the passes of an image
    else:
        num_samples = min(num_prompts, config.prompts.per_round or num_prompts) * sampling.samples_per_prompt
        round_work = num_samples * sampling.num_rollout_steps / sampling.num_inference_steps
    num_evaluated = min(num_held_out, evaluation.num_interim_prompts or num_held_out) * evaluation.seeds_per_prompt
    num_evaluations = 1 / evaluation.every + 3 / config.rounds  # with the base model's, and both models' at the end
    allowed_work = MAX_PREVIEW_FRACTION * (round_work + num_evaluations * num_evaluated)

    interval = math.ceil(NUM_PREVIEWS * (1 - 1 / evaluation.every) / allowed_work)
    if interval <= 1:
        return True
    block_rounds = count_block_rounds(config) if algorithm.samples else 1
    return round % (block_rounds * math.ceil(interval / block_rounds)) == 0  # so that its LoRA is saved
