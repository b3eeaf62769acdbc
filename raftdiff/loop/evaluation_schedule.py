"""When a run evaluates: between its rounds, and at its end. All processes must call these functions."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from raftdiff.core.types import Evaluation, FinalPart, PairedEvaluation, RoundReport
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.stages.context import Context
from raftdiff.storage.metrics import write_final_evaluation
from raftdiff.verdict.history import History
from raftdiff.verdict.sequential import needs_fresh_seeds
from raftdiff.verdict.verdict import collect_evidence

from . import early_stopping, time_limit
from .convergence import describe_convergence
from .evaluation.final_evaluation import FinalEvaluation
from .evaluation.interim import evaluate_round
from .evaluation.lower_strengths import try_lower_strengths
from .evaluation.many_seeds import draw_many_seeds
from .evaluation_size import count_many_seed_images
from .folder.checkpointing import load_round_into_policy, restore_learner
from .folder.publishing import display_round, republish_round, save_round_lora
from .run import Run
from .time_left import count_final_samples, show_final_time_left, show_time_left


def evaluate_if_due(run: Run, context: Context, report: RoundReport, earlier: Sequence[RoundReport]) -> RoundReport:
    """Add an evaluation to the report of the round just trained, if one is due or the round's scores suggest harm."""
    config = context.config
    reports = [*earlier, report]
    is_last = report.round == config.rounds or count_training_passes(reports) >= (config.budget or math.inf)
    is_due = report.round % config.evaluation.every == 0
    if is_due or is_last or describe_convergence(config, reports) or early_stopping.have_scores_fallen(run, reports):
        return _add_evaluations(run, context, report, earlier[0])
    return report


def complete_last_report(run: Run, context: Context, reports: list[RoundReport]) -> None:
    """Add the evaluations that are due only at the end of a run to its last report, in place."""
    if not reports[-1].evaluations:  # the round was not known to be the last one when it was published
        show_time_left(run, reports, has_stopped=True)
        reports[-1] = _evaluate_last_round(run, context, reports)
    run.release_learner()  # larger images need its memory
    chosen = collect_evidence(run.config, reports)["held-out"]

    def load(strength: float) -> None:
        load_round_into_policy(run, chosen.round, strength)

    def has_time_for(seeds_by_part: Mapping[FinalPart, int]) -> bool:
        return time_limit.get_seconds_left_after(run, reports, count_final_samples(run, seeds_by_part)) >= 0

    if not chosen.tried_strengths:
        load(1.0)
        _take_final_looks(run, context, reports, has_time_for)
    history = History.from_reports(run.config, reports)
    if final := try_lower_strengths(run, context, history, collect_evidence(run.config, reports), load, has_time_for):
        _publish_final(context, reports, final)

    exported = collect_evidence(run.config, reports)["held-out"]
    num_images = count_many_seed_images(run.config, len(run.held_out))
    if num_images and time_limit.get_seconds_left_after(run, reports, num_images) >= 0:
        load(exported.strength)
        draw_many_seeds(run.policy, run.held_out[0], exported, context, context.folder)
        _publish_final(context, reports, reports[-1].final)


def _take_final_looks(
    run: Run, context: Context, reports: list[RoundReport], has_time_for: Callable[[Mapping[FinalPart, int]], bool]
) -> None:
    """Evaluate the round to export, whose adapter the policy has, and publish each look."""
    final = collect_evidence(run.config, reports)
    chosen = final["held-out"]
    stored = reports[-1].final.get("held-out")
    is_interim = stored is None or stored.round != chosen.round
    if is_interim and needs_fresh_seeds(run.config, len(run.held_out), chosen.num_candidates):
        del final["held-out"]

    def has_time_for_look(part: FinalPart, num_seeds: int) -> bool:
        stored = reports[-1].final.get(part)
        return has_time_for({part: num_seeds - (stored.seeds_per_prompt if stored else 0)})

    parts = FinalEvaluation.of_run(run, context, context.folder, chosen.round)
    for part, pair in parts.take_remaining_looks(final, has_time_for_look, partial(show_final_time_left, run, reports)):
        pair = _keep_side_metrics(pair, chosen) if part == "held-out" else pair
        _publish_final(context, reports, {**reports[-1].final, part: pair})


def _publish_final(context: Context, reports: list[RoundReport], final: Mapping[FinalPart, PairedEvaluation]) -> None:
    """Store the final evaluation in the last report and in the run folder, with the costs of any new samples."""
    last = reports[-1]
    costs = [cost for cost in context.collect_costs() if cost.passes or final != last.final]
    reports[-1] = replace(last, final=final, costs=(*last.costs, *costs))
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
