"""End a run: export the adapter of its best round, with the file for ComfyUI, the model card and the report."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from raftdiff.core.errors import ConfigError, EndpointError, ExportMismatchError, SamplingError, ScoringError
from raftdiff.core.types import RoundReport
from raftdiff.loop.run import Run
from raftdiff.reporting.model_card import (
    build_modelspec,
    build_provenance,
    format_mismatch_warning,
    format_skipped_layers,
    format_unverified_warning,
    write_model_card,
)
from raftdiff.reporting.public_names import hide_local_paths, hide_model_sources
from raftdiff.reporting.result import Result
from raftdiff.reporting.sidecars import remove_sidecars, write_sidecars
from raftdiff.stages.context import Context
from raftdiff.storage.files import remove
from raftdiff.storage.manifests import publish_folder
from raftdiff.storage.run_status import find_comfyui_lora
from raftdiff.storage.safetensors_files import publish_safetensors, sort_header

from .checkpointing import load_round_into_policy, save_run_record
from .earlier_result import keep_recommended_result
from .report import log_write_errors, write_run_report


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
        with log_write_errors("the report", notes.append):
            write_run_report(result, context.store, run.get_evaluation_store(context), warn=run.display.log)
        run.display.advance()
        for note in notes:
            run.display.log(note)
    context.wait_for_everyone()
    return replace(result, comfyui_path=find_comfyui_lora(context.folder), notes=tuple(notes))


def _export_for_comfyui(run: Run, context: Context, result: Result, warn: Callable[[str], None]) -> Path | None:
    """Write the policy's LoRA as the run's file for ComfyUI, and return that, or None if there is none."""
    if not run.policy.has_comfyui_format:
        return None
    target = context.paths.comfyui_lora
    previous = find_comfyui_lora(context.folder)
    written = None
    with log_write_errors("the file for ComfyUI", warn):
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
        with log_write_errors("the preview and the trigger file for LoRA browsers", warn):
            write_sidecars(written, run.config, samples)
    return written


def _export_adapter(run: Run, context: Context, result: Result, failed_stage: str | None) -> list[str]:
    """Write the policy's adapter and its model card to the folder `lora`, and return a note for each problem.

    An export that fails verification, or cannot be verified, is kept. The manifest and the model card then say so too.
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
            if reason := run.policy.export(staging, build_provenance(run.config)):
                notes.append(format_unverified_warning(result.lora_path, reason))
                meta["unverified"] = reason
        except ExportMismatchError as error:
            notes.append(
                f"{format_mismatch_warning(result.lora_path, error.difference)}. After updating diffusers and peft, "
                f"{run.resume_hint} writes it again from the checkpoints"
            )
            meta["mismatch"] = hide_local_paths(error.difference, run.config)
        hide_model_sources(staging)
        for file in staging.rglob("*.safetensors"):
            sort_header(file)
        with log_write_errors("the model card", notes.append):
            base_samples, aligned_samples = result.list_samples()
            write_model_card(staging, result, base_samples, aligned_samples, meta=meta)
    return notes
