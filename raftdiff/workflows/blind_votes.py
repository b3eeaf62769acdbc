"""Record the blind votes on a run's LoRA, so that they decide its verdict."""

from __future__ import annotations

from raftdiff.core.layout import RunPaths
from raftdiff.core.types import BlindTest
from raftdiff.storage.blind_votes import read_blind_test, write_blind_test

from .report import update_report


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
    update_report(paths, with_card=True)
