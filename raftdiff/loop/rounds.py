"""The loop: sample, score, select, train, evaluate, publish."""

from __future__ import annotations

from contextlib import nullcontext

from raftdiff.core.errors import OutageError, PeerError, SamplingError, StorageError
from raftdiff.core.types import RoundReport
from raftdiff.reporting.result import Result
from raftdiff.runtime.distributed import detect_lost_peers
from raftdiff.runtime.hub_kernels import block_hub_kernels
from raftdiff.runtime.interrupts import Interrupted, handle_stop_signals
from raftdiff.runtime.torch_state import default_torch_state
from raftdiff.storage.lock import RunLock
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.remote_copy import RemoteCopy

from . import calibration, early_stopping, evaluation, sampling, scoring, selection, training
from .prompt_encoding import encode_prompts_ahead
from .publishing import finish_run, publish_base, publish_round, summarize_round
from .resume import start_or_resume
from .run import Run, Session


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
        Interrupted: SIGTERM or Ctrl-C; `resume` continues from there.
        StorageError: a file cannot be written.
        OutageError: the object store of `remote_uri` stayed unreachable.
        PeerError: another process of the run has exited or cannot be reached.
    """
    try:
        lock = RunLock(run.config.folder) if run.accelerator.is_main_process else None
        with lock or nullcontext(), handle_stop_signals() as stop, detect_lost_peers(), run.offloading:
            return _run_session(Session(run, stop, lock), resume=resume)
    except Interrupted as interrupt:
        advice = f"continue with {run.resume_hint}" if run.config.paths.has_run else "nothing was written yet"
        raise Interrupted(interrupt.signum, advice) from None
    except (OutageError, PeerError) as error:
        raise type(error)(f"{error}; {_format_resume_advice(run)}") from error
    except StorageError as error:
        if error.retry_hint and run.config.paths.has_run:  # the same command would now fail, as the folder has a run
            error.retry_hint = f"continue with {run.resume_hint}"
        raise


def _format_resume_advice(run: Run) -> str:
    """Return how to resume a run that lost its object store or one of its processes."""
    config = run.config
    if not config.paths.has_run:
        return "run the same command again"
    advice = f"continue with {run.resume_hint}"
    if run.accelerator.num_processes > 1:
        advice += " under the same launcher"
    if config.remote_uri and not run.has_user_objects:
        url = RemoteCopy(config.folder, config.remote_uri).remote_uri
        advice += f", or on new machines with `raftdiff resume {url}`"
    return advice


def _run_session(session: Session, *, resume: bool) -> Result:
    """Start or resume the run and finish it, updating the remote copy before and after."""
    if not resume:
        session.check_remote_copy_unused()
    first_step = start_or_resume(session, resume=resume)
    session.update_remote_copy(required=False)  # warns of a URI that is not writable before the first round
    try:
        with session.run.tracker:
            result = _train_and_export(session, first_step)
    except OutageError:
        raise
    except BaseException:
        with session.stop.deferred():
            session.update_remote_copy(required=False)  # an interrupted run has no time for retries
        raise
    try:
        session.update_remote_copy(required=True)  # no later update makes up for this one
    except OutageError as error:
        raise OutageError(f"the LoRA is in {result.lora_path}, but its copy is incomplete: {error}") from error
    return result


def _train_and_export(session: Session, first_step: int) -> Result:
    reports = read_metrics(session.paths.metrics)
    encode_prompts_ahead(session, first_round=max(1, len(reports)))
    if not reports:
        reports = [publish_base(session, evaluation.evaluate_base(session))]
    try:
        stop_reason = take_rounds(session, reports, first_step=first_step)
        if stop_reason:
            session.run.display.log(f"stopped after round {reports[-1].round}: {stop_reason}")
        if not reports[-1].evaluations:  # the round was not known to be the last one when it was published
            reports[-1] = evaluation.evaluate_last_round(session, reports)
        if session.config.evaluation.full_size and not reports[-1].full_size:
            reports[-1] = evaluation.evaluate_full_size(session, reports)
    except SamplingError as error:
        if not any(report.evaluations for report in reports[1:]):
            raise
        # A resume would fail in the same way, so this is the only chance to export the earlier rounds.
        result = finish_run(session, reports)
        raise SamplingError(f"{error}. Round {result.exported.round} is exported to {result.lora_path}") from error
    return finish_run(session, reports)


def take_rounds(session: Session, reports: list[RoundReport], *, first_step: int = 0) -> str | None:
    """Run the remaining rounds.

    Args:
        session: the run in progress.
        reports: the reports of the base model and of the finished rounds. The report of each new round is appended.
        first_step: the optimizer step at which the first of the remaining rounds resumes.

    Returns:
        Why the run stopped before its last round, or None if it did not.
    """
    run = session.run
    for round in range(reports[-1].round + 1, run.config.rounds + 1):
        if reason := early_stopping.get_early_stop_reason(run, reports):
            return reason
        phase = early_stopping.recover(session, run.algorithm.phase(round, reports), reports, first_step=first_step)
        prompts = sampling.choose_prompts(session, phase.sampled_round)
        with session.trainer.use_ema():  # a run that averages its weights also samples with the average
            pruning, schedules = calibration.choose_pruning(session, phase, prompts)
            samples = sampling.sample_round(session, phase, prompts, pruning)
        groups, moments = scoring.score_round(session, phase, samples, reports)
        examples = selection.select(session, round, phase, prompts, groups, reports)
        metrics = training.train(session, round, phase, examples, reports, first_step=first_step)
        with session.trainer.use_ema():
            evaluations = evaluation.evaluate(session, round, reports)
        report = summarize_round(session, round, phase, groups, moments, examples, metrics, evaluations, schedules)
        publish_round(session, report, reports)
        reports.append(report)
        first_step = 0
    return None
