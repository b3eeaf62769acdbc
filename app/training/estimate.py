"""Plan runs for the start page.

`plan_run` is called in a worker process. It patches torch while it traces a model, which would break the app's threads
that generate images, and a probe's models and memory statistics must not mix with the app's.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from threading import Lock, Timer
from typing import TYPE_CHECKING

import torch

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import RaftdiffError
from raftdiff.planning.gpus import match_gpu_name
from raftdiff.planning.planner import plan_run
from raftdiff.planning.summary import describe_plan, list_warnings
from raftdiff.runtime.processes.programs import configure_log_messages, configure_logging

if TYPE_CHECKING:  # the worker imports this module, and does not need gradio
    from raftdiff.app.device import StatusFn

STATUS_INTERVAL_S = 0.2
IDLE_TIMEOUT_S = 300  # an idle worker holds about 1 GB of RAM


@dataclass(frozen=True)
class Estimate:
    """A plan as text."""

    sentences: Sequence[str]
    warnings: Sequence[str] = ()


def estimate_run(config: RunConfig, on_status: StatusFn, *, measure: bool) -> Estimate:
    """Plan a run for this machine. The caller must hold the device.

    Args:
        config: the settings of the run.
        on_status: called while the plan is computed.
        measure: whether to load the model and run a probe. Otherwise the time is computed.

    Raises:
        Cancelled: raised by `on_status`.
        RaftdiffError: the run cannot be planned.
    """
    status = "Estimating" if measure else "Estimating without a benchmark, because a run is training"
    with closing(_Worker(hide_gpus=False)) as worker:
        worker.submit(config, probe=measure)
        while not worker.connection.poll(STATUS_INTERVAL_S):
            on_status(status, 0.0)
        return worker.receive()


class LiveEstimator:
    """Plans runs while the user types, with a worker that stays alive between calls and never uses the GPU."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._worker: _Worker | None = None
        self._idle_timer = Timer(IDLE_TIMEOUT_S, self.close)

    def estimate(self, config: RunConfig) -> Estimate:
        """Plan a run without measuring anything. Only the first call for a model takes more than a moment.

        Returns:
            The plan for the data sheet of this machine's GPU if it is known, and otherwise for the default GPU.

        Raises:
            RaftdiffError: the run cannot be planned.
        """
        gpu = match_gpu_name(torch.cuda.get_device_name()) if torch.cuda.is_available() else None
        with self._lock:
            self._restart_idle_timer()
            if self._worker is None or not self._worker.process.is_alive():
                self._worker = _Worker(hide_gpus=True)
            self._worker.submit(config, gpu=gpu, probe=False)
            return self._worker.receive()

    def close(self) -> None:
        """Stop the worker. The next estimate starts a new one."""
        with self._lock:
            self._idle_timer.cancel()
            if self._worker is not None:
                self._worker.close()

    def _restart_idle_timer(self) -> None:
        self._idle_timer.cancel()
        self._idle_timer = Timer(IDLE_TIMEOUT_S, self.close)
        self._idle_timer.daemon = True
        self._idle_timer.start()


class _Worker:
    """A process that calls `plan_run`. Unlike a task of a `ProcessPoolExecutor`, a running call can be stopped."""

    def __init__(self, *, hide_gpus: bool) -> None:
        context = multiprocessing.get_context("spawn")  # forking is unsafe with threads and CUDA
        self.connection, child_connection = context.Pipe()
        self.process = context.Process(target=_serve, args=(child_connection, hide_gpus), daemon=True)
        self.process.start()
        child_connection.close()

    def submit(self, config: RunConfig, *, gpu: str | None = None, probe: bool) -> None:
        with suppress(ConnectionError):  # `receive` reports it
            self.connection.send((config, gpu, probe))

    def receive(self) -> Estimate:
        try:
            result = self.connection.recv()
        except (EOFError, ConnectionError):
            self.close()
            raise RaftdiffError("the estimate crashed, possibly for lack of memory; see the app's terminal") from None
        if isinstance(result, RaftdiffError):
            raise result
        return result

    def close(self) -> None:
        self.process.kill()
        self.process.join()
        self.connection.close()


def _serve(connection: Connection, hide_gpus: bool) -> None:
    """Answer the requests of a `_Worker` until the app exits."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the app handles Ctrl-C
    if hide_gpus:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""  # even fake CUDA tensors would create a CUDA context
    configure_log_messages()
    with suppress(EOFError, ConnectionError):
        while True:
            config, gpu, probe = connection.recv()
            connection.send(_make_estimate(config, gpu, probe))


def _make_estimate(config: RunConfig, gpu: str | None, probe: bool) -> Estimate | RaftdiffError:
    try:
        plan = plan_run(config, gpu=gpu, probe=probe, before_probe=configure_logging)
    except (RaftdiffError, OSError) as error:
        return RaftdiffError(str(error))
    return Estimate(describe_plan(plan), list_warnings(plan))
