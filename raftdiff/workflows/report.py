"""Write the report and the model card of a run from its folder, without loading a model."""

from __future__ import annotations

from dataclasses import replace

from raftdiff.core.layout import RunPaths
from raftdiff.core.types import BlindTest
from raftdiff.loop.folder.migration import read_lora_meta
from raftdiff.loop.folder.report import write_run_report
from raftdiff.reporting.model_card import MODEL_CARD_FILE, PREVIEW_FILE, format_model_card
from raftdiff.reporting.result import Result
from raftdiff.reporting.run_record import read_run_record
from raftdiff.storage.blind_votes import read_blind_test, write_blind_test
from raftdiff.storage.lock import RunLock, is_locked
from raftdiff.storage.manifests import replace_published_file
from raftdiff.storage.metrics import read_finished_reports
from raftdiff.storage.samples import SampleStore, open_evaluation_store

from .runs import RunLike, resolve_run_config


def rewrite_report(run: RunLike) -> Result:
    """Write the `report.html` of a run again, from its stored metrics, samples and scores.

    The model, rewards and training data of the run need not be on this machine, and no plugin code is run.

    Args:
        run: the run folder, or its configuration. The run may be unfinished.

    Returns:
        The result of the run so far. Its `report_path` is the report, and its `notes` list anything that the report
        leaves out because files are missing or corrupt.

    Raises:
        DataError: the folder has no run, the base model has not been evaluated yet, or metrics.jsonl is corrupt.
        ConfigError: the run's config.yaml is invalid.
        StorageError: the report cannot be written.

    Examples:
        >>> print(raftdiff.rewrite_report("runs/demo").report_path)
        runs/demo/report.html
    """
    config = resolve_run_config(run)
    result = Result.from_reports(config, read_finished_reports(config.folder))
    notes = []
    if read_run_record(config.paths) is None:
        notes.append(
            f"{config.paths.result} is missing or corrupt, so the report shows neither how to load the adapter, nor "
            "whether evaluation prompts were trained on"
        )
    evaluation_store = open_evaluation_store(config.folder, result.base[0].guidance_scale)
    write_run_report(result, SampleStore(config.folder), evaluation_store, warn=notes.append)
    return replace(result, notes=tuple(notes))


def update_report(paths: RunPaths, *, with_card: bool = False) -> None:
    """Write the report again, and the model card if the verdict has changed. A run that trains does so when it ends.

    Raises:
        RaftdiffError: the run cannot be read or written.
        OSError: the manifest of its LoRA cannot be read.
    """
    if is_locked(paths.lock):
        return
    with RunLock(paths.folder):
        result = rewrite_report(paths.folder)
        if not with_card:
            return
        meta = read_lora_meta(paths.lora)
        if result.verdict.round == meta["round"]:
            card = format_model_card(result, has_preview=(paths.lora / PREVIEW_FILE).exists(), meta=meta)
            replace_published_file(paths.lora, MODEL_CARD_FILE, card.encode())


def record_blind_test(paths: RunPaths, test: BlindTest | None) -> None:
    """Store or withdraw a blind test. The report and the model card take seconds, so only a new outcome writes them.

    Raises:
        RaftdiffError: the run cannot be read or written.
        OSError: the manifest of its LoRA cannot be read.
    """
    previous = read_blind_test(paths)
    if test == previous:
        return
    write_blind_test(paths, test)
    if test and previous and (test.round, test.outcome) == (previous.round, previous.outcome):
        return
    update_report(paths, with_card=True)
