"""A queue of training runs. Each run is a separate process, and each device trains one run at a time.

    runs/.training/
      .cuda-0                the name and PID of the last run on this device
      demo/run.yaml          the run's configuration
      demo/waiting           exists while the run is queued; the oldest starts next. It may hold a new number of rounds
      demo/started           the same file, once the run has left the queue
      demo/earlier_ends      the rounds with which it had ended when it was given more
      demo/progress.json     what its process is doing
      demo/stop              asks its process to stop
      demo/output.txt        the process's stdout and stderr

All state is on disk, so runs outlive the app, and a restarted app finds them again.
"""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread
from typing import Literal

import psutil
import torch
from filelock import BaseFileLock, FileLock

from raftdiff.app.runs import RunIndex, find_free_name, get_mtime
from raftdiff.config.loading import dump_config
from raftdiff.config.schema import RunConfig, check_folder_name
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths
from raftdiff.loop.folder.migration import check_resumable
from raftdiff.reporting.display import PROGRESS_FILE_ENV
from raftdiff.reporting.progress import Progress
from raftdiff.runtime.processes.interrupts import STOP_FILE_ENV
from raftdiff.storage.files import write_file
from raftdiff.storage.lock import is_locked
from raftdiff.storage.run_status import needs_resume, read_failed_stage

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 1.0  # between checks for a free device
MAX_OUTPUT_LENGTH = 4_000  # characters of a process's output to show

Status = Literal["waiting", "training", "stopping", "stopped", "failed", "finished"]
ACTIVE_STATUSES: tuple[Status, ...] = ("waiting", "training", "stopping")


def list_training_devices(app_device: str) -> list[str]:
    """List the devices that are available for training.

    Returns:
        All CUDA devices with the app's last, or only `app_device` if it is not a CUDA device.
    """
    if not app_device.startswith("cuda"):
        return [app_device]
    if app_device == "cuda":
        app_device = "cuda:0"
    devices = [f"cuda:{index}" for index in range(torch.cuda.device_count())]
    return sorted(devices, key=lambda device: device == app_device)


class TrainingQueue:
    """Queues, starts and stops the runs in the folder `runs`. `devices` are in order of preference."""

    def __init__(self, runs: Path, devices: Sequence[str]):
        self.runs = runs
        self.folder = runs / ".training"
        self.devices = list(devices)
        self._processes: list[subprocess.Popen] = []
        for file in map(self._get_device_file, self.devices):
            earlier = file.with_name(file.name.removeprefix("."))  # up to 0.8.0, where it took the name of a run
            if earlier.is_file():
                earlier.replace(file)

    def list_running(self) -> dict[str, str]:
        """Return the name of the run on each busy device."""
        running = {}
        for device in self.devices:
            with suppress(OSError, ValueError, psutil.Error):  # no run has used it, or the process has ended
                name, pid = json.loads(self._get_device_file(device).read_bytes())
                # The system reuses PIDs, but only this run's process has its stop file.
                if psutil.Process(pid).environ().get(STOP_FILE_ENV) == str(self._get_stop_file(name)):
                    running[device] = name
        return running

    def list_active(self) -> list[str]:
        """Return the names of the running runs, and then of the waiting ones in order."""
        waiting = self._list_waiting()  # first, so that a run that starts meanwhile is not missed
        return list(dict.fromkeys([*self.list_running().values(), *waiting]))

    def list_runs(self) -> list[str]:
        """Return the names of the active runs, and then of those that have ended, newest first."""
        active = self.list_active()
        started = sorted(self.folder.glob("*/started"), key=get_mtime, reverse=True)
        return list(dict.fromkeys([*active, *(path.parent.name for path in started)]))

    def get_status(self, name: str) -> Status:
        """Return the status of a run, which may have been started outside the app."""
        is_waiting = name in self._list_waiting()  # first, as in `list_active`
        if name in self.list_running().values():
            return "stopping" if self.was_stopped(name) else "training"
        if is_waiting:
            return "waiting"
        paths = RunPaths(self.runs / name)
        if is_locked(paths.lock):
            return "training"
        started_at = get_mtime(self.folder / name / "started")
        has_exported = get_mtime(paths.lora) >= started_at
        if started_at and not self.was_stopped(name) and (not has_exported or read_failed_stage(paths.folder)):
            return "failed"
        return "stopped" if needs_resume(paths.folder) else "finished"

    def was_stopped(self, name: str) -> bool:
        """Return whether `stop` was called since the run was last started."""
        return self._get_stop_file(name).exists()

    def read_progress(self, name: str) -> Progress:
        """Return the latest progress of a run's process. Until that reports any, it is loading."""
        with suppress(OSError, ValueError):
            return Progress(**json.loads((self.folder / name / "progress.json").read_bytes()))
        return Progress(started_at=get_mtime(self.folder / name / "output.txt") / 1e9)

    def list_config_files(self) -> list[Path]:
        """Return the configuration files of the runs that exist, and of those that are yet to start."""
        started = RunIndex(self.runs).list_config_files()
        queued = [self.folder / name / "run.yaml" for name in self.list_runs() if not self.read_progress(name).round]
        return [file for file in (*started, *queued) if file.is_file()]

    def accepts_name(self, name: str) -> bool:
        """Return whether a run can be queued. One in a subfolder, as of `raftdiff compare`, cannot."""
        try:
            check_folder_name("name", name)
        except ConfigError:
            return False
        return True

    def make_unique_name(self, name: str) -> str:
        """Return `name`, with a suffix such as `-2` if a run already has it."""
        return find_free_name(name, lambda each: (self.runs / each).exists() or (self.folder / each).exists())

    def add(self, config: RunConfig) -> None:
        """Queue a new run.

        Raises:
            ConfigError: a run with this name already exists.
        """
        if config.folder.exists() or config.name in self.list_active():
            raise ConfigError(f"a run named {config.name!r} already exists; choose another name")
        (self.folder / config.name / "earlier_ends").unlink(missing_ok=True)  # of a deleted run with this name
        write_file(self.folder / config.name / "run.yaml", dump_config(config).encode())
        write_file(self.folder / config.name / "waiting", b"")

    def resume(self, name: str, rounds: int | None = None) -> None:
        """Queue a run again, which may have been started outside the app. `rounds` is its new total.

        Raises:
            ConfigError: the run does not exist, or is already waiting or running.
            ResumeError: it is from a version whose runs do not resume.
        """
        check_folder_name("name", name)
        if (status := self.get_status(name)) in ACTIVE_STATUSES:
            raise ConfigError(f"{name} is still {status}")
        if name not in self.list_runs() and not RunPaths(self.runs / name).has_run:
            raise ConfigError(f"there is no run {name!r} to resume")
        check_resumable(self.runs / name)
        write_file(self.folder / name / "waiting", str(rounds or "").encode())

    def extend(self, name: str, rounds_done: int, num_rounds: int) -> None:
        """Queue a finished run for `num_rounds` more, and remember where it had ended. See `resume` for errors."""
        self.resume(name, rounds_done + num_rounds)
        ends = sorted({*self.list_earlier_ends(name), rounds_done})
        write_file(self.folder / name / "earlier_ends", " ".join(map(str, ends)).encode())

    def list_earlier_ends(self, name: str) -> list[int]:
        """List the rounds after which `extend` was called, in order."""
        with suppress(OSError, ValueError):
            return [int(round) for round in (self.folder / name / "earlier_ends").read_bytes().split()]
        return []

    def stop(self, name: str) -> None:
        """Stop a run so that it can be resumed: a waiting one at once, a running one at its next safe point.

        Raises:
            ConfigError: the run is neither waiting nor running.
        """
        check_folder_name("name", name)
        with self._hold_mutex():
            if name not in self.list_active():
                raise ConfigError(f"{name} has ended, or was not started from the app")
            write_file(self._get_stop_file(name), b"")
            self._dequeue(name)

    def read_output(self, name: str) -> str:
        """Read a run's console output.

        Returns:
            The last `MAX_OUTPUT_LENGTH` bytes as text, or an empty string if the app has not started the run.

        Raises:
            ConfigError: `name` is not a valid folder name.
        """
        check_folder_name("name", name)
        with suppress(FileNotFoundError), (self.folder / name / "output.txt").open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - MAX_OUTPUT_LENGTH))
            return file.read().decode(errors="replace")
        return ""

    # -- processes ------------------------------------------------------------------------------------------------

    @contextmanager
    def run_scheduler(self) -> Iterator[None]:
        """Context manager that starts waiting runs from a background thread. Started runs continue after it exits."""
        closed = Event()

        def poll() -> None:
            while not closed.wait(POLL_INTERVAL_S):
                try:
                    self.start_next()
                except Exception:  # such as a full disk; the next attempt may succeed
                    logger.exception("cannot start the next run")

        thread = Thread(target=poll, daemon=True)
        thread.start()
        try:
            yield
        finally:
            closed.set()
            thread.join()

    def start_next(self) -> None:
        """Start the next waiting run on each free device."""
        self._processes = [process for process in self._processes if process.poll() is None]
        if not self._list_waiting():
            return
        with self._hold_mutex():
            running = self.list_running()
            free_devices = [device for device in self.devices if device not in running]
            for device, name in zip(free_devices, self._list_waiting(), strict=False):
                try:
                    self._start(name, device)
                finally:  # after the start, so that the run never seems to have ended
                    self._dequeue(name)

    def _dequeue(self, name: str) -> None:
        with suppress(FileNotFoundError):
            (self.folder / name / "waiting").replace(self.folder / name / "started")

    def _start(self, name: str, device: str) -> None:
        stop_file = self._get_stop_file(name)
        stop_file.unlink(missing_ok=True)
        progress_file = stop_file.with_name("progress.json")
        progress_file.unlink(missing_ok=True)
        files = {STOP_FILE_ENV: str(stop_file), PROGRESS_FILE_ENV: str(progress_file)}
        with (self.folder / name / "output.txt").open("wb") as output:
            process = subprocess.Popen(
                self._command(name),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=os.environ | self._get_device_env(device) | files,
                start_new_session=True,  # so that Ctrl-C stops only the app
                creationflags=getattr(subprocess, "CREATE_NO_WINDOW", 0),  # the same on Windows: another console
            )
        self._processes.append(process)
        deadline = time.monotonic() + POLL_INTERVAL_S
        write_file(self._get_device_file(device), json.dumps([name, process.pid]).encode())
        while process.poll() is None and device not in self.list_running() and time.monotonic() < deadline:
            time.sleep(0.01)  # a new process shows its environment only after a moment

    def _command(self, name: str) -> list[str]:
        if RunPaths(self.runs / name).has_run:
            rounds = (self.folder / name / "waiting").read_text(encoding="utf-8")
            options = [f"--rounds={rounds}"] if rounds else []
            return [sys.executable, "-m", "raftdiff", "resume", str(self.runs / name), *options]
        return [sys.executable, "-m", "raftdiff.train", str(self.folder / name / "run.yaml")]

    def _get_device_env(self, device: str) -> dict[str, str]:
        """Return environment variables that restrict a process to one GPU, so its configuration need not name one."""
        if len(self.devices) == 1:
            return {}
        index = int(device.partition(":")[2])
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        return {"CUDA_VISIBLE_DEVICES": visible.split(",")[index] if visible else str(index)}

    # -- files ----------------------------------------------------------------------------------------------------

    def _list_waiting(self) -> list[str]:
        return [path.parent.name for path in sorted(self.folder.glob("*/waiting"), key=get_mtime)]

    def _hold_mutex(self) -> BaseFileLock:
        """Return a lock against other threads and apps that start runs or take them out of the queue."""
        return FileLock(self.folder / ".lock", preserve_lock_file=True)

    def _get_device_file(self, device: str) -> Path:
        return self.folder / f".{device.replace(':', '-')}"

    def _get_stop_file(self, name: str) -> Path:
        return self.folder.resolve() / name / "stop"
