"""Serialize access to the app's device with a bounded first-in, first-out queue.

Gradio's queue is not enough: it holds its slot for a whole comparison rather than one prompt, and after a cancellation
it may start the next request before the pipeline has stopped (tools/upstream/gradio-cancel-overlap.sh).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from threading import Condition, Lock
from time import monotonic
from typing import TypeVar

import gradio as gr

from raftdiff.core.errors import RaftdiffError

POLL_INTERVAL_S = 0.2  # between cancellation checks, and between progress updates
CLOSE_TIMEOUT_S = 20.0  # to wait for work that cannot be canceled, which may be a long download

BUILD_LOCK = Lock()
"""Hold it to build or load a model or a LoRA, and take no other lock meanwhile.

diffusers, transformers and peft patch `torch.nn.Module` for the whole process while they do so.
"""

StatusFn = Callable[[str, float], None]
"""Called with a status message and the completed fraction, from 0 to 1. May raise `Cancelled` to stop the request."""
T = TypeVar("T")


class QueueFullError(RaftdiffError):
    """The queue is full."""


class Cancelled(RaftdiffError):
    """The request was canceled, or the queue is closed."""


def ignore_status(text: str, fraction: float) -> None:
    """Discard a status update."""


class DeviceQueue:
    """The queue for one device, in which up to `max_waiting` requests wait while another one runs."""

    def __init__(self, max_waiting: int = 8):
        self.max_waiting = max_waiting
        self.closed = False
        self._tickets: list[object] = []
        self._changed = Condition()
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="device")

    @property
    def waiting(self) -> int:
        """The number of waiting requests, excluding the running one."""
        return max(0, len(self._tickets) - 1)

    @property
    def busy(self) -> bool:
        """Whether a request holds the device."""
        return bool(self._tickets)

    def raise_if_closed(self) -> None:
        """Raise Cancelled if the queue is closed."""
        if self.closed:
            raise Cancelled("the model was unloaded; try again")

    @contextmanager
    def acquire(self, on_status: StatusFn = ignore_status) -> Iterator[None]:
        """Context manager that waits for the device and holds it. `on_status` gets the position in the queue.

        Raises:
            QueueFullError: `max_waiting` requests are already waiting.
            Cancelled: `on_status` raised it, or the queue is closed.
        """
        ticket = object()
        with self._changed:
            if self.waiting >= self.max_waiting:
                raise QueueFullError(f"the queue is full, with {self.waiting} requests waiting; try again in a minute")
            self._tickets.append(ticket)
        try:
            with self._changed:
                while self._tickets[0] is not ticket and not self.closed:
                    ahead = self._tickets.index(ticket)
                    on_status(f"Waiting for the device: {ahead} ahead of you", 0.0)
                    self._changed.wait(POLL_INTERVAL_S)
            self.raise_if_closed()
            yield
        finally:
            with self._changed:
                self._tickets.remove(ticket)
                self._changed.notify_all()

    def run(self, function: Callable[[], T]) -> T:
        """Call a function on the device's worker thread. The caller must hold the device.

        torch's backends keep buffers for each thread, so running models on Gradio's 40 threads would waste memory.
        """
        context = copy_context()  # Gradio identifies the session by context variables
        return self._executor.submit(context.run, function).result()

    def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Cancel all requests and wait for them, because torch aborts if Python exits during a computation."""
        self.closed = True
        with self._changed:
            self._changed.wait_for(lambda: not self._tickets, timeout_s)


class SessionRequests:
    """Tracks the active request of each browser session. Closing `page` in a browser cancels its request."""

    def __init__(self, page: gr.Blocks) -> None:
        self._current: dict[str | None, object] = {}
        page.unload(self.stop)

    def start(self, request: gr.Request) -> StatusFn:
        """Register a request, and cancel the session's previous one.

        Returns:
            A callback that updates the progress bar, and raises `Cancelled` once the request is canceled.
        """
        session = request.session_hash
        ticket = object()
        last_update = -POLL_INTERVAL_S
        self._current[session] = ticket
        progress = gr.Progress()

        def on_status(text: str, fraction: float) -> None:
            nonlocal last_update
            if self._current.get(session) is not ticket:
                raise Cancelled("canceled")
            if monotonic() - last_update >= POLL_INTERVAL_S:  # more frequent updates slow the browser down
                progress(fraction, desc=text)
                last_update = monotonic()

        return on_status

    def stop(self, request: gr.Request) -> None:
        """Cancel the active request of the session that sent `request`, if there is one."""
        self._current.pop(request.session_hash, None)
