"""The evaluations of a run between its rounds, and of its base model. All processes must call these functions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Evaluation, PairedEvaluation, RoundReport
from raftdiff.functional.intervals import paired_interval
from raftdiff.functional.seeds import take_evenly
from raftdiff.loop import early_stopping
from raftdiff.loop.context import Context
from raftdiff.loop.folder.checkpointing import restore_learner
from raftdiff.loop.folder.publishing import display_round, republish_round, save_round_lora
from raftdiff.loop.generation import make_jobs_without_trigger, run_jobs
from raftdiff.loop.run import Run, RunContext
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.diversity import signature_distance
from raftdiff.verdict.evaluation import CHANGE_WITHOUT_TRIGGER

from .distances import read_signatures
from .evaluate import evaluate, load_base_signatures
from .held_out_pairs import add_pair_accuracy
from .references import record_nearest_examples, set_baselines


def evaluate_base(context: RunContext) -> tuple[Evaluation, ...]:
    """Evaluate the base model at each guidance scale."""
    set_baselines(context.run, context, context.folder)
    with context.run.policy.reference():
        return _evaluate_round(context, 0)


def evaluate_if_due(context: RunContext, report: RoundReport, earlier: Sequence[RoundReport]) -> RoundReport:
    """Add an evaluation to the report of the round just trained, if one is due or the round's scores suggest harm."""
    config = context.config
    reports = [*earlier, report]
    is_last = report.round == config.rounds or count_training_passes(reports) >= (config.budget or math.inf)
    is_due = report.round % config.evaluation.every == 0
    if is_due or is_last or early_stopping.have_scores_fallen(context, reports):
        return _add_evaluations(context, report, earlier[0])
    return report


def evaluate_last_round(context: RunContext, reports: Sequence[RoundReport]) -> RoundReport:
    """Evaluate the last round, which was published without an evaluation, and publish it again."""
    last = reports[-1]
    restore_learner(context, context.checkpoints.load(last.round))  # the policy may be some steps into the next round
    report = _add_evaluations(context, last, reports[0])
    save_round_lora(context, last.round)
    republish_round(context, report, reports[:-1])
    display_round(context.run, report, reports[:-1])
    return report


def _add_evaluations(context: RunContext, report: RoundReport, base: RoundReport) -> RoundReport:
    with context.learner.use_ema():
        evaluations = _evaluate_round(context, report.round, base.evaluations)
    return replace(report, evaluations=evaluations, costs=(*report.costs, *context.collect_costs()))


def _evaluate_round(context: RunContext, round: int, base: Sequence[Evaluation] = ()) -> tuple[Evaluation, ...]:
    with record_nearest_examples(context, round) as recording:
        pair = evaluate_interim(context.run, recording, context.folder, round, base)
    return add_side_metrics(context.run, context, context.folder, round, pair.aligned)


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
    if run.held_out_data and run.algorithm.pairs:
        first = add_pair_accuracy(run, context, round, first)
    return _add_change_without_trigger(run, context, folder, round, first), *others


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
