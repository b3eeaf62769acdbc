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
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import TypeVar

import numpy as np
from accelerate import Accelerator

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import MissingExtraError, truncate
from raftdiff.core.types import Sample
from raftdiff.storage.files import write_file

from .images import make_thumbnail
from .report import redact_settings

logger = logging.getLogger(__name__)

T = TypeVar("T")
TrackFn = Callable[[int, Mapping[str, float], Sequence[Sample]], object]
"""Sends the values of a round, by name, and some held-out images to a tracker."""


def build_tracker(config: RunConfig, accelerator: Accelerator) -> TrackFn:
    """Return a function that sends the curves of a round to the configured tracker. Only the main process sends any.

    Raises:
        MissingExtraError: the tracker is not installed.
    """
    if config.tracker == "none" or not accelerator.is_main_process:
        return no_op_tracker
    attempt = _Attempt(config.tracker)
    if config.tracker == "tensorboard":
        events = partial(write_events, config.folder / "tensorboard")
        return lambda round, values, samples: attempt(partial(events, round, values, samples))
    try:
        import wandb
    except ImportError:
        raise MissingExtraError("tracker: wandb is not installed; pip install 'raftdiff[wandb]'") from None
    run = attempt(partial(wandb.init, project="raftdiff", name=config.name, config=redact_settings(config)))
    if run is None:
        return no_op_tracker

    def log(round: int, values: Mapping[str, float], samples: Sequence[Sample]) -> None:
        images = [wandb.Image(make_thumbnail(sample), caption=sample.prompt.text) for sample in samples]
        run.log({**values, **({"held-out images": images} if images else {})}, step=round)

    return lambda round, values, samples: attempt(partial(log, round, values, samples))


def no_op_tracker(round: int, values: Mapping[str, float], samples: Sequence[Sample]) -> None:
    """The tracker of a run without one."""


class _Attempt:
    """Runs the calls of a tracker, and warns once if they fail."""

    def __init__(self, tracker: str) -> None:
        self._tracker, self._failed = tracker, False

    def __call__(self, call: Callable[[], T]) -> T | None:
        try:
            return call()
        except Exception as error:
            if not self._failed:
                reason = truncate(f"{type(error).__name__}: {error}")
                logger.warning(
                    "the tracker %s fails (%s); the run continues, but curves will be missing", self._tracker, reason
                )
            self._failed = True
            return None


def write_events(folder: Path, round: int, values: Mapping[str, float], samples: Sequence[Sample] = ()) -> None:
    """Write the values of a round, and images under their prompts, to an event file of its own for TensorBoard.

    Raises:
        StorageError: the file cannot be written.
    """
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.summary.writer.record_writer import RecordWriter
    from torch.utils.tensorboard.summary import image, scalar

    now, content = time.time(), BytesIO()
    summaries = [scalar(name, value) for name, value in values.items()]
    for i, sample in enumerate(samples):
        pixels = np.asarray(make_thumbnail(sample))
        summaries.append(image(f"held-out images/{i} {sample.prompt.text}", pixels, dataformats="HWC"))
    events = [Event(wall_time=now, step=round, summary=summary) for summary in summaries]
    for event in (Event(wall_time=now, file_version="brain.Event:2"), *events):
        RecordWriter(content).write(event.SerializeToString())
    # TensorBoard reads the files in the order of their names.
    name = f"events.out.tfevents.{now:010.0f}.{round:06d}.{socket.gethostname()}.{os.getpid()}"
    write_file(folder / name, content.getvalue())
