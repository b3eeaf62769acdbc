"""Measure time, memory and FLOP/s on this machine.

On a CPU seconds are those of computing, which other processes change less than those of the clock.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path

import torch

from raftdiff.runtime.devices.precision import DTYPES

HAS_GPU = torch.cuda.is_available()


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
