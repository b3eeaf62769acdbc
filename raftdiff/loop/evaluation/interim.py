"""The evaluations of a run between its rounds, and of its base model. All processes must call these functions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Evaluation, PairedEvaluation
from raftdiff.functional.intervals import paired_interval
from raftdiff.functional.seeds import take_evenly
from raftdiff.loop.run import Run
from raftdiff.stages.context import Context
from raftdiff.stages.distances import read_signatures
from raftdiff.stages.evaluate import evaluate, load_base_signatures
from raftdiff.stages.generation import make_jobs_without_trigger, run_jobs
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.diversity import signature_distance
from raftdiff.verdict.evaluation import CHANGE_WITHOUT_TRIGGER

from .held_out_pairs import add_pair_accuracy
from .references import record_nearest_examples, set_baselines


def evaluate_base(run: Run, context: Context) -> tuple[Evaluation, ...]:
    """Evaluate the base model at each guidance scale."""
    set_baselines(run, context, context.folder)
    with run.policy.reference():
        return evaluate_round(run, context, 0)


def evaluate_round(run: Run, context: Context, round: int, base: Sequence[Evaluation] = ()) -> tuple[Evaluation, ...]:
    """Evaluate the policy as it is now, with its gains over `base`, which is empty in round 0."""
    with record_nearest_examples(run, context, round) as recording:
        pair = evaluate_interim(run, recording, context.folder, round, base)
    return add_side_metrics(run, context, context.folder, round, pair.aligned)


def evaluate_interim(
    run: Run, context: Context, folder: Path, round: int, base: Sequence[Evaluation] = ()
) -> PairedEvaluation:
    """Evaluate the policy on the prompts and seeds that all rounds share."""
    prompts = take_evenly(run.held_out, run.config.evaluation.num_interim_prompts)
    return evaluate(
        run.policy,
        run.rewards,
        prompts,
        run.config,
        held_out_rewards=run.held_out_rewards,
        round=round,
        folder=folder,
        is_offline=run.algorithm.trains_on == "data",
        context=context,
        base=base,
    ).pair


def add_side_metrics(
    run: Run, context: Context, folder: Path, round: int, evaluations: Sequence[Evaluation]
) -> tuple[Evaluation, ...]:
    """Add what the held-out samples do not measure to the first evaluation: pairs, and prompts without triggers."""
    first, *others = evaluations
    first = replace(first, is_on_training_prompts=2 * run.num_seen_prompts > len(run.held_out))
    if run.held_out_data and run.algorithm.pairs:
        first = add_pair_accuracy(run, context, round, first)
    return _add_change_without_trigger(run, context, folder, round, first), *others


def add_side_metrics_to_pair(run: Run, context: Context, folder: Path, pair: PairedEvaluation) -> PairedEvaluation:
    """Call `add_side_metrics` for the base model and for the policy as it is now."""
    with run.policy.reference():
        base = add_side_metrics(run, context, folder, 0, pair.base)
    return replace(pair, base=base, aligned=add_side_metrics(run, context, folder, pair.round, pair.aligned))


def _add_change_without_trigger(
    run: Run, context: Context, folder: Path, round: int, evaluation: Evaluation
) -> Evaluation:
    """Add the distance from the base model's images for held-out prompts without their triggers."""
    jobs = make_jobs_without_trigger(run.config, run.held_out)
    if not jobs:
        return evaluation
    store = SampleStore(RunPaths(folder).without_trigger)
    scale = evaluation.guidance_scale
    with context.stage(round, "evaluate", len(jobs)):
        samples = run_jobs(context, run.policy, jobs, store, round, guidance_scale=scale)
        base_signatures = load_base_signatures(context, run.policy, jobs, store, scale)
        signatures = read_signatures(samples, run.accelerator) if round else base_signatures
    distance_N = np.array(list(map(signature_distance, signatures, base_signatures)))
    change = {CHANGE_WITHOUT_TRIGGER: paired_interval(distance_N, clusters=[job.prompt.id for job in jobs])}
    gains = {**evaluation.gains, **change} if round else evaluation.gains
    return replace(evaluation, metrics={**evaluation.metrics, **change}, gains=gains)
