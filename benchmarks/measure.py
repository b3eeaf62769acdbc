"""Measure time, memory and FLOP/s on this machine, and print the results.

On a CPU seconds are those of computing, which other processes change less than those of the clock.
"""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch

from raftdiff.runtime.devices.precision import DTYPES

from .common import print_table

HAS_GPU = torch.cuda.is_available()


@dataclass(frozen=True, kw_only=True)
class Figure:
    """A line of a table."""

    model: str
    what: str
    value: float
    unit: str
    wanted: str = ""


def print_figures(figures: Sequence[Figure]) -> None:
    device = torch.cuda.get_device_name() if HAS_GPU else f"CPU, {torch.get_num_threads()} thread(s)"
    rows = [[f.model, f.what, f"{f.value:.4g} {f.unit}", f.wanted] for f in figures]
    print_table(f"\n{device}, torch {torch.__version__}", ["model", "what", "measured", "wanted"], rows)


def save_figures(figures: Sequence[Any], path: str) -> None:
    """Write dataclasses as JSON; an empty path writes nothing."""
    if path:
        Path(path).write_text(json.dumps([asdict(f) for f in figures], indent=1))


def time_interleaved(functions: Mapping[str, Callable[[], Any]], repeats: int) -> dict[str, float]:
    """The median seconds of each function. They are called one after the other in every repeat, and once before."""
    seconds: dict[str, list[float]] = {name: [] for name in functions}
    for _ in range(1 + repeats):
        for name, function in functions.items():
            began = clock()
            function()
            seconds[name].append(clock() - began)
    return {name: statistics.median(times[1:]) for name, times in seconds.items()}


def clock() -> float:
    if not HAS_GPU:
        return time.process_time()
    torch.cuda.synchronize()
    return time.perf_counter()


def get_memory_usage(peak: bool = False) -> float:
    """Bytes of the GPU's allocator or, without a GPU, of resident memory (Linux): now, or at most since
    `reset_peak_memory`."""
    if HAS_GPU:
        return torch.cuda.max_memory_allocated() if peak else torch.cuda.memory_allocated()
    name = "VmHWM" if peak else "VmRSS"
    [line] = [line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(name)]
    return float(line.split()[1]) * 1024


def reset_peak_memory() -> None:
    if HAS_GPU:
        torch.cuda.reset_peak_memory_stats()
    else:
        Path("/proc/self/clear_refs").write_text("5")


def measure_matmul_rate(dtype: str, size: int = 8192 if HAS_GPU else 1024) -> float:
    """Operations a second in the best of ten products of large square matrices."""
    device = "cuda" if HAS_GPU else "cpu"
    a, b = (torch.randn(size, size, device=device, dtype=DTYPES[dtype]) for _ in range(2))
    seconds = []
    for _ in range(11):
        began = clock()
        a @ b
        seconds.append(clock() - began)
    return 2 * size**3 / min(seconds[1:])


def make_optimizer_step(parameters: Sequence[torch.nn.Parameter]) -> Callable[[torch.Tensor], None]:
    """A function that updates the parameters by the gradient of a loss."""
    optimizer = torch.optim.AdamW(parameters, lr=1e-5)

    def step(loss: torch.Tensor) -> None:
        loss.backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)

    return step
