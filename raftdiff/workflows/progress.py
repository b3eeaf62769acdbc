"""Callbacks through which a workflow reports its progress. By default, progress goes to the log."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

from raftdiff.config.schema import RunConfig
from raftdiff.stages.context import Display, LoggingDisplay

DisplayFactory = Callable[[RunConfig], AbstractContextManager[Display]]
"""A function that creates the progress display of a run, such as `raftdiff.create_display`."""

ProgressCallback = Callable[[str], None]
"""A function that receives one line about the current step, such as `print`."""


def create_logging_display(config: RunConfig) -> AbstractContextManager[Display]:
    """Create a display that only logs messages. This is the default `DisplayFactory`."""
    return nullcontext(LoggingDisplay())
