"""Track the GPU memory and the host memory of a process, by stage."""

from __future__ import annotations

import ctypes
import os
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from threading import Thread

import psutil
import torch

from tools.simulated_gpu.memory import runtime_variable

POLL_INTERVAL_S = 0.5
MAX_RESIDENT_BYTES = 10e9  # of this machine; beyond it the simulation has begun to write the weights


@dataclass
class Usage:
    """Bytes of GPU memory that tensors take, and of host memory that the process asks for."""

    gpu: int = 0
    host: int = 0

    @classmethod
    def max(cls, usages: Iterable[Usage]) -> Usage:
        """Return the highest usage of each kind of memory."""
        usages = list(usages)
        return cls(gpu=max(usage.gpu for usage in usages), host=max(usage.host for usage in usages))


class UsageTracker:
    """Records the peak usage of each stage. Host memory is sampled by a thread, so it may miss a short peak.

    Attributes:
        stage: The current stage.
        peaks: The peak usage, by stage.
    """

    def __init__(self) -> None:
        self.stage = "load"
        self.peaks: dict[str, Usage] = defaultdict(Usage)
        self._interpreter_bytes = _resident_bytes() - _malloc_bytes()
        Thread(target=self._poll_host_memory, daemon=True).start()

    @contextmanager
    def track(self, stage: str) -> Iterator[None]:
        """Context manager that attributes the usage inside it to `stage`."""
        outer_stage = self.stage
        self.record_peaks()
        self.stage = stage
        try:
            yield
        finally:
            self.record_peaks()
            self.stage = outer_stage

    def current(self) -> Usage:
        """Return the usage at this moment."""
        return Usage(gpu=torch.cuda.memory_allocated(), host=self._host_bytes())

    def record_peaks(self) -> None:
        """Add the usage since the last call to the current stage."""
        self._record_host_memory()
        if torch.cuda.is_initialized():
            peak = self.peaks[self.stage]
            peak.gpu = max(peak.gpu, torch.cuda.max_memory_allocated())
            torch.cuda.reset_peak_memory_stats()

    def _host_bytes(self) -> int:
        """Count what was allocated, whether the simulation wrote it or not. Memory-mapped files are not counted."""
        return self._interpreter_bytes + _malloc_bytes() + runtime_variable("pinned_bytes").value

    def _record_host_memory(self) -> None:
        peak = self.peaks[self.stage]
        peak.host = max(peak.host, self._host_bytes())

    def _poll_host_memory(self) -> None:
        while _resident_bytes() < MAX_RESIDENT_BYTES:
            self._record_host_memory()
            time.sleep(POLL_INTERVAL_S)
        print(f"the simulation needs over {MAX_RESIDENT_BYTES / 1e9:g} GB of RAM in {self.stage}", file=sys.stderr)
        os._exit(1)


class _MallocInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in (
            "arena",
            "ordblks",
            "smblks",
            "hblks",
            "hblkhd",
            "usmblks",
            "fsmblks",
            "uordblks",
            "fordblks",
            "keepcost",
        )
    ]


def _malloc_bytes() -> int:
    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = _MallocInfo
    info = mallinfo2()
    return info.hblkhd + info.uordblks  # in mappings of their own, and in the heaps


def _resident_bytes() -> int:
    """Return the bytes that this process has written, without mapped files."""
    memory = psutil.Process().memory_info()
    return memory.rss - memory.shared
