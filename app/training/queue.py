"""The queue of runs that the app starts: one at a time on each device, each in a process of its own.

    runs/.training/
      cuda-0                 the run that has the device, and its process; locked as long as this process lives
      demo/run.yaml          the settings that the run starts with
      demo/waiting           exists while the run waits; the oldest is next
      demo/output.txt        what the process prints

Everything is on disk, so runs go on without the app, and an app that starts later finds them.
"""

from __future__ import annotations

import fcntl
import json
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Event, RLock, Thread
from typing import BinaryIO

import torch

from raftdiff.config.loading import dump_config
from raftdiff.config.schema import RunConfig, check_folder_name
from raftdiff.core.errors import ConfigError
from raftdiff.storage.files import remove, write_file
from raftdiff.storage.metrics import is_finished

logger = logging.getLogger(__name__)

SECONDS = 1.0  # between checks for a free device
MAX_OUTPUT_LENGTH = 4_000  # characters of a process's output to show


def list_training_devices(own: str) -> list[str]:
    """List the devices that can train. The app's own device, which has its models, is the last one."""
    if not own.startswith("cuda"):
        return [own]
    others = [f"cuda:{i}" for i in range(torch.cuda.device_count())]
    return sorted(others, key=lambda device: device == (own if ":" in own else "cuda:0"))


@dataclass(frozen=True, kw_only=True)
class QueuedRun:
    """A run that the app started or will start.

    QueuedRun(name="demo", ahead=2) waits for two others; QueuedRun(name="demo", device="cuda:0") is training.
    """

    name: str
    device: str | None = None
    """Where it trains, or None if it does not."""
    ahead: int | None = None
    """How many runs come first, or None if it does not wait."""

    @property
    def ended(self) -> bool:
        return self.device is None and self.ahead is None


class TrainingQueue:
    """The queue in a folder of runs.

    Args:
        devices: each trains one run at a time. Those that come first are used first.
    """

    def __init__(self, runs: Path, devices: Sequence[str]):
        self.runs, self.folder, self.devices = runs, runs / ".training", list(devices)
        self._started: list[subprocess.Popen] = []
        self._lock = RLock()

    def queued(self) -> dict[str, QueuedRun]:
        """The runs by name: those that train, those that wait in their order, and the others, the latest first."""
        runs = {name: QueuedRun(name=name, device=device) for device, (name, _) in self._training().items()}
        for path in self._waiting():
            runs.setdefault(path.parent.name, QueuedRun(name=path.parent.name, ahead=len(runs)))
        for path in sorted(self.folder.glob("*/output.txt"), key=_written, reverse=True):
            runs.setdefault(path.parent.name, QueuedRun(name=path.parent.name))
        return runs

    def free_name(self, name: str) -> str:
        """Add a number to a name if there is a run of this name."""
        names = (name, *(f"{name}-{i}" for i in range(2, 10_000)))
        return next(name for name in names if not ((self.runs / name).exists() or (self.folder / name).exists()))

    def add(self, config: RunConfig) -> None:
        """Let a new run wait for a device.

        Raises:
            ConfigError: there is a run of this name.
        """
        queued = self.queued().get(config.name)
        if config.folder.exists() or (queued and not queued.ended):
            raise ConfigError(f"there is a run named {config.name!r} already; choose another name")
        write_file(self.folder / config.name / "run.yaml", dump_config(config).encode())
        write_file(self.folder / config.name / "waiting", b"")

    def resume(self, name: str) -> None:
        """Let a run that was interrupted wait for a device. It does not matter who started it.

        Raises:
            ConfigError: there is no such run, it is finished, or it waits or trains already.
        """
        check_folder_name("name", name)
        queued = self.queued().get(name)
        if queued and not queued.ended:
            raise ConfigError(f"{name} {'is still training or stopping' if queued.device else 'waits already'}")
        if is_finished(self.runs / name):
            raise ConfigError(f"{name} is finished; `raftdiff resume {self.runs / name} --rounds N` adds rounds")
        if not queued and not (self.runs / name / "config.yaml").exists():
            raise ConfigError(f"there is no run {name!r} to resume")
        write_file(self.folder / name / "waiting", b"")

    def stop(self, name: str) -> None:
        """Take a run out of the queue, or ask its process to stop at the next safe point.

        Raises:
            ConfigError: it neither waits nor trains.
        """
        check_folder_name("name", name)
        with suppress(FileNotFoundError):
            (self.folder / name / "waiting").unlink()
            if not (self.runs / name).exists():
                remove(self.folder / name)
            return
        for running, process in self._training().values():
            if running == name:
                os.kill(process, signal.SIGTERM)
                return
        raise ConfigError(f"{name} was not started here, or has ended")

    def output(self, name: str) -> str:
        """The end of what a run's process printed."""
        check_folder_name("name", name)
        with suppress(FileNotFoundError), (self.folder / name / "output.txt").open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - MAX_OUTPUT_LENGTH))
            return file.read().decode(errors="replace")
        return ""

    # -- processes ------------------------------------------------------------------------------------------------

    @contextmanager
    def run_scheduler(self) -> Iterator[None]:
        """Start waiting runs while the context is open. Those that train go on after it."""
        closed = Event()

        def tend() -> None:
            while not closed.wait(SECONDS):
                try:
                    self.start_next()
                except Exception:  # such as a full disk; the next attempt may succeed
                    logger.exception("cannot start the next run")

        thread = Thread(target=tend, daemon=True)
        thread.start()
        try:
            yield
        finally:
            closed.set()
            thread.join()

    def start_next(self) -> None:
        """Start the next waiting run on each free device."""
        with self._lock:
            self._started = [process for process in self._started if process.poll() is None]
            for device in self.devices:
                if not self._waiting():
                    return
                with self._hold(device) as lock:
                    if lock is None:
                        continue
                    for path in self._waiting():
                        try:
                            path.unlink()
                        except FileNotFoundError:  # another app has started it
                            continue
                        self._start(path.parent.name, device, lock)
                        break

    def _start(self, name: str, device: str, lock: BinaryIO) -> None:
        """Start a run in a process that inherits the lock on its device."""
        lock.truncate(0)
        with (self.folder / name / "output.txt").open("wb") as output:
            process = subprocess.Popen(
                self._command(name),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=os.environ | self._visible(device),
                pass_fds=[lock.fileno()],
                start_new_session=True,  # so that Ctrl-C stops only the app
            )
        lock.write(json.dumps([name, process.pid]).encode())
        self._started.append(process)

    def _command(self, name: str) -> list[str]:
        if (self.runs / name / "config.yaml").exists():
            return [sys.executable, "-m", "raftdiff", "resume", str(self.runs / name)]
        return [sys.executable, "-m", "raftdiff.train", str(self.folder / name / "run.yaml")]

    def _visible(self, device: str) -> dict[str, str]:
        """Environment in which a process sees only its GPU, so that the settings of a run name none."""
        if len(self.devices) == 1:
            return {}
        index = int(device.partition(":")[2])
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        return {"CUDA_VISIBLE_DEVICES": visible.split(",")[index] if visible else str(index)}

    # -- files ----------------------------------------------------------------------------------------------------

    def _waiting(self) -> list[Path]:
        return sorted(self.folder.glob("*/waiting"), key=_written)

    def _training(self) -> dict[str, tuple[str, int]]:
        """For each busy device, the run and its process."""
        busy = {}
        for device in self.devices:
            with self._lock, self._hold(device, fcntl.LOCK_SH) as lock:
                if lock is None:
                    with suppress(ValueError):  # another app is just starting it
                        name, process = json.loads(self._file(device).read_text())
                        busy[device] = (name, process)
        return busy

    @contextmanager
    def _hold(self, device: str, kind: int = fcntl.LOCK_EX) -> Iterator[BinaryIO | None]:
        """Open the file of a device and lock it. Yields None if a run has it.

        The lock belongs to the open file, and a process that inherits it keeps it after this context.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        with self._file(device).open("ab", buffering=0) as file:
            try:
                fcntl.flock(file, kind | fcntl.LOCK_NB)
                held = True
            except BlockingIOError:
                held = False
            yield file if held else None

    def _file(self, device: str) -> Path:
        return self.folder / device.replace(":", "-")


def _written(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:  # it was just started or removed
        return 0
