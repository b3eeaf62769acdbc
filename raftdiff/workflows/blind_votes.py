"""Record the blind votes on a run's LoRA, so that they decide its verdict."""

from __future__ import annotations

from raftdiff.core.layout import RunPaths
from raftdiff.core.types import BlindTest
from raftdiff.reporting.model_card import MODEL_CARD_FILE, PREVIEW_FILE, format_model_card
from raftdiff.storage.blind_votes import read_blind_test, write_blind_test
from raftdiff.storage.lock import RunLock, is_locked
from raftdiff.storage.manifests import read_meta, replace_published_file

from .report import rewrite_report


def record_blind_test(paths: RunPaths, test: BlindTest | None) -> None:
    """Store or withdraw a result. The report and the model card take seconds, so only a new outcome updates them.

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
    if is_locked(paths.lock):  # the run writes both when it ends
        return
    with RunLock(paths.folder):
        result = rewrite_report(paths.folder)
        meta = read_meta(paths.lora)
        if result.verdict.round == meta["round"]:
            has_preview = (paths.lora / PREVIEW_FILE).exists()
            card = format_model_card(result, has_preview=has_preview, meta=meta)
            replace_published_file(paths.lora, MODEL_CARD_FILE, card.encode())
