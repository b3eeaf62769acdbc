"""The curves and images of a run in TensorBoard or Weights & Biases.

An error in a tracker is only a warning and never ends a run.

Event files for TensorBoard are written here, round by round. Its own writer uses a thread: if the disk is full, that
prints a traceback and raises the error later, somewhere else in the run.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import Any, Self

import numpy as np
from accelerate import Accelerator

from raftdiff.config.schema import RunConfig
from raftdiff.core.commands import format_pip_install
from raftdiff.core.errors import MissingExtraError, truncate
from raftdiff.core.types import Sample
from raftdiff.storage.files import write_file

from .images import make_thumbnail
from .report import redact_settings

logger = logging.getLogger(__name__)


class Tracker:
    """The base class of experiment trackers, which logs nothing. It is a context manager around the rounds of a run."""

    name = "none"
    _has_warned = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *details: object) -> None:
        pass

    def log(self, round: int, values: Mapping[str, float], samples: Sequence[Sample]) -> None:
        """Log the metrics and some held-out images of a round. Round 0 is the base model."""

    @contextmanager
    def _suppress_errors(self) -> Iterator[None]:
        """Context manager that suppresses exceptions, and logs the first one."""
        try:
            yield
        except Exception as error:
            if not self._has_warned:
                reason = truncate(f"{type(error).__name__}: {error}")
                logger.warning(
                    "the tracker %s fails (%s); the run continues, but curves will be missing", self.name, reason
                )
            self._has_warned = True


class _TensorBoardTracker(Tracker):
    name = "tensorboard"

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def log(self, round: int, values: Mapping[str, float], samples: Sequence[Sample]) -> None:
        with self._suppress_errors():
            write_events(self._folder, round, values, samples)


class _WandbTracker(Tracker):
    name = "wandb"

    def __init__(self, config: RunConfig) -> None:
        try:
            import wandb
        except ImportError:
            raise MissingExtraError(
                f"tracker: wandb is not installed; {format_pip_install('raftdiff[wandb]')}"
            ) from None
        self._wandb = wandb
        self._config = config
        self._run: Any = None

    def __enter__(self) -> Self:
        with self._suppress_errors():
            # By default, `init` returns the process's active run, which drops the steps that it has already passed.
            self._run = self._wandb.init(
                project="raftdiff", name=self._config.name, config=redact_settings(self._config), reinit="create_new"
            )
        return self

    def __exit__(self, error_type: type[BaseException] | None, *details: object) -> None:
        if self._run is not None:
            with self._suppress_errors():
                self._run.finish(exit_code=0 if error_type is None else 1)
            self._run = None

    def log(self, round: int, values: Mapping[str, float], samples: Sequence[Sample]) -> None:
        if self._run is None:
            return
        with self._suppress_errors():
            data: dict[str, object] = dict(values)
            if samples:
                images = [self._wandb.Image(make_thumbnail(sample), caption=sample.prompt.text) for sample in samples]
                data["held-out images"] = images
            self._run.log(data, step=round, commit=True)  # with a step, wandb otherwise waits for the next round


def build_tracker(config: RunConfig, accelerator: Accelerator) -> Tracker:
    """Build the configured tracker, which logs only in the main process. Raises MissingExtraError if it is absent."""
    if config.tracker == "none" or not accelerator.is_main_process:
        return Tracker()
    if config.tracker == "tensorboard":
        return _TensorBoardTracker(config.paths.tensorboard)
    return _WandbTracker(config)


def write_events(folder: Path, round: int, values: Mapping[str, float], samples: Sequence[Sample] = ()) -> None:
    """Write one round to a new TensorBoard event file.

    Raises:
        StorageError: the file cannot be written.
    """
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.summary.writer.record_writer import RecordWriter
    from torch.utils.tensorboard.summary import image, scalar

    now = time.time()
    content = BytesIO()
    summaries = [scalar(name, value) for name, value in values.items()]
    for index, sample in enumerate(samples):
        pixels = np.asarray(make_thumbnail(sample))
        summaries.append(image(f"held-out images/{index} {sample.prompt.text}", pixels, dataformats="HWC"))
    events = [Event(wall_time=now, step=round, summary=summary) for summary in summaries]
    for event in (Event(wall_time=now, file_version="brain.Event:2"), *events):
        RecordWriter(content).write(event.SerializeToString())
    # TensorBoard reads the files in the order of their names.
    name = f"events.out.tfevents.{now:010.0f}.{round:06d}.{socket.gethostname()}.{os.getpid()}"
    write_file(folder / name, content.getvalue())
