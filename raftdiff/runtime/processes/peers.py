"""Report that another process of a run has exited or cannot be reached."""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from raftdiff.core.errors import PeerError, truncate


@contextmanager
def detect_lost_peers() -> Iterator[None]:
    """Context manager and decorator that reports failed communication between processes.

    Raises:
        PeerError: a collective operation of `torch.distributed` failed in the block.
    """
    try:
        yield
    except RuntimeError as error:
        if not _is_communication_error(error):
            raise
        reason = truncate(str(error), max_length=400)
        raise PeerError(f"lost the connection to another process ({reason})") from error


def _is_communication_error(error: RuntimeError) -> bool:
    # gloo raises plain RuntimeErrors, so only the module that raised one identifies it.
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    module = frames[-1].f_globals.get("__name__")
    return module == "torch.distributed.distributed_c10d" and not isinstance(error, torch.OutOfMemoryError)
