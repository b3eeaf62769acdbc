"""Write files in the background, while the device computes."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Self


class BackgroundWriter:
    """Runs one write at a time in a thread, so files appear in the order of their submission.

    As a context manager, it waits on exit.
    """

    def __init__(self) -> None:
        self._pending: Future[object] | None = None

    def submit(self, write: Callable[[], object]) -> None:
        """Wait for the previous write, and start another. Nothing may change the data that it writes meanwhile."""
        self.wait()
        executor = ThreadPoolExecutor(1, thread_name_prefix="writer")
        self._pending = executor.submit(write)
        executor.shutdown(wait=False)

    def wait(self) -> None:
        """Wait until everything is written, and raise the error of a write that has failed."""
        pending, self._pending = self._pending, None
        if pending is not None:
            pending.result()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.wait()
