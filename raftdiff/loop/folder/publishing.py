"""Publish a finished round: its LoRA, metrics and checkpoint, and then the report, the tracker and the display."""

from __future__ import annotations

from collections.abc import Sequence

from raftdiff.core.types import RoundReport, Sample
from raftdiff.loop.blocks import count_rounds_per_checkpoint, ends_block
from raftdiff.loop.run import Run
from raftdiff.loop.stop_conditions import get_stop_reason
from raftdiff.loop.time_left import show_time_left
from raftdiff.reporting.model_card import build_provenance
from raftdiff.reporting.result import Result
from raftdiff.reporting.tables import flatten_metrics
from raftdiff.reporting.tracking import Tracker
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.stages.context import Context
from raftdiff.storage.files import write_file
from raftdiff.storage.manifests import publish_folder
from raftdiff.storage.metrics import append_metrics
from raftdiff.storage.safetensors_files import sort_header
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.advice import format_settings, suggest_longer_texts
from raftdiff.verdict.evaluation import TRUNCATED
from raftdiff.verdict.faults import find_fault
from raftdiff.verdict.history import History

from .checkpointing import save_checkpoint, save_run_record
from .kept_samples import discard_old_samples, find_first_needed_round
from .report import log_write_errors, write_run_report

MAX_TRACKED_PROMPTS = 8  # held-out prompts whose images are sent to the experiment tracker
MAX_TRUNCATED_FRACTION = 0.5  # of the held-out texts; above it, a warning is logged


def publish_base(run: Run, context: Context, report: RoundReport) -> None:
    """Record the report of the base model as round 0. All processes must call this."""
    if context.is_main:
        append_metrics(context.paths.metrics, report)
        _log_to_tracker(run.tracker, report, run.get_evaluation_store(context))
    if context.config.evaluation.early_stopping:  # the run may go back to the base model
        with context.stop.deferred():
            save_checkpoint(run, context, 0, 0, [report])
    display_round(run, report)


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
            context.writer.wait()
            append_metrics(context.paths.metrics, report)
        if is_block_end or rounds_per_checkpoint == 1:
            save_checkpoint(run, context, report.round, 0, reports, wait=False)

    if context.is_main:
        discard_old_samples(run, context, reports, first_round=find_first_needed_round(run, earlier))
        if context.report_budget.is_available:
            with context.report_budget.spend(), log_write_errors("the report", run.display.log):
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
