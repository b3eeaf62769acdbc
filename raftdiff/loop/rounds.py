"""The loop: sample, score, update, evaluate, save."""

from __future__ import annotations

from collections.abc import Sequence

from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import Group, RoundReport, Sample
from raftdiff.reporting.result import Result
from raftdiff.runtime.devices.batches import explain_out_of_memory
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.stages.context import Context
from raftdiff.stages.sampling import sample_candidates
from raftdiff.stages.scoring import score_groups
from raftdiff.storage.metrics import read_metrics

from .evaluation.interim import evaluate_base
from .evaluation_schedule import complete_last_report, evaluate_if_due
from .folder import export, publishing
from .folder.migration import check_resumable
from .folder.new_run_advice import explain_new_run
from .folder.prompt_check import keep_prompt_check
from .previews import draw_previews
from .prompt_encoding import encode_prompts_ahead
from .resume import back_up_run, explain_how_to_resume, start_or_resume
from .round_plans import RoundPlan, plan_rounds
from .round_summary import summarize_base, summarize_round
from .run import Run, open_context
from .time_left import show_time_left
from .train_stage import update_policy


@explain_out_of_memory()
@block_hub_kernels()
@default_torch_state()
def run_rounds(run: Run, *, resume: bool = False) -> Result:
    """Align `run.policy`: evaluate the base model, run the rounds, and export the adapter of the best round.

    Args:
        run: the objects of the run, as `raftdiff.build` returns them.
        resume: whether to resume the run in the run folder. Otherwise, the folder must not contain one.

    Returns:
        The reports of all rounds, the verdict, and the location of the exported adapter.

    Raises:
        ResumeError: the folder already contains a run, or none that can be resumed with these settings.
        RunLockedError: another process is writing to the folder.
        TrainingError: the trial step failed. See `run_trial_step` for its other errors.
        SamplingError: the model generates NaN. If earlier rounds were evaluated, the best of them is exported first.
        DeviceMemoryError: a single sample does not fit.
        ScoringError: a reward fails too often. If the last evaluation raises this or the error above, the best round
            is exported first, unless other processes may still be evaluating.
        Interrupted: SIGTERM or Ctrl-C; `resume` continues from there.
        StorageError: a file cannot be written.
        OutageError: the object store of `remote_uri` stayed unreachable.
        PeerError: another process of the run has exited or cannot be reached.
    """
    check_resumable(run.config.folder)  # before the lock is written
    if resume:
        run = keep_prompt_check(run)
    with explain_how_to_resume(run), open_context(run) as context:
        with explain_new_run(run):
            first_step = start_or_resume(run, context, resume=resume)
        with back_up_run(run, context), run.tracker:
            reports = read_metrics(context.paths.metrics)
            show_time_left(run, reports)
            encode_prompts_ahead(run, context, first_round=max(1, len(reports)))
            if not reports:
                reports.append(summarize_base(context, evaluate_base(run, context)))
                publishing.publish_base(run, context, reports[0])
            with export.export_if_sampling_fails(run, context, reports):
                take_rounds(run, context, reports, first_step=first_step)
                with export.export_if_evaluation_fails(run, context, reports):
                    complete_last_report(run, context, reports)
            return export.finish_run(run, context, reports)


def take_rounds(run: Run, context: Context, reports: list[RoundReport], *, first_step: int = 0) -> None:
    """Run the remaining rounds, or until there is a reason to stop.

    The report of each new round is appended to `reports`. The first of them resumes at optimizer step `first_step`.
    """
    for plan in plan_rounds(run, context, reports, first_step):  # keeps the time limit, stops early, or goes back
        history = RewardHistory.from_reports(reports)
        samples = sample_round(run, context, plan, history)
        groups = score_round(run, context, plan, samples, history)
        metrics, num_examples = update_policy(run, context, plan, groups, history, reports)
        report = summarize_round(
            run, context, plan.round, plan.phase, groups, history, num_examples, metrics, base=reports[0].evaluations[0]
        )
        report = evaluate_if_due(run, context, report, reports)
        report = draw_previews(run, context, report)
        publishing.publish_round(run, context, report, reports)
        reports.append(report)


def sample_round(run: Run, context: Context, plan: RoundPlan, history: RewardHistory) -> list[Sample]:
    """Call `sample_candidates` with the run's store, unless the algorithm does not sample."""
    if not run.algorithm.samples:
        return []
    with run.get_learner(context).use_ema():
        return sample_candidates(
            run.policy,
            run.prompts,
            run.config,
            plan.phase.sampled_round,
            run.algorithm.noise_level,
            history=history,
            teacher=run.teacher,
            max_prompts=len(plan.prompts),
            context=context,
            rewards=run.rewards,
        )


def score_round(
    run: Run, context: Context, plan: RoundPlan, samples: Sequence[Sample], history: RewardHistory
) -> Sequence[Group]:
    """Call `score_groups` with the run's store, and add the data and log-ratios that the algorithm asks for."""
    if not samples:
        return []
    data = [example.sample for example in run.data] if run.algorithm.trains_on == "samples and data" else []
    groups = score_groups(
        samples, run.rewards, run.config, history=history, phase=plan.phase, data=data, context=context
    )
    if not run.algorithm.needs_log_ratio:
        return groups
    with context.stage(plan.phase.sampled_round, "log-ratio", sum(len(group.scored) for group in groups)):
        return run.get_learner(context).add_log_ratios(groups, plan.round, context.advance_or_stop)
