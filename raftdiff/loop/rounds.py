"""The loop: sample, score, select, train, evaluate, publish."""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import numpy as np

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import OutageError, PeerError, SamplingError, StorageError
from raftdiff.core.policy import ImagePolicy
from raftdiff.core.types import Example, Group, Phase, Prompt, RoundReport
from raftdiff.functional.objectives import compute_base_moments
from raftdiff.functional.selection import compute_mix_counts
from raftdiff.reporting.result import Result
from raftdiff.runtime.distributed import detect_lost_peers
from raftdiff.runtime.hub_kernels import block_hub_kernels
from raftdiff.runtime.interrupts import Interrupted, handle_stop_signals
from raftdiff.runtime.torch_state import default_torch_state
from raftdiff.storage.lock import RunLock
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.remote_copy import RemoteCopy
from raftdiff.storage.samples import SampleStore

from . import calibration, early_stopping, evaluation, sampling, scoring
from .budget import NUM_PROBE_SAMPLES, count_steps_and_rows
from .drift import DriftProbe
from .prompt_encoding import encode_prompts_ahead
from .publish import finish_run, publish_base, publish_round, summarize_round
from .resume import start_or_resume
from .run import LoggingDisplay, Run, Session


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
        pruning, schedules = calibration.choose_pruning(session, phase, prompts)
        samples = sampling.sample_round(session, phase, prompts, pruning)
        groups, moments = scoring.score_round(session, phase, samples, reports)
        examples = select(session, round, phase, prompts, groups, reports)
        training = train(session, round, phase, examples, reports, first_step=first_step)
        evaluations = evaluation.evaluate(session, round, reports)
        report = summarize_round(session, round, phase, groups, moments, examples, training, evaluations, schedules)
        publish_round(session, report, reports)
        reports.append(report)
        first_step = 0
    return None


# -- the stages of a round --------------------------------------------------------------------------------------------


def select(
    session: Session,
    round: int,
    phase: Phase,
    prompts: Sequence[Prompt],
    groups: Sequence[Group],
    reports: Sequence[RoundReport],
) -> Sequence[Example]:
    """Choose the examples to train on, and record which of the round's samples are among them.

    Args:
        session: the run in progress.
        round: the round number.
        phase: the round's position in the schedule of the algorithm.
        prompts: the prompts of the round.
        groups: the scored samples by prompt.
        reports: the reports of the base model and of the earlier rounds.

    Returns:
        The algorithm's selection, followed by replayed and user-supplied examples. If the algorithm trains on rollouts,
        the examples have only prompts and seeds; if it trains on data, they are `run.data`.
    """
    run = session.run
    if run.algorithm.trains_on == "rollouts":
        return [Example(sample=job) for job in sampling.make_round_jobs(run.config, prompts, round)]
    if run.algorithm.trains_on == "data":
        return run.data
    with session.cost_tracker.stage("select"):
        examples = run.algorithm.select(groups, round=round, seed=run.config.seed, phase=phase)
        if session.is_main:
            session.store.write_selection(round, examples, sampled_round=phase.sampled_round)
        replayed_rounds = [report.round for report in reports[1:]] if run.config.algorithm.replay else []
        replay_buffer = _ReplayBuffer(session.store, replayed_rounds)
        data = () if run.algorithm.trains_on == "samples and data" else run.data  # then it is in `groups` already
        return _mix_examples(examples, replay_buffer, data, run.config, round)


def _mix_examples(
    examples: Sequence[Example],
    replay_buffer: Sequence[Example],
    data: Sequence[Example],
    config: RunConfig,
    round: int,
) -> Sequence[Example]:
    """Append random examples of earlier rounds and of the user's data, each in its configured fraction."""
    data_fraction = config.data.mix_ratio if config.data else 0.0
    pools = [(replay_buffer, config.algorithm.replay), (data, data_fraction)]
    counts = compute_mix_counts(len(examples), [(len(pool), fraction) for pool, fraction in pools])
    for pool_index, (pool, _) in enumerate(pools):
        count = counts[pool_index]
        if count:
            rng = np.random.default_rng([config.seed, round, pool_index])
            indices = rng.choice(len(pool), size=count, replace=count > len(pool))
            drawn = [pool[index] for index in indices]
            examples = [*examples, *drawn]
    return examples


class _ReplayBuffer(Sequence[Example]):
    """The examples that earlier rounds selected, read from the store on access."""

    def __init__(self, store: SampleStore, rounds: Sequence[int]):
        self._store = store
        self._rounds = rounds
        sizes = [store.selection_size(round) for round in rounds]
        self._offsets = np.cumsum([0, *sizes])

    def __len__(self) -> int:
        return int(self._offsets[-1])

    def __getitem__(self, index: int) -> Example:  # type: ignore[override]
        round_index = int(np.searchsorted(self._offsets, index, side="right")) - 1
        index_in_round = index - int(self._offsets[round_index])
        [example] = self._store.read_selection(self._rounds[round_index], [index_in_round])
        return example


def train(
    session: Session,
    round: int,
    phase: Phase,
    examples: Sequence[Example],
    reports: Sequence[RoundReport],
    *,
    first_step: int,
) -> dict[str, float]:
    """Take the optimizer steps of a round, with a checkpoint every `training.save_every_steps`.

    Args:
        session: the run in progress.
        round: the round number.
        phase: the round's position in the schedule of the algorithm.
        examples: the examples to train on.
        reports: the reports of the base model and of the earlier rounds.
        first_step: the optimizer step to resume from.

    Returns:
        The mean metrics of the round. See `Trainer.train`.

    Raises:
        Interrupted: a process was asked to stop. A checkpoint is saved first.
    """
    run = session.run
    trainer = session.trainer
    save_every = run.config.training.save_every_steps

    def after_step(step: int, metrics: Mapping[str, float]) -> None:
        run.display.advance(1, metrics)
        # All processes must agree to stop: one that continued alone would wait for the others forever.
        should_stop = trainer.all_reduce_sum(1.0 if session.stop else 0.0) > 0
        if should_stop or (save_every and step % save_every == 0):
            session.save_checkpoint(round - 1, step, reports)
        if should_stop:
            session.wait_for_everyone()
            if not session.stop:  # only another process received the signal
                session.stop.signum = signal.SIGTERM.value
            session.stop.check()

    reward = None
    if run.algorithm.trains_on == "rollouts":
        base_moments = compute_base_moments(reports[0].evaluations[0], session.reward_weights)
        reward = partial(scoring.compute_differentiable_reward, run.rewards, run.config.combine, base_moments)
        reward = partial(reward, cap=run.algorithm.reward_cap)
    num_steps, _ = count_steps_and_rows(run.config.training, len(examples))
    with session.stage(round, "train", num_steps - first_step), session.stop.deferred():
        return trainer.train(
            examples,
            round=round,
            learning_rate=phase.learning_rate,
            first_step=first_step,
            after_step=after_step,
            reward=reward,
            make_probe=partial(_make_drift_probe, session),
        )


def _make_drift_probe(session: Session, policy: ImagePolicy) -> DriftProbe:
    """Build the probe of a round from held-out samples of the base model, which every run has."""
    run = replace(session.run, display=LoggingDisplay())
    jobs = sampling.make_held_out_jobs(run.config, run.held_out)
    store = session.open_evaluation_store()
    scale = session.guidance_scales[0]
    with policy.reference():  # in case some are no longer stored
        samples = sampling.run_jobs(run, policy, jobs, store, 0, stop=session.stop, guidance_scale=scale)
    valid = [sample for sample in samples if sample.invalid_reason is None]
    chosen = [valid[row * len(valid) // NUM_PROBE_SAMPLES] for row in range(NUM_PROBE_SAMPLES)]
    return DriftProbe(policy, chosen, run.config.sampling.batch_size)
