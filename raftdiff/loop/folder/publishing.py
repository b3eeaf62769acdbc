"""Publish rounds and the result of a run: metrics, checkpoints, report and adapter."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from raftdiff.core.errors import ConfigError, EndpointError, ExportMismatchError, SamplingError, ScoringError, truncate
from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import Evaluation, Example, Group, Phase, RoundReport, Sample, ScoredSample
from raftdiff.functional.objectives import compute_evaluation_scores
from raftdiff.loop.budget import count_rounds_per_checkpoint, ends_block, get_stop_reason
from raftdiff.loop.run import Run
from raftdiff.loop.time_left import show_time_left
from raftdiff.reporting.model_card import (
    build_modelspec,
    build_provenance,
    format_mismatch_warning,
    format_skipped_layers,
    write_model_card,
)
from raftdiff.reporting.result import Result
from raftdiff.reporting.sidecars import remove_sidecars, write_sidecars
from raftdiff.reporting.tracking import Tracker
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.runtime.devices.batches import group_indices
from raftdiff.stages.context import Context
from raftdiff.storage.files import remove, write_file
from raftdiff.storage.manifests import publish_folder
from raftdiff.storage.metrics import append_metrics, find_comfyui_lora, flatten_metrics
from raftdiff.storage.safetensors_files import publish_safetensors, sort_header
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.advice import format_settings, suggest_longer_texts
from raftdiff.verdict.evaluation import TRUNCATED, is_truncated
from raftdiff.verdict.faults import find_fault
from raftdiff.verdict.history import History

from .checkpointing import load_round_into_policy, save_checkpoint, save_run_record
from .earlier_result import keep_recommended_result
from .kept_samples import discard_old_samples, find_first_needed_round
from .report import write_run_report

MAX_TRACKED_PROMPTS = 8  # held-out prompts whose images are sent to the experiment tracker
MAX_TRUNCATED_FRACTION = 0.5  # of the held-out texts; above it, a warning is logged


def summarize_round(
    run: Run,
    context: Context,
    round: int,
    phase: Phase,
    groups: Sequence[Group],
    history: RewardHistory,
    num_examples: int,
    training: Mapping[str, float],
    base: Evaluation,
) -> RoundReport:
    """Build the report of a round from its stages up to training. All processes must call this.

    The costs since the last report are collected and reset. `base` sets the scale of the combined reward.
    """
    if run.algorithm.trains_on == "samples and data":
        groups = _exclude_user_data(groups, run.data)  # the round did not generate it
    all_samples: list[ScoredSample] = []
    scored_samples: list[ScoredSample] = []
    for group in groups:
        all_samples.extend(group.samples)
        scored_samples.extend(group.scored)
    num_invalid = sum(scored.sample.invalid_reason is not None for scored in all_samples)
    can_skip_prompts = len(run.prompts) > (run.config.prompts.per_round or math.inf)
    return RoundReport(
        round=round,
        requested=len(all_samples),
        scored=len(scored_samples),
        failed=len(all_samples) - len(scored_samples) - num_invalid,
        skipped=num_invalid,
        selected=num_examples,
        rewards=_compute_reward_means(run, scored_samples, base) if scored_samples else {},
        training=training,
        costs=context.collect_costs(),
        phase=phase,
        moments=history.moments,
        tied_prompts=history.tied_prompts.get(round, ()) if can_skip_prompts else (),
    )


def _exclude_user_data(groups: Sequence[Group], data: Sequence[Example]) -> list[Group]:
    data_ids = {example.sample.id for example in data}
    filtered = []
    for group in groups:
        generated = tuple(scored for scored in group.samples if scored.sample.id not in data_ids)
        filtered.append(replace(group, samples=generated))
    return filtered


def _compute_reward_means(run: Run, scored_samples: Sequence[ScoredSample], base: Evaluation) -> dict[str, float]:
    means = {}
    for name in dict.fromkeys(name for scored in scored_samples for name in scored.scores):
        values = [scored.scores[name] for scored in scored_samples if name in scored.scores]
        means[name] = float(np.mean(values))
    reward_N = _combine_as_in_evaluations(run, scored_samples, base)
    by_prompt = group_indices(scored.sample.prompt.id for scored in scored_samples)
    means["reward"] = float(reward_N.mean())
    means["best_of_group"] = float(np.mean([float(reward_N[indices].max()) for indices in by_prompt]))
    means["log_ratio"] = float(np.mean([scored.log_ratio for scored in scored_samples]))
    if all(scored.sample.completion is not None for scored in scored_samples):
        means[TRUNCATED] = float(np.mean([is_truncated(scored.sample) for scored in scored_samples]))
    return means


def _combine_as_in_evaluations(run: Run, samples: Sequence[ScoredSample], base: Evaluation) -> torch.Tensor:
    """Return combined rewards [N] on the scale of all rounds. Those that selection ranks by can have a mean of 0."""
    weights = run.reward_weights
    values = {name: torch.tensor([scored.scores.get(name, math.nan) for scored in samples]) for name in weights}
    inapplicable = {name: value_N.isnan() for name, value_N in values.items()}
    scores = compute_evaluation_scores(values, weights, run.config.combine_method, base=base, inapplicable=inapplicable)
    return scores["reward"]


# -- after each round -------------------------------------------------------------------------------------------------


def publish_base(run: Run, context: Context, evaluations: tuple[Evaluation, ...]) -> RoundReport:
    """Record the base model's evaluations as round 0, and return its report. All processes must call this."""
    report = summarize_round(
        run,
        context,
        0,
        Phase(sampled_round=0),
        groups=[],
        history=RewardHistory(),
        num_examples=0,
        training={},
        base=evaluations[0],
    )
    report = replace(report, evaluations=evaluations)
    if context.is_main:
        append_metrics(context.paths.metrics, report)
        _log_to_tracker(run.tracker, report, run.get_evaluation_store(context))
    if context.config.evaluation.early_stopping:  # the run may go back to the base model
        with context.stop.deferred():
            save_checkpoint(run, context, 0, 0, [report])
    display_round(run, report)
    return report


def publish_round(run: Run, context: Context, report: RoundReport, earlier: Sequence[RoundReport]) -> None:
    """Write the LoRA and the metrics of a round, then the checkpoint that commits it. All processes must call this.

    A small round has a LoRA and a checkpoint only if it ends a block (`count_block_rounds`) or the run.
    report.html is updated too, within the time that `Context.report_budget` allows. `finish_run` always writes it.
    """
    reports = [*earlier, report]
    is_last = get_stop_reason(run.config, reports, count_training_passes(reports)) is not None
    is_block_end = is_last or ends_block(run.config, run.algorithm, report.round, bool(report.evaluations))
    rounds_per_checkpoint = count_rounds_per_checkpoint(run.config, run.algorithm)
    with context.stop.deferred():
        if context.is_main:
            context.check_lock()
            if is_block_end:
                save_round_lora(run, context, report.round)
            append_metrics(context.paths.metrics, report)
        if is_block_end or rounds_per_checkpoint == 1:
            save_checkpoint(run, context, report.round, 0, reports)

    if context.is_main:
        discard_old_samples(run, context, reports, first_round=find_first_needed_round(run, earlier))
        if context.report_budget.is_available:
            with context.report_budget.spend(), _log_write_errors("the report", run.display.log):
                save_run_record(run)
                result = Result.from_reports(run.config, reports)
                write_run_report(result, context.store, run.get_evaluation_store(context), warn=run.display.log)
        _log_to_tracker(run.tracker, report, run.get_evaluation_store(context))
        run.remote_copy.update()
    context.wait_for_everyone()

    show_time_left(run, reports, has_stopped=is_last)
    display_round(run, report, earlier)
    if report.evaluations:
        fault = find_fault(History.from_reports(run.config, reports), report.round)
        if fault:
            run.display.log(f"round {report.round} is {fault.kind}: {fault.reason}")


def save_round_lora(run: Run, context: Context, round: int) -> None:
    """Write the policy's LoRA as that of a round, in the main process. Whole models are kept only in checkpoints."""
    if not context.is_main or run.config.adapter.method == "full":
        return
    meta = {"round": round, "fingerprint": run.policy.fingerprint()}
    with publish_folder(context.paths.round_lora(round), meta=meta) as staging, run.get_learner(context).use_average():
        run.policy.save(staging, build_provenance(run.config))
        for file in staging.rglob("*.safetensors"):
            sort_header(file)


def republish_round(run: Run, context: Context, report: RoundReport, earlier: Sequence[RoundReport]) -> None:
    """Replace the metrics and the checkpoint of the last round. All processes must call this."""
    context.wait_for_everyone()  # the others may still be reading the checkpoint
    if context.is_main:
        context.check_lock()
        lines = context.paths.metrics.read_bytes().splitlines(keepends=True)
        write_file(context.paths.metrics, b"".join(lines[:-1]))
        append_metrics(context.paths.metrics, report)
    save_checkpoint(run, context, report.round, 0, [*earlier, report])
    context.wait_for_everyone()  # the others read the checkpoint next


def display_round(run: Run, report: RoundReport, earlier: Sequence[RoundReport] = ()) -> None:
    """Show the result of a round, and warn the first time that most held-out texts are truncated."""
    run.display.on_round_end(report)
    fraction = _get_truncated_fraction(report)
    max_earlier_fraction = max((_get_truncated_fraction(previous) for previous in earlier), default=0.0)
    has_warned = max_earlier_fraction > MAX_TRUNCATED_FRACTION
    if fraction > MAX_TRUNCATED_FRACTION and not has_warned:
        run.display.log(
            f"{fraction:.0%} of the texts were truncated at {run.config.sampling.max_new_tokens} tokens, so rewards "
            f"score incomplete texts: set {format_settings(suggest_longer_texts(run.config))}, or ask for shorter texts"
        )


def _get_truncated_fraction(report: RoundReport) -> float:
    metrics_by_scale = [evaluation.metrics for evaluation in report.evaluations]
    return max((metrics[TRUNCATED].mean for metrics in metrics_by_scale if TRUNCATED in metrics), default=0.0)


def _log_to_tracker(tracker: Tracker, report: RoundReport, evaluation_store: SampleStore) -> None:
    """Log the metrics of a round, and one image for each of the first `MAX_TRACKED_PROMPTS` held-out prompts."""
    samples_by_prompt: dict[str, Sample] = {}
    if report.evaluations:
        for sample in evaluation_store.list_samples(report.round):
            if len(samples_by_prompt) < MAX_TRACKED_PROMPTS and sample.image is not None:
                samples_by_prompt.setdefault(sample.prompt.id, sample)
    tracker.log(report.round, flatten_metrics(report), list(samples_by_prompt.values()))


# -- at the end of a run ----------------------------------------------------------------------------------------------


@contextmanager
def export_if_sampling_fails(run: Run, context: Context, reports: Sequence[RoundReport]) -> Iterator[None]:
    """Context manager that exports the best round so far if the model generates NaN, as a resume would fail too."""
    try:
        yield
    except SamplingError as error:
        if not any(report.evaluations for report in reports[1:]):
            raise
        result = finish_run(run, context, reports, failed_stage="sample")
        raise SamplingError(f"{error}. Round {result.exported.round} is exported to {result.lora_path}") from error


@contextmanager
def export_if_evaluation_fails(run: Run, context: Context, reports: Sequence[RoundReport]) -> Iterator[None]:
    """Context manager that exports the best round if the last evaluation does not fit, or a reward fails in it."""
    try:
        yield
    except (ConfigError, EndpointError, ScoringError) as error:
        is_alone = context.accelerator.num_processes == 1
        is_shared = isinstance(error, ScoringError) and error.in_all_processes  # or others may still be evaluating
        if not (is_alone or is_shared) or not any(report.evaluations for report in reports[1:]):
            raise
        result = finish_run(run, context, reports, failed_stage="evaluate")
        raise type(error)(
            f"{error}. Round {result.exported.round} is exported to {result.lora_path}, without the last evaluation"
        ) from error


def finish_run(
    run: Run, context: Context, reports: Sequence[RoundReport], *, failed_stage: str | None = None
) -> Result:
    """Load the best round's adapter into the policy, export it, and write the report. All processes must call this.

    The manifest of the adapter records `failed_stage`, the stage whose error ends the run.

    Returns:
        The result. In the main process, its `notes` list any problems with the export, model card and report.
    """
    run.display.stage(reports[-1].round, "export", 3)
    if context.is_main:
        context.check_lock()
        save_run_record(run)
    reports = keep_recommended_result(run, context, reports, has_failed=failed_stage is not None)
    context.wait_for_everyone()
    result = Result.from_reports(run.config, reports)
    if result.exported.round:  # otherwise no round was evaluated, and the policy keeps its adapter
        load_round_into_policy(run, result.exported.round, result.strength)
    run.policy.gather()

    notes: list[str] = []
    if context.is_main:
        context.check_lock()
        # The folder `lora` comes second, because it marks the run as finished.
        result = replace(result, comfyui_path=_export_for_comfyui(run, context, result, notes.append))
        run.display.advance()
        notes += _export_adapter(run, context, result, failed_stage)
        run.display.advance()
        with _log_write_errors("the report", notes.append):
            write_run_report(result, context.store, run.get_evaluation_store(context), warn=run.display.log)
        run.display.advance()
        for note in notes:
            run.display.log(note)
    context.wait_for_everyone()
    return replace(result, comfyui_path=find_comfyui_lora(context.folder), notes=tuple(notes))


@contextmanager
def _log_write_errors(description: str, log: Callable[[str], None]) -> Iterator[None]:
    """Log and suppress exceptions, so that a failed report or model card does not fail the run."""
    try:
        yield
    except Exception as error:
        log(f"{description} could not be written: {type(error).__name__}: {truncate(str(error))}")


def _export_for_comfyui(run: Run, context: Context, result: Result, warn: Callable[[str], None]) -> Path | None:
    """Write the policy's LoRA as the run's file for ComfyUI, and return that, or None if there is none."""
    if not run.policy.has_comfyui_format:
        return None
    target = context.paths.comfyui_lora
    previous = find_comfyui_lora(context.folder)
    written = None
    with _log_write_errors("the file for ComfyUI", warn):
        metadata = build_provenance(run.config)
        _, samples = result.list_samples()
        metadata |= build_modelspec(run.config, samples)
        with publish_safetensors(target) as staged:
            skipped_layers = run.policy.save_for_comfyui(staged, metadata)
        written = target
        if skipped_layers:
            warn(format_skipped_layers(target, skipped_layers))
    # After a failure, or in a renamed run folder, the file of an earlier round would pass for the result.
    if previous and not (written and previous.samefile(written)):
        remove_sidecars(previous)
        remove(previous)
    if written:
        with _log_write_errors("the preview and the trigger file for LoRA browsers", warn):
            write_sidecars(written, run.config, samples)
    return written


def _export_adapter(run: Run, context: Context, result: Result, failed_stage: str | None) -> list[str]:
    """Write the policy's adapter and its model card to the folder `lora`, and return a note for each problem.

    An export that fails verification is kept. The manifest and the model card then record the mismatch too.
    """
    notes = []
    meta: dict[str, Any] = {
        "round": result.exported.round,
        "rounds": result.reports[-1].round,
        "fingerprint": run.policy.fingerprint(),
    }
    if result.comfyui_path:
        meta["comfyui_lora"] = result.comfyui_path.name
    if result.strength != 1:
        meta["strength"] = result.strength
    if context.resume_step is not None:  # the time limit has cut the last round short
        meta["provisional"] = True
    if failed_stage:
        meta["failed_stage"] = failed_stage
    with publish_folder(result.lora_path, meta=meta) as staging:
        try:
            run.policy.export(staging, build_provenance(run.config))
        except ExportMismatchError as error:
            notes.append(
                f"{format_mismatch_warning(result.lora_path, error.difference)}. After updating diffusers and peft, "
                f"{run.resume_hint} writes it again from the checkpoints"
            )
            meta["check"] = error.difference
        for file in staging.rglob("*.safetensors"):
            sort_header(file)
        with _log_write_errors("the model card", notes.append):
            base_samples, aligned_samples = result.list_samples()
            write_model_card(staging, result, base_samples, aligned_samples, difference=meta.get("check"))
    return notes
