"""Read and write result.json: what the result of a run needs besides its evaluations."""

from __future__ import annotations

from contextlib import suppress

import pydantic

from raftdiff.core.layout import RunPaths
from raftdiff.runtime.checks import Check
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.storage.files import read_file, write_file


class RunRecord(pydantic.BaseModel, frozen=True):
    """The findings of a run for which a reader of its folder would need the model or the data."""

    load_snippet: str
    """The Python code that loads the adapter. It has a placeholder for the path, because a run folder may move."""
    overlap_warning: str | None = None
    """A warning if the run also trains on evaluation prompts."""
    checks: tuple[Check, ...] = ()
    """The results of the numerical checks."""
    lacks_prompt_check: bool = False
    """Whether no reward has checked that the images follow their prompts, although one should."""
    unread_warning: str | None = None
    """A clause on the evaluation prompts that a reward cannot read."""


def write_run_record(paths: RunPaths, record: RunRecord) -> None:
    """Replace the record of a run atomically."""
    write_file(paths.result, record.model_dump_json(indent=2).encode())


def read_run_record(paths: RunPaths) -> RunRecord | None:
    """Return the record of a run, or None if it is missing or corrupt."""
    with suppress(OSError, ValueError):
        if paths.result.exists():
            return RunRecord.model_validate_json(read_file(paths.result))
        return RunRecord.model_validate(CheckpointManager(paths.checkpoints).read_latest_meta())  # up to 0.8.0
    return None
