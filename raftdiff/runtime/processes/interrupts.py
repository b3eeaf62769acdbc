"""Handle SIGTERM and Ctrl-C: stop at the next safe point, with all results on disk."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

logger = logging.getLogger(__name__)

GRACE_S = 6.0  # seconds that a stage has to reach its next safe point
STOP_FILE_ENV = "RAFTDIFF_STOP_FILE"
STOP_FILE_POLL_S = 0.2


class Interrupted(BaseException):
    """The exception that stops a run after SIGTERM or SIGINT.

    Attributes:
        exit_code: 128 + `signum`, as in shells.
    """

    def __init__(self, signum: int, advice: str = ""):
        message = f"stopped by {signal.Signals(signum).name}"
        if advice:
            message += f"; {advice}"
        super().__init__(message)
        self.signum = signum
        self.exit_code = 128 + signum


class StopRequest:
    """A flag that is true once the process has received a stop signal. Stages check it at their safe points."""

    def __init__(self) -> None:
        self.signum: int | None = None
        self.is_deferred = False

    def __bool__(self) -> bool:
        return self.signum is not None

    def check(self) -> None:
        """Stop here if a stop signal was received.

        Raises:
            Interrupted: the process has received a stop signal.
        """
        if self.signum is not None:
            raise Interrupted(self.signum)

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Context manager that extends the grace period until it exits. A second signal still stops the process.

        Use it for work that can take longer than `GRACE_S` and must finish to save progress: a training step, a
        checkpoint, or the last upload of the run folder.
        """
        was_deferred = self.is_deferred
        self.is_deferred = True
        try:
            yield
        finally:
            self.is_deferred = was_deferred


@contextmanager
def handle_stop_signals() -> Iterator[StopRequest]:
    """Context manager in which SIGTERM and SIGINT stop the process at its next safe point.

    A safe point is where a stage checks the flag. The process stops immediately on a second signal, or if it reaches no
    safe point within `GRACE_S` seconds, unless it is inside `StopRequest.deferred`.

    Files on disk are complete at every moment, so only the unfinished part of a stage is lost.

    Yields:
        The flag to check at safe points. Only the main thread receives signals, so in other threads it is never set.

    Raises:
        Interrupted: a second signal arrived, or the grace period ended.
    """
    request = StopRequest()
    if threading.current_thread() is not threading.main_thread():
        yield request
        return

    finished = threading.Event()
    watchdog = threading.Thread(target=_enforce_grace_period, args=(request, finished), daemon=True)

    def request_stop(signum: int, frame: object) -> None:
        if request:
            raise Interrupted(signum)
        request.signum = signum
        watchdog.start()

    previous_handlers = {signum: signal.signal(signum, request_stop) for signum in (signal.SIGTERM, signal.SIGINT)}
    try:
        try:
            yield request
        finally:
            finished.set()
            if watchdog.is_alive():
                watchdog.join()  # a signal that it is just sending must still find our handler
    finally:
        for signum, previous_handler in previous_handlers.items():
            signal.signal(signum, previous_handler)


def _enforce_grace_period(request: StopRequest, finished: threading.Event) -> None:
    """Send a second signal after `GRACE_S`, or after the first multiple of it at which no work is deferred."""
    has_warned = False
    while not finished.wait(GRACE_S):
        if not request.is_deferred:
            assert request.signum is not None
            _signal_main_thread(request.signum)
            return
        if not has_warned:
            has_warned = True
            logger.warning("stopping once the training progress is saved; press Ctrl-C again to stop at once")


def watch_stop_file() -> None:
    """Send this process SIGTERM as soon as the file named by `STOP_FILE_ENV` exists, if that variable is set.

    On Windows, another process cannot send it a signal that it could handle.
    """
    path = os.environ.get(STOP_FILE_ENV)
    if not path:
        return

    def watch() -> None:
        while not os.path.exists(path):
            time.sleep(STOP_FILE_POLL_S)
        _signal_main_thread(signal.SIGTERM)

    threading.Thread(target=watch, daemon=True).start()


def _signal_main_thread(signum: int) -> None:
    if sys.platform == "win32":
        signal.raise_signal(signum)
    else:  # this also ends a wait of the main thread
        signal.pthread_kill(threading.main_thread().ident or 0, signum)
