"""Describe this machine, and measure time and memory on it."""

from __future__ import annotations

import os
import platform
import time
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil
import torch

import raftdiff
from raftdiff.core.errors import UnsupportedDeviceError

HAS_GPU = torch.cuda.is_available()
IS_SIMULATED = HAS_GPU and "SIMULATED_GPU_COUNT" in os.environ
LIBRARIES = ("torch", "diffusers", "transformers", "peft", "accelerate")
NUM_WARMUP_CALLS = 2  # they compile, and fill the caches of the GPU's libraries
NUM_TIMED_CALLS = 3


def describe_machine() -> dict[str, Any]:
    """Describe the GPU, the host and the versions, without anything that identifies the user.

    Raises:
        UnsupportedDeviceError: there is no GPU.
    """
    if not HAS_GPU:
        raise UnsupportedDeviceError("torch sees no GPU here; `raftdiff doctor` may say why")
    properties = torch.cuda.get_device_properties()
    versions = {"raftdiff": raftdiff.__version__, "python": platform.python_version(), "cuda": torch.version.cuda}
    return {
        "gpu": properties.name,
        "gpu_is_simulated": IS_SIMULATED,
        "gpu_memory_gb": round(properties.total_memory / 1e9, 1),
        "compute_capability": f"{properties.major}.{properties.minor}",
        "system": "WSL" if "microsoft" in platform.release().lower() else platform.system(),
        "cpu_cores": os.cpu_count(),
        "host_memory_gb": round(psutil.virtual_memory().total / 1e9, 1),
        "versions": versions | {name: version(name) for name in LIBRARIES},
    }


def time_calls(function: Callable[[], object]) -> float:
    """Return the mean seconds of a call that computes on the GPU, after a warm-up."""
    for _ in range(NUM_WARMUP_CALLS):
        function()
    torch.cuda.synchronize()
    start = time.perf_counter()
    for _ in range(NUM_TIMED_CALLS):
        function()
    torch.cuda.synchronize()
    return (time.perf_counter() - start) / NUM_TIMED_CALLS


def get_memory_usage(peak: bool = False) -> float:
    """Return the bytes of the GPU's allocator or, without a GPU, of resident memory (Linux): now, or at the peak."""
    if HAS_GPU:
        return torch.cuda.max_memory_allocated() if peak else torch.cuda.memory_allocated()
    name = "VmHWM" if peak else "VmRSS"
    [line] = [line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(name)]
    return float(line.split()[1]) * 1024
