"""Evaluate the base model and the policy on the held-out prompts, with the same seeds."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace

import numpy as np

from raftdiff.config.loading import load_saved_config
from raftdiff.core.errors import ResumeError
from raftdiff.core.layout import RunPaths
from raftdiff.core.reward import Features, WeightedReward
from raftdiff.core.types import Evaluation, RoundReport, Sample
from raftdiff.functional.intervals import paired_interval
from raftdiff.loop import early_stopping, sampling, scoring
from raftdiff.loop.folder.checkpointing import load_export_adapter, restore_trainer
from raftdiff.loop.folder.publishing import display_round, republish_round, save_round_lora
from raftdiff.loop.log_ratios import compute_text_log_ratios
from raftdiff.loop.run import LoggingDisplay, Run, Session
from raftdiff.reward_models.scoring import BatchedFeatures, mask_inapplicable
from raftdiff.runtime.batches import explain_out_of_memory
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.runtime.distributed import detect_lost_peers, shared_temporary_directory
from raftdiff.runtime.interrupts import handle_stop_signals
from raftdiff.runtime.torch_state import default_torch_state
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.metrics import read_finished_reports
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.diversity import Signature, signature_distance
from raftdiff.verdict.evaluation import CHANGE_WITHOUT_TRIGGER, compute_statistics, summarize_evaluation
from raftdiff.verdict.validity import check_any_valid, check_finite
from raftdiff.verdict.verdict import compute_run_verdict

from .base_cache import cache_base_images
from .distances import DistanceCollector, read_signatures
from .held_out_pairs import add_pair_accuracy
from .references import record_nearest_examples, restore_baseline, set_baselines


def evaluate_if_due(session: Session, report: RoundReport, earlier: Sequence[RoundReport]) -> RoundReport:
    """Add an evaluation to the report of the round just trained, if one is due or the round's scores suggest harm."""
    config = session.config
    reports = [*earlier, report]
    is_last = report.round == config.rounds or count_training_passes(reports) >= (config.budget or math.inf)
    is_due = report.round % config.evaluation.every == 0
    if is_due or is_last or early_stopping.have_scores_fallen(session, reports):
        return _add_evaluations(session, report, earlier[0])
    return report


def _add_evaluations(session: Session, report: RoundReport, base: RoundReport) -> RoundReport:
    with session.trainer.use_ema():
        evaluations = evaluate_round(session, report.round, base.evaluations)
    return replace(report, evaluations=evaluations, costs=(*report.costs, *session.collect_costs()))


def evaluate_base(session: Session) -> tuple[Evaluation, ...]:
    """Evaluate the base model.

    Args:
        session: the run in progress.

    Returns:
        An evaluation for each guidance scale.
    """
    set_baselines(session)
    with session.run.policy.reference():
        return evaluate_round(session, 0)


def evaluate_run(run: Run, round: int | None = None) -> tuple[tuple[Evaluation, ...], tuple[Evaluation, ...]]:
    """Evaluate the base model and a checkpoint of a run on `run.held_out`.

    Prompts, seeds and guidance scales may differ from those of the run. Nothing is written to the run folder.

    Args:
        run: the run. The checkpoint's adapter is loaded into its policy.
        round: the round of the checkpoint. Defaults to the one that the run exports.

    Returns:
        The evaluations of the base model and those of the adapter, one for each guidance scale.

    Raises:
        ResumeError: the run has no finished round, or the checkpoint is missing or corrupt.
    """
    folder = run.config.folder
    reports = read_finished_reports(folder)
    if len(reports) < 2:
        raise ResumeError(f"{folder} has no finished round to evaluate")
    round = round or compute_run_verdict(load_saved_config(RunPaths(folder).config), reports).round
    checkpoint = CheckpointManager(RunPaths(folder).checkpoints).load(round)
    run.policy.load_adapter(load_export_adapter(checkpoint))
    for reward in run.reference_rewards:
        restore_baseline(reward, folder)
    return evaluate_policy(run, round)


def evaluate_policy(run: Run, round: int = 1) -> tuple[tuple[Evaluation, ...], tuple[Evaluation, ...]]:
    """Evaluate the reference and the current policy on `run.held_out`, without a run folder.

    With `adapter.init_from` and `adapter.reference: base`, this evaluates a LoRA from any trainer in the same way as
    a run evaluates its result.

    Args:
        run: the run.
        round: the round number to display.

    Returns:
        The evaluations of the reference and those of the policy, one for each guidance scale.
    """
    with open_scratch_session(run) as session:
        base = evaluate_base(session)
        return base, evaluate_round(session, round, base)


@contextmanager
def open_scratch_session(run: Run) -> Iterator[Session]:
    """Context manager that evaluates a run in a temporary folder, through which its processes exchange samples."""
    with (
        explain_out_of_memory(),
        detect_lost_peers(),
        default_torch_state(),
        shared_temporary_directory(run.accelerator, run.config.folder.parent) as scratch,
        handle_stop_signals() as stop,
        run.offloading,
    ):
        yield Session(replace(run, config=run.config.model_copy(update={"output": scratch})), stop)


def evaluate_last_round(session: Session, reports: Sequence[RoundReport]) -> RoundReport:
    """Evaluate the last round, which was published without an evaluation, and publish it again."""
    last = reports[-1]
    restore_trainer(session, session.checkpoints.load(last.round))  # the policy may be some steps into the next round
    report = _add_evaluations(session, last, reports[0])
    save_round_lora(session, last.round)
    republish_round(session, report, reports[:-1])
    display_round(session.run, report, reports[:-1])
    return report


def evaluate_round(session: Session, round: int, base: Sequence[Evaluation] = ()) -> tuple[Evaluation, ...]:
    """Evaluate the policy at each guidance scale, with `add_side_metrics`, and search for near copies."""
    evaluations = evaluate_all_scales(session, round, base)
    record_nearest_examples(session, round)
    return add_side_metrics(session, round, evaluations)


def add_side_metrics(session: Session, round: int, evaluations: Sequence[Evaluation]) -> tuple[Evaluation, ...]:
    """Add what the held-out samples do not measure to the first evaluation: pairs, and prompts without triggers."""
    first, *others = evaluations
    if session.run.held_out_data and session.run.algorithm.pairs:
        first = add_pair_accuracy(session, round, first)
    return _add_change_without_trigger(session, round, first), *others


def _add_change_without_trigger(session: Session, round: int, evaluation: Evaluation) -> Evaluation:
    """Add the distance from the base model's images for held-out prompts without their triggers."""
    run = session.run
    jobs = sampling.make_jobs_without_trigger(run.config, run.held_out)
    if not jobs:
        return evaluation
    store = SampleStore(session.paths.without_trigger)
    scale = evaluation.guidance_scale
    with session.stage(round, "evaluate", len(jobs)):
        samples = sampling.run_jobs(run, jobs, store, round, stop=session.stop, guidance_scale=scale)
        base_signatures = _load_base_signatures(session, jobs, store, scale)
        signatures = read_signatures(samples, run.accelerator) if round else base_signatures
    distance_N = np.array(list(map(signature_distance, signatures, base_signatures)))
    change = {CHANGE_WITHOUT_TRIGGER: paired_interval(distance_N, clusters=[job.prompt.id for job in jobs])}
    gains = {**evaluation.gains, **change} if round else evaluation.gains
    return replace(evaluation, metrics={**evaluation.metrics, **change}, gains=gains)


def evaluate_all_scales(session: Session, round: int, base: Sequence[Evaluation] = ()) -> tuple[Evaluation, ...]:
    """Evaluate the policy at each guidance scale, with its gains over `base`, which is empty for the base model."""
    run = session.run
    stop = session.stop
    weights = session.reward_weights
    jobs = sampling.make_held_out_jobs(run.config, run.held_out)
    rewards = [*run.rewards, *run.held_out_rewards]
    features = _find_features(rewards)
    if features is not None:
        features = BatchedFeatures(features, run.config.sampling.batch_size)
    judges = _find_judges(rewards, weights)
    steps_per_scale = len(jobs) * (1 + len(rewards))  # each sample is generated, then scored by each reward
    run.display.stage(round, "evaluate", steps_per_scale * len(session.guidance_scales))

    is_base = not base
    evaluations = []
    for index, scale in enumerate(session.guidance_scales):
        with session.cost_tracker.stage("evaluate"):
            store = session.open_evaluation_store(scale)
            base_evaluation = None if is_base else base[index]
            with cache_base_images(session, jobs, scale) if is_base else nullcontext():
                samples = sampling.run_jobs(run, jobs, store, round, stop=stop, rewards=rewards, guidance_scale=scale)
                check_finite(samples, run.config, trained_rounds=round)
            if is_base:
                check_any_valid(samples)
            collector = DistanceCollector(samples, features)
            values = scoring.compute_reward_values(
                run, samples, rewards, store, round, stop=stop, on_read=collector.add
            )
            signatures, diversity = collector.gather()
            if is_base:
                session.base_signatures[store.paths.folder] = signatures
            base_signatures = [] if is_base else _load_base_signatures(session, jobs, store, scale)
            evaluation = summarize_evaluation(
                samples,
                values,
                weights=weights,
                combine=run.config.combine,
                statistics=compute_statistics(samples, signatures, base_signatures),
                guidance_scale=scale,
                diversity=diversity,
                kl=compute_text_log_ratios(run, samples, is_base=is_base, stop=stop),
                judges=judges,
                is_offline=run.algorithm.trains_on == "data",
                base=base_evaluation,
                inapplicable=mask_inapplicable(samples, rewards),
            )
            evaluations.append(evaluation)
    return tuple(evaluations)


def _find_features(rewards: Sequence[WeightedReward]) -> Features | None:
    """Return the features of the first reward that has any."""
    for weighted in rewards:
        if weighted.reward.features:
            return weighted.reward.features
    return None


def _find_judges(rewards: Sequence[WeightedReward], weights: Mapping[str, float]) -> list[str]:
    """Return the names of the rewards that are neither trained on nor plain statistics."""
    names = []
    for weighted in rewards:
        reward = weighted.reward
        if not weights.get(reward.name) and not reward.is_statistic:
            names.append(reward.name)
    return names


def _load_base_signatures(
    session: Session, jobs: Sequence[Sample], store: SampleStore, guidance_scale: float
) -> list[Signature]:
    """Return the signatures of the base model's samples. Samples that are corrupt or missing are generated again."""
    run = session.run
    is_complete = sampling.count_stored(jobs, store, 0, run.accelerator) == len(jobs)
    quiet_run = replace(run, display=LoggingDisplay())  # the progress bar does not count these
    with nullcontext() if is_complete else run.policy.reference():
        samples = sampling.run_jobs(quiet_run, jobs, store, 0, stop=session.stop, guidance_scale=guidance_scale)
    if not is_complete or store.paths.folder not in session.base_signatures:
        session.base_signatures[store.paths.folder] = read_signatures(samples, run.accelerator)
    return session.base_signatures[store.paths.folder]
