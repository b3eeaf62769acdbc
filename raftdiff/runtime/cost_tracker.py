"""Measure the cost of each stage."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from raftdiff.core.types import RoundReport, StageCost


class CostTracker:
    """The cost of each stage.

    Args:
        count: returns the work so far, by the names of its kinds in `StageCost`.
    """

    def __init__(self, count: Callable[[], Mapping[str, int]]):
        self._count = count
        self._seconds: dict[str, float] = {}
        self._totals: dict[str, Counter[str]] = {}

    @contextmanager
    def stage(self, name: str) -> Iterator[None]:
        """Add the cost of the block to the stage `name`."""
        start, before = time.perf_counter(), Counter(self._count())
        try:
            yield
        finally:
            self._seconds[name] = self._seconds.get(name, 0.0) + time.perf_counter() - start
            self._totals[name] = self._totals.get(name, Counter()) + Counter(self._count()) - before

    @property
    def passes(self) -> int:
        """Passes of all stages since the last `take`."""
        return sum(work["passes"] for work in self._totals.values())

    def take(self) -> tuple[StageCost, ...]:
        """Return the costs of the stages since the last call, in the order in which they started, and reset them."""
        costs = tuple(StageCost(stage=name, seconds=s, **self._totals[name]) for name, s in self._seconds.items())
        self._seconds, self._totals = {}, {}
        return costs


class TimeBudget:
    """Limits work that repeats to a share of the time, for work that takes longer each time it is done."""

    def __init__(self, share: float):
        self._share = share
        self._next = -math.inf

    @property
    def is_available(self) -> bool:
        return time.perf_counter() >= self._next

    @contextmanager
    def spend(self) -> Iterator[None]:
        """Measure the block. None is left until the block has taken less than the share again."""
        start = time.perf_counter()
        yield
        took = time.perf_counter() - start
        self._next = start + took / self._share


def count_training_passes(reports: Sequence[RoundReport]) -> int:
    """Denoiser passes of a run, without its evaluations."""
    return sum(cost.passes for report in reports for cost in report.costs if cost.stage != "evaluate")
