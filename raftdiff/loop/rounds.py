"""The loop: sample, score, select, train, evaluate, publish."""

from __future__ import annotations

from raftdiff.core.types import RoundReport
from raftdiff.reporting.result import Result
from raftdiff.runtime.batches import explain_out_of_memory
from raftdiff.runtime.hub_kernels import block_hub_kernels
from raftdiff.runtime.torch_state import default_torch_state
from raftdiff.storage.metrics import read_metrics

from . import early_stopping, sampling, scoring, selection, time_limit, train_stage
from .evaluation.final_evaluation import complete_last_report
from .evaluation.interim import evaluate_base, evaluate_if_due
from .folder import publishing
from .folder.new_run_advice import check_run_format, explain_new_run
from .folder.resume import back_up_run, explain_how_to_resume, start_or_resume
from .prompt_encoding import encode_prompts_ahead
from .run import Run, RunContext, open_run
from .time_left import show_time_left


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
    check_run_format(run.config.folder, has_user_objects=run.has_user_objects)  # before the lock is written
    with explain_how_to_resume(run), open_run(run) as context:
        with explain_new_run(run):
            first_step = start_or_resume(context, resume=resume)
        with back_up_run(context), run.tracker:
            reports = read_metrics(context.paths.metrics)
            show_time_left(run, reports)
            encode_prompts_ahead(context, first_round=max(1, len(reports)))
            if not reports:
                reports.append(publishing.publish_base(context, evaluate_base(context)))
            with publishing.export_if_sampling_fails(context, reports):
                take_rounds(context, reports, first_step=first_step)
                with publishing.export_if_evaluation_fails(context, reports):
                    complete_last_report(context, reports)
            return publishing.finish_run(context, reports)


def take_rounds(context: RunContext, reports: list[RoundReport], *, first_step: int = 0) -> None:
    """Run the remaining rounds, or until there is a reason to stop.

    The report of each new round is appended to `reports`. The first of them resumes at optimizer step `first_step`.
    """
    run = context.run
    base = reports[0].evaluations[0]
    first_round = reports[-1].round + 1
    for round in range(first_round, run.config.rounds + 1):
        decision = early_stopping.decide(run.config, reports)
        if round > first_round:  # each command makes progress
            decision = time_limit.stop_if_late(run, reports, decision)
        if decision.action == "stop":
            run.display.log(f"stopped after round {round - 1}: {decision.reason}")
            return
        phase = early_stopping.compute_next_phase(run, reports, decision)
        if decision.action == "go back" and first_step == 0:  # a round that resumes has gone back already
            early_stopping.go_back(context, decision, phase)
        prompts = sampling.choose_prompts(context, phase.sampled_round, [report.tied_prompts for report in reports[1:]])
        if round == first_round:
            prompts = time_limit.limit_prompts(context, phase, prompts, reports)
        with context.learner.use_ema():  # a run that averages its weights also samples with the average
            samples = sampling.sample_round(context, phase, prompts)
        groups, moments = scoring.score_round(context, phase, samples, reports[-1].moments)
        examples = selection.select(context, round, phase, prompts, groups)
        metrics = train_stage.train_round(context, round, phase, groups, examples, reports, first_step=first_step)
        report = publishing.summarize_round(context, round, phase, groups, moments, examples, metrics, base)
        report = evaluate_if_due(context, report, reports)
        publishing.publish_round(context, report, reports)
        reports.append(report)
        if context.resume_step is not None:
            run.display.log(f"the time limit has cut round {round} short; complete it with {run.resume_hint}")
            return
        first_step = 0
