"""When a run evaluates: between its rounds, and at its end. All processes must call these functions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from raftdiff.core.types import Evaluation, FinalPart, PairedEvaluation, RoundReport
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.stages.context import Context
from raftdiff.storage.metrics import write_final_evaluation
from raftdiff.verdict.sequential import needs_fresh_seeds
from raftdiff.verdict.verdict import collect_evidence

from . import early_stopping, time_limit
from .evaluation.final_evaluation import FinalEvaluation
from .evaluation.interim import evaluate_round
from .folder.checkpointing import load_export_adapter, restore_learner
from .folder.publishing import display_round, republish_round, save_round_lora
from .run import Run
from .time_left import count_final_samples, show_final_time_left, show_time_left


def evaluate_if_due(run: Run, context: Context, report: RoundReport, earlier: Sequence[RoundReport]) -> RoundReport:
    """Add an evaluation to the report of the round just trained, if one is due or the round's scores suggest harm."""
    config = context.config
    reports = [*earlier, report]
    is_last = report.round == config.rounds or count_training_passes(reports) >= (config.budget or math.inf)
    is_due = report.round % config.evaluation.every == 0
    if is_due or is_last or early_stopping.have_scores_fallen(run, reports):
        return _add_evaluations(run, context, report, earlier[0])
    return report


def complete_last_report(run: Run, context: Context, reports: list[RoundReport]) -> None:
    """Add the evaluations that are due only at the end of a run to its last report, in place."""
    if not reports[-1].evaluations:  # the round was not known to be the last one when it was published
        show_time_left(run, reports, has_stopped=True)
        reports[-1] = _evaluate_last_round(run, context, reports)
    final = collect_evidence(run.config, reports)
    chosen = final["held-out"]
    stored = reports[-1].final.get("held-out")
    is_interim = stored is None or stored.round != chosen.round
    if is_interim and needs_fresh_seeds(run.config, len(run.held_out), chosen.num_candidates):
        del final["held-out"]

    def has_time_for(part: FinalPart, num_seeds: int) -> bool:
        stored = reports[-1].final.get(part)
        num_samples = count_final_samples(run, {part: num_seeds - (stored.seeds_per_prompt if stored else 0)})
        return time_limit.get_seconds_left_after(run, reports, num_samples) >= 0

    run.release_learner()  # larger images need its memory
    run.policy.load_adapter(load_export_adapter(run.checkpoints.load(chosen.round)))
    parts = FinalEvaluation.of_run(run, context, context.folder, chosen.round)
    for part, pair in parts.take_remaining_looks(final, has_time_for, partial(show_final_time_left, run, reports)):
        last = reports[-1]
        pair = _keep_side_metrics(pair, chosen) if part == "held-out" else pair
        reports[-1] = replace(last, final={**last.final, part: pair}, costs=(*last.costs, *context.collect_costs()))
        if context.is_main:
            context.check_lock()
            write_final_evaluation(context.paths, reports[-1])


def _evaluate_last_round(run: Run, context: Context, reports: Sequence[RoundReport]) -> RoundReport:
    """Evaluate the last round, which was published without an evaluation, and publish it again."""
    last = reports[-1]
    # The policy may be some steps into the next round.
    restore_learner(run, context, run.checkpoints.load(last.round))
    report = _add_evaluations(run, context, last, reports[0])
    save_round_lora(run, context, last.round)
    republish_round(run, context, report, reports[:-1])
    display_round(run, report, reports[:-1])
    return report


def _add_evaluations(run: Run, context: Context, report: RoundReport, base: RoundReport) -> RoundReport:
    with run.get_learner(context).use_average():
        evaluations = evaluate_round(run, context, report.round, base.evaluations)
    return replace(report, evaluations=evaluations, costs=(*report.costs, *context.collect_costs()))


def _keep_side_metrics(new: PairedEvaluation, old: PairedEvaluation) -> PairedEvaluation:
    """Copy the results of `add_side_metrics`, which do not depend on the seeds."""

    def merge(evaluations: Sequence[Evaluation], source: Evaluation) -> tuple[Evaluation, ...]:
        first, *others = evaluations
        metrics = {name: value for name, value in source.metrics.items() if name not in source.per_sample}
        gains = {name: value for name, value in source.gains.items() if name in metrics}
        first = replace(first, is_on_training_prompts=source.is_on_training_prompts)
        return replace(first, metrics={**first.metrics, **metrics}, gains={**first.gains, **gains}), *others

    return replace(new, base=merge(new.base, old.base[0]), aligned=merge(new.aligned, old.aligned[0]))
