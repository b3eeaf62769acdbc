"""Measure the time, the GPU's utilization and the peak memory of each stage of a run."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import fmean
from threading import Event, Thread
from typing import Any

import torch

from raftdiff.core.types import StageCost

POLL_INTERVAL_S = 0.05
OTHER = "other"  # the part of a round that no stage accounts for: checkpoints, the LoRA, statistics and the report


@dataclass
class _Stage:
    seconds: float = 0.0
    peak_bytes: int = 0
    reserved_bytes: int = 0
    utilizations: list[int] = field(default_factory=list)
    batches: Counter[tuple[str, int]] = field(default_factory=Counter)


class StageTimer:
    """Attributes all time to the stage that started last. It waits for the GPU only at the end of a round."""

    def __init__(self, stage: str):
        self._stages: dict[str, _Stage] = defaultdict(_Stage)
        self._current = self._stages[stage]
        self._start = time.perf_counter()
        torch.cuda.reset_peak_memory_stats()

    def start_stage(self, name: str) -> None:
        """End the current stage, and start or continue another one."""
        now = time.perf_counter()
        stage = self._current
        stage.seconds += now - self._start
        stage.peak_bytes = max(stage.peak_bytes, torch.cuda.max_memory_allocated())
        stage.reserved_bytes = max(stage.reserved_bytes, torch.cuda.max_memory_reserved())
        torch.cuda.reset_peak_memory_stats()
        self._current = self._stages[name]
        self._start = now

    def count_batch(self, num_rows: int) -> None:
        """Count a call of the denoiser."""
        self._current.batches["training" if torch.is_grad_enabled() else "forward", num_rows] += 1

    @contextmanager
    def poll_utilization(self) -> Iterator[None]:
        """Context manager that samples the percentage of time in which a kernel runs. It needs nvidia-ml-py.

        The driver averages over up to a second, so the figure of a shorter stage is partly that of the one before.
        """
        stop = Event()

        def poll() -> None:
            while not stop.wait(POLL_INTERVAL_S):
                self._current.utilizations.append(torch.cuda.utilization())

        thread = Thread(target=poll)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def end_round(self, costs: Sequence[StageCost]) -> dict[str, Any]:
        """Return the figures since the last call, with those of each stage in `stages`.

        Args:
            costs: the run's own records. They end with their stage, so their seconds replace those measured here.
        """
        torch.cuda.synchronize()
        self.start_stage(OTHER)
        stages = self._stages
        self._stages = defaultdict(_Stage)
        self._current = self._stages[OTHER]

        total = _summarize(list(stages.values()))
        figures = {}
        for name, stage in stages.items():
            if name == OTHER:
                continue
            batches = [{"pass": kind, "rows": rows, "calls": calls} for (kind, rows), calls in stage.batches.items()]
            figures[name] = _summarize([stage]) | {"batches": batches}
            if records := [cost for cost in costs if cost.stage == name]:
                for key in ("seconds", "passes", "decodes", "scorings"):
                    figures[name][key] = sum(getattr(cost, key) for cost in records)
        figures[OTHER] = {"seconds": total["seconds"] - sum(stage["seconds"] for stage in figures.values())}
        return total | {"stages": figures}


def _summarize(stages: Sequence[_Stage]) -> dict[str, Any]:
    utilizations = [value for stage in stages for value in stage.utilizations]
    return {
        "seconds": sum(stage.seconds for stage in stages),
        "busy_percent": fmean(utilizations) if utilizations else None,
        "peak_gb": max(stage.peak_bytes for stage in stages) / 1e9,
        "reserved_gb": max(stage.reserved_bytes for stage in stages) / 1e9,
    }
