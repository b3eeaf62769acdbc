"""Generate the previews of a round that is not evaluated. `raftdiff/reporting/previews.py` shows them."""

from __future__ import annotations

from dataclasses import replace

from raftdiff.core.types import RoundReport
from raftdiff.reporting.previews import choose_previews
from raftdiff.stages.context import Context
from raftdiff.stages.generation import make_held_out_jobs, make_jobs_without_trigger, run_jobs
from raftdiff.storage.samples import SampleStore

from .budget import is_preview_due
from .run import Run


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
