"""The loop: sample, score, select, train, evaluate, publish."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import numpy as np

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import OutageError, PeerError, ResumeError, SamplingError, StorageError
from raftdiff.core.reward import Features
from raftdiff.core.types import Evaluation, Example, Group, Phase, Prompt, RoundReport, Sample
from raftdiff.functional.diversity import compute_diversity, group_by_prompt
from raftdiff.functional.evaluation import summarize_evaluation
from raftdiff.functional.objectives import compute_base_moments, compute_combined_reward, compute_moments
from raftdiff.functional.selection import compute_mix_counts
from raftdiff.functional.validity import check_any_valid, check_finite
from raftdiff.functional.verdict import choose_export_round, compute_run_verdict
from raftdiff.reporting.result import Result
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.runtime.distributed import detect_lost_peers, parallel_map, shared_temporary_directory
from raftdiff.runtime.hub_kernels import block_hub_kernels
from raftdiff.runtime.interrupts import Interrupted, handle_stop_signals
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.files import RETRY_HINT
from raftdiff.storage.lock import RunLock
from raftdiff.storage.metrics import read_finished_reports, read_metrics
from raftdiff.storage.remote_copy import RemoteCopy
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import SampleStore

from . import sampling, scoring
from .held_out_pairs import add_pair_accuracy
from .log_ratios import compute_text_log_ratios
from .publish import finish_run, publish_base, publish_round, republish_round, summarize_round
from .resume import start_or_resume
from .run import Run, Session, load_export_adapter
from .training import count_steps_and_rows

EMPTY_ROUNDS = 2  # rounds in a row that select nothing, after which the run stops


@block_hub_kernels()
def run_rounds(run: Run, *, resume: bool = False) -> Result:
    """Align `run.policy`.

    Args:
        resume: continue the run in the run folder; otherwise the folder must be new.

    Raises:
        ResumeError: the folder already contains a run, or none that can be resumed with these settings.
        RunLockedError: another process is writing to the folder.
        SamplingError: the model generates NaN. If earlier rounds were evaluated, the best of them is exported first.
        Interrupted: SIGTERM or Ctrl-C; `resume` continues from there.
        OutageError: the object store of `remote_uri` stayed unreachable.
        PeerError: another process of the run has exited or cannot be reached.
    """
    try:
        lock = RunLock(run.config.folder) if run.accelerator.is_main_process else None
        with lock or nullcontext(), handle_stop_signals() as stop, detect_lost_peers(), run.offloading:
            return _rounds(Session(run, stop, lock), resume=resume)
    except Interrupted as stopped:
        started = (run.config.folder / "config.yaml").exists()
        advice = f"continue with {run.resume_hint}" if started else "nothing was written yet"
        raise Interrupted(stopped.signum, advice) from None
    except (OutageError, PeerError) as error:
        raise type(error)(f"{error}; {_resume_advice(run)}") from error
    except StorageError as error:
        if str(error).endswith(f"make room, then {RETRY_HINT}") and (run.config.folder / "config.yaml").exists():
            error.args = (str(error).replace(RETRY_HINT, f"continue with {run.resume_hint}"),)  # a new start is refused
        raise


def _resume_advice(run: Run) -> str:
    """Return how to continue a run that lost its object store or one of its processes."""
    config = run.config
    if not (config.folder / "config.yaml").exists():
        return "run the same command again"
    advice = f"continue with {run.resume_hint}"
    if run.accelerator.num_processes > 1:
        advice += " under the same launcher"
    if config.remote_uri and not run.has_user_objects:
        url = RemoteCopy(config.folder, config.remote_uri).remote_uri
        advice += f", or on new machines with `raftdiff resume {url}`"
    return advice


def _rounds(session: Session, *, resume: bool) -> Result:
    if not resume:
        session.check_copy()
    step = start_or_resume(session, resume=resume)
    session.copy(required=False)  # an address that cannot be written to is known before the first round
    try:
        reports = read_metrics(session.metrics) or [publish_base(session, evaluate_base(session))]
        try:
            if reason := take_rounds(session, reports, first_step=step):
                session.run.display.log(f"stopped after round {reports[-1].round}: {reason}")
            if not reports[-1].evaluations:  # the run ends earlier than was planned then
                reports[-1] = evaluate_again(session, reports)
        except SamplingError as error:
            if not any(report.evaluations for report in reports[1:]):
                raise
            # A resume would fail in the same way, so this is the only chance to export the earlier rounds.
            result = finish_run(session, reports)
            raise SamplingError(f"{error}. Round {result.exported.round} is exported to {result.lora_path}") from error
        result = finish_run(session, reports)
    except OutageError:
        raise
    except BaseException:
        with session.stop.deferred():
            session.copy(required=False)  # a run that was stopped in the middle of a round has no time for retries
        raise
    try:
        session.copy(required=True)  # no later copy makes up for this one
    except OutageError as error:
        raise OutageError(f"the LoRA is in {result.lora_path}, but its copy is incomplete: {error}") from error
    return result


def take_rounds(session: Session, reports: list[RoundReport], *, first_step: int = 0) -> str | None:
    """Take the rounds that follow `reports`, and append the report of each.

    Args:
        first_step: the optimizer step at which the first of these rounds continues.

    Returns:
        Why the run ended before its last round, or None.
    """
    run = session.run
    for number in range(reports[-1].round + 1, run.config.rounds + 1):
        if reason := _reason_to_stop(session, reports):
            return reason
        phase = run.algorithm.phase(number, reports)
        prompts = sampling.choose_prompts(session, phase.sampled_round)
        samples = sampling.sample_round(session, phase, prompts)
        groups, moments = scoring.score_round(session, phase, samples, reports)
        examples = select(session, number, phase, prompts, groups, reports)
        training = train(session, number, phase, examples, reports, first_step=first_step)
        evaluations = evaluate(session, number, reports)
        report = summarize_round(session, number, phase, groups, moments, examples, training, evaluations)
        publish_round(session, report, reports)
        reports.append(report)
        first_step = 0
    return None


def get_stop_reason(config: RunConfig, reports: Sequence[RoundReport], spent: int) -> str | None:
    """Why a run ends after `spent` denoiser passes, whatever its rewards are, or None."""
    latest = reports[1:][-EMPTY_ROUNDS:]
    if len(latest) == EMPTY_ROUNDS and not any(report.selected for report in latest):
        return f"{EMPTY_ROUNDS} rounds in a row selected nothing to train on"
    if spent >= (config.budget or math.inf):
        return f"the budget of {config.budget} passes is used up ({spent} passes)"
    return None


def _reason_to_stop(session: Session, reports: Sequence[RoundReport]) -> str | None:
    """Why the run ends before its last round, or None."""
    if reason := get_stop_reason(session.config, reports, count_training_passes(reports)):
        return reason
    settings, verdict = session.config.evaluation, session.verdict(reports)
    plateau = settings.plateau_rounds is not None and verdict.kind == "plateau"
    alarm = settings.on_reward_hacking in ("stop", "rollback") and verdict.alarm
    return verdict.message if plateau or alarm else None


# -- the stages of a round --------------------------------------------------------------------------------------------


def select(
    session: Session,
    number: int,
    phase: Phase,
    prompts: Sequence[Prompt],
    groups: Sequence[Group],
    reports: Sequence[RoundReport],
) -> Sequence[Example]:
    """Choose the examples to train on, and record which of the round's samples are among them."""
    run, config = session.run, session.config
    if run.algorithm.trains_on == "rollouts":
        return [Example(sample=planned) for planned in sampling.make_round_jobs(session, prompts, number)]
    if run.algorithm.trains_on == "data":
        return run.data
    with session.cost_tracker.stage("select"):
        examples = run.algorithm.select(groups, round=number, seed=config.seed, phase=phase)
        if session.is_main:
            session.store.write_selection(number, examples, sampled_round=phase.sampled_round)
        # Earlier rounds and the user's own data are mixed in, each in its configured share.
        earlier = _Earlier(session.store, [report.round for report in reports[1:]] if config.algorithm.replay else [])
        data = () if run.algorithm.trains_on == "samples and data" else run.data
        shares = config.algorithm.replay, config.data.mix_ratio if config.data else 0.0
        counts = compute_mix_counts(len(examples), [(len(earlier), shares[0]), (len(data), shares[1])])
        for i, (pool, wanted) in enumerate(zip((earlier, data), counts, strict=True)):
            if wanted:
                rng = np.random.default_rng([config.seed, number, i])
                indices = rng.choice(len(pool), size=wanted, replace=wanted > len(pool))
                examples = [*examples, *(pool[j] for j in indices)]
        return examples


class _Earlier(Sequence[Example]):
    """The examples that earlier rounds selected. Only those that are asked for are read."""

    def __init__(self, store: SampleStore, rounds: Sequence[int]):
        self._store, self._rounds = store, rounds
        self._ends = np.cumsum([0, *(store.selection_size(round) for round in rounds)])

    def __len__(self) -> int:
        return int(self._ends[-1])

    def __getitem__(self, index: int) -> Example:  # type: ignore[override]
        i = int(np.searchsorted(self._ends, index, side="right")) - 1
        [example] = self._store.read_selection(self._rounds[i], [index - int(self._ends[i])])
        return example


def train(
    session: Session,
    number: int,
    phase: Phase,
    examples: Sequence[Example],
    reports: Sequence[RoundReport],
    *,
    first_step: int,
) -> dict[str, float]:
    """Train on the examples from optimizer step `first_step` on. Returns the mean metrics of the round."""
    run, trainer, every = session.run, session.trainer, session.config.training.save_every_steps

    def after_step(step: int, metrics: Mapping[str, float]) -> None:
        run.display.advance(1, metrics)
        # All processes must agree to stop: one that continued alone would wait for the others forever.
        stopping = bool(trainer.total(float(bool(session.stop))))
        if stopping or (every and step % every == 0):
            session.save(number - 1, step, reports)
        if stopping:
            session.wait()
            session.stop.signum = session.stop.signum or 15
            session.stop.check()

    reward = None
    if run.algorithm.trains_on == "rollouts":
        references = compute_base_moments(reports[0].evaluations[0], session.weights)
        reward = partial(scoring.compute_differentiable_reward, run.rewards, session.config.combine, references)
    steps, _ = count_steps_and_rows(session.config.training, len(examples))
    with session.stage(number, "train", steps - first_step), session.stop.deferred():
        return trainer.train(
            examples,
            round=number,
            learning_rate=phase.learning_rate,
            first_step=first_step,
            after_step=after_step,
            reward=reward,
        )


def evaluate(session: Session, number: int, earlier: Sequence[RoundReport]) -> tuple[Evaluation, ...]:
    """Evaluate the policy after a round if an evaluation is due or the round is the last one."""
    config = session.config
    spent = count_training_passes(earlier) + int(session.trainer.total(session.cost_tracker.passes))
    last = number == config.rounds or spent >= (config.budget or math.inf)
    if number % config.evaluation.every and not last:
        return ()
    with session.trainer.use_ema():
        return evaluations(session, number, earlier[0].evaluations)


# -- evaluation -------------------------------------------------------------------------------------------------------


def evaluate_base(session: Session) -> tuple[Evaluation, ...]:
    """Evaluate the base model at each guidance scale."""
    with session.run.policy.reference():
        return evaluations(session, 0)


def evaluate_again(session: Session, reports: Sequence[RoundReport]) -> RoundReport:
    """Evaluate the last round, which was published without, and publish it again."""
    last = reports[-1]
    session.load(session.load_checkpoint(last.round))  # the policy may be some steps into the next round
    with session.trainer.use_ema():
        evaluated = evaluations(session, last.round, reports[0].evaluations)
    report = replace(last, evaluations=evaluated, costs=(*last.costs, *session.costs()))
    republish_round(session, report, reports[:-1])
    return report


def evaluate_run(run: Run) -> tuple[tuple[Evaluation, ...], tuple[Evaluation, ...]]:
    """Evaluate the base model and the exported adapter of a finished run on `run.held_out`.

    Generates all samples again, so prompts, seeds and guidance scales may differ from those of the run. Does not write
    to the run folder.
    """
    reports = read_finished_reports(run.config.folder)
    if len(reports) < 2:
        raise ResumeError(f"{run.config.folder} has no finished round to evaluate")
    best = choose_export_round(reports, compute_run_verdict(run.config.evaluation, reports)).round
    run.policy.load_adapter(load_export_adapter(CheckpointManager(run.config.folder / "checkpoints").load(best)))
    return evaluate_policy(run, best)


@detect_lost_peers()
def evaluate_policy(run: Run, number: int = 1) -> tuple[tuple[Evaluation, ...], tuple[Evaluation, ...]]:
    """Evaluate the reference and the policy as it is on `run.held_out`, without a run folder.

    With `adapter.init_from` and `adapter.reference: base`, this judges a LoRA of any trainer as a run judges its own.

    Args:
        number: the round that the display names.
    """
    # The processes exchange samples and scores through files.
    directory = shared_temporary_directory(run.accelerator, run.config.folder.parent)
    with directory as scratch, handle_stop_signals() as stop, run.offloading:
        session = Session(replace(run, config=run.config.model_copy(update={"output": scratch})), stop)
        base = evaluate_base(session)
        return base, evaluations(session, number, base)


def evaluations(session: Session, number: int, base: Sequence[Evaluation] = ()) -> tuple[Evaluation, ...]:
    """Evaluate the policy at each guidance scale.

    Unless `combine` is `sum`, each reward is standardized by the base model's mean and std, so that all rounds share a
    scale. The mean combined reward of the base model is then 0 under a weighted sum.

    Args:
        number: the number of the round; 0 for the base model.
        base: the evaluations of the base model, to compute gains over.
    """
    run, config, weights = session.run, session.config, session.weights
    jobs = sampling.make_held_out_jobs(config, run.held_out)
    rewards = [*run.rewards, *run.held_out_rewards]
    features = run.features or next((w.reward.features for w in rewards if w.reward.features), None)
    judges = [w.reward.name for w in rewards if not (weights.get(w.reward.name) or w.reward.is_statistic)]
    run.display.stage(number, "evaluate", len(jobs) * len(session.guidance_scales) * (1 + len(rewards)))
    measured = []
    for i, scale in enumerate(session.guidance_scales):
        with session.cost_tracker.stage("evaluate"):
            store, before = session.evaluation_store(scale), base[i] if base else None
            samples = sampling.run_jobs(session, run.policy, jobs, store, number, rewards=rewards, guidance_scale=scale)
            check_finite(samples, config, trained_rounds=number)
            if not base:
                check_any_valid(samples)
            values = scoring.compute_reward_values(session, samples, rewards, store, number)
            references = (
                compute_base_moments(before, weights) if before else {n: compute_moments(values[n]) for n in weights}
            )
            reward = (
                {"reward": compute_combined_reward(values, weights, config.combine, references)}
                if any(weights.values())
                else {}
            )
            evaluation = summarize_evaluation(
                samples,
                reward | values,
                guidance_scale=scale,
                diversity=_diversity(run, samples, features),
                kl=compute_text_log_ratios(session, samples, is_base=not base),
                judges=judges,
                base=before,
            )
            measured.append(evaluation)
            if base:
                _restore_base_samples(session, jobs, store, scale)
    if run.held_out_data:  # they do not depend on the guidance scale
        measured[0] = add_pair_accuracy(session, number, measured[0])
    return tuple(measured)


def _restore_base_samples(session: Session, jobs: Sequence[Sample], store: SampleStore, scale: float) -> None:
    """Generate the base model's held-out samples again if some are damaged or missing. Reports compare with them."""
    if sampling.count_stored(session, jobs, store, 0) < len(jobs):
        with session.run.policy.reference():
            sampling.run_jobs(session, session.run.policy, jobs, store, 0, guidance_scale=scale)


def _diversity(run: Run, samples: Sequence[Sample], features: Features | None) -> dict[str, float]:
    """The diversity of the samples of each prompt, by its id."""
    groups = group_by_prompt(samples)
    return parallel_map(
        run.accelerator, list(groups), lambda prompt: compute_diversity(read_tensors(groups[prompt]), features)
    )
