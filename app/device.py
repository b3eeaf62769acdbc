"""The device of the app: one request uses it at a time, and a limited number wait in order.

Gradio's queue cannot do this: it keeps its turn for a whole comparison instead of a prompt, and after a request is
canceled, the next one starts before the pipeline has stopped.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from threading import Condition
from time import monotonic
from typing import TypeVar

import gradio as gr

from raftdiff.core.errors import RaftdiffError

POLL_INTERVAL_S = 0.2  # seconds between checks whether a waiting request was canceled, and between reports to its page

StatusFn = Callable[[str, float], None]
"""Receives what a request is doing, and the share that is done. Raises `Cancelled` to end the request."""
Computed = TypeVar("Computed")


class QueueFullError(RaftdiffError):
    """The queue is full."""


class Cancelled(RaftdiffError):
    """The request was canceled, or the app is shutting down."""


def ignore_status(text: str, share: float) -> None:
    """Tell nobody."""


class DeviceQueue:
    """The queue for one device.

    Args:
        most: number of requests that may wait while another one runs.
    """

    def __init__(self, most: int = 8):
        self.most, self.closed = most, False
        self._line: list[object] = []
        self._changed = Condition()
        self._thread = ThreadPoolExecutor(1, "device")

    @property
    def waiting(self) -> int:
        """Number of waiting requests, without the one that is running."""
        return max(0, len(self._line) - 1)

    @property
    def busy(self) -> bool:
        return bool(self._line)

    def check(self) -> None:
        """Raise Cancelled if the app is shutting down."""
        if self.closed:
            raise Cancelled("the app is shutting down")

    @contextmanager
    def acquire(self, on_status: StatusFn = ignore_status) -> Iterator[None]:
        """Wait for the device, and hold it while the context is open.

        Raises:
            Busy: the queue is full.
            Cancelled: by `tell`, or the app is shutting down.
        """
        ticket = object()
        with self._changed:
            if self.waiting >= self.most:
                raise QueueFullError(f"the queue is full, with {self.waiting} requests waiting; try again in a minute")
            self._line.append(ticket)
        try:
            with self._changed:
                while (ahead := self._line.index(ticket)) and not self.closed:
                    on_status(f"Waiting for the device: {ahead} ahead of you", 0.0)
                    self._changed.wait(POLL_INTERVAL_S)
            self.check()
            yield
        finally:
            with self._changed:
                self._line.remove(ticket)
                self._changed.notify_all()

    def compute(self, function: Callable[[], Computed]) -> Computed:
        """Call a function in the one thread that runs models, during your `acquire`.

        torch's libraries keep buffers for each thread that has computed, and gradio has 40.
        """
        return self._thread.submit(copy_context().run, function).result()  # gradio finds a page by context variables

    def close(self, most_s: float = 20.0) -> None:
        """Stop every request, and wait until the device is free, but no longer than `most_s` seconds.

        torch aborts a process that exits while one of its threads is computing.
        """
        self.closed = True
        with self._changed:
            self._changed.wait_for(lambda: not self._line, most_s)


class SessionRequests:
    """The current request of each browser session. It ends when a new one begins, or the page is closed."""

    def __init__(self, page: gr.Blocks) -> None:
        self._current: dict[str | None, object] = {}
        page.unload(self.stop)

    def new(self, request: gr.Request) -> StatusFn:
        """Begin a request. What it tells is shown on its page, until it is stopped."""
        session, ticket, told = request.session_hash, object(), -POLL_INTERVAL_S
        self._current[session] = ticket
        progress = gr.Progress()

        def on_status(text: str, share: float) -> None:
            nonlocal told
            if self._current.get(session) is not ticket:
                raise Cancelled("canceled")
            if monotonic() - told >= POLL_INTERVAL_S:  # more would keep the browser busy
                progress(share, desc=text)
                told = monotonic()

        return on_status

    def stop(self, request: gr.Request) -> None:
        """Stop the request of a session, if it has one."""
        self._current.pop(request.session_hash, None)
