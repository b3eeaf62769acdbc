"""Handle SIGTERM and Ctrl-C: stop at the next safe point, with all results on disk."""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

logger = logging.getLogger(__name__)

GRACE_S = 6.0  # seconds that a stage has to reach its next safe point


class Interrupted(BaseException):
    """The process was asked to stop. `exit_code` is 128 + the signal, as in shells; `advice` says how to continue."""

    def __init__(self, signum: int, advice: str = ""):
        super().__init__(f"stopped by {signal.Signals(signum).name}" + (f"; {advice}" if advice else ""))
        self.signum = signum
        self.exit_code = 128 + signum


class StopRequest:
    """Whether the process was asked to stop. Stages check it at their safe points."""

    def __init__(self) -> None:
        self.signum: int | None = None
        self.is_deferred = False

    def __bool__(self) -> bool:
        return self.signum is not None

    def check(self) -> None:
        """Raise Interrupted if the process was asked to stop."""
        if self.signum is not None:
            raise Interrupted(self.signum)

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Context manager in which the grace period does not end. A second signal still stops the process.

        It is for work that takes longer on a large model, and without which progress is lost: a training step, a
        checkpoint, the last copy of the run folder.
        """
        was_deferred = self.is_deferred
        self.is_deferred = True
        try:
            yield
        finally:
            self.is_deferred = was_deferred


@contextmanager
def handle_stop_signals() -> Iterator[StopRequest]:
    """Context in which SIGTERM and SIGINT stop the process at its next safe point.

    A second signal, or GRACE_S seconds without a safe point outside `StopRequest.deferred`, stops it at once. Files on
    disk are complete at every moment, so only the unfinished part of a stage is lost.

    Only the main thread of a process receives signals. In other threads the request is never set.
    """
    request = StopRequest()
    if threading.current_thread() is not threading.main_thread():
        yield request
        return

    announced = False

    def request_stop(signum: int, frame: object) -> None:
        if request:
            raise Interrupted(signum)
        request.signum = signum
        signal.setitimer(signal.ITIMER_REAL, GRACE_S)

    def stop_now(signum: int, frame: object) -> None:
        nonlocal announced
        assert request.signum is not None
        if not request.is_deferred:
            raise Interrupted(request.signum)
        if not announced:
            announced = True
            logger.warning("stopping once the training progress is saved; press Ctrl-C again to stop at once")
        signal.setitimer(signal.ITIMER_REAL, GRACE_S)

    handlers = {signal.SIGALRM: stop_now, signal.SIGTERM: request_stop, signal.SIGINT: request_stop}
    previous: dict[int, Callable | int | None] = {s: signal.signal(s, handler) for s, handler in handlers.items()}
    try:
        yield request
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        for signum, handler in previous.items():
            signal.signal(signum, handler)
