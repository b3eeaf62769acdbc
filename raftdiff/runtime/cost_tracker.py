"""Measure the cost of each stage."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from raftdiff.core.types import RoundReport, StageCost


class CostTracker:
    """An accumulator of the wall-clock time and the work of each stage.

    Args:
        count: returns the running totals of work, by field of `StageCost`: `passes`, `decodes` and `scorings`.
    """

    def __init__(self, count: Callable[[], Mapping[str, int]]):
        self._count = count
        self._seconds: dict[str, float] = {}
        self._totals: dict[str, Counter[str]] = {}

    @contextmanager
    def stage(self, name: str) -> Iterator[None]:
        """Context manager that adds the cost of its block to a stage.

        Args:
            name: the name of the stage.
        """
        start = time.perf_counter()
        work_before = Counter(self._count())
        try:
            yield
        finally:
            self._seconds[name] = self._seconds.get(name, 0.0) + time.perf_counter() - start
            self._totals[name] = self._totals.get(name, Counter()) + Counter(self._count()) - work_before

    @property
    def passes(self) -> int:
        """The denoiser passes of all stages since the last `pop_costs`."""
        return sum(work["passes"] for work in self._totals.values())

    def pop_costs(self) -> tuple[StageCost, ...]:
        """Return the costs of the stages since the last call, in the order in which they started, and reset them."""
        costs = []
        for name, seconds in self._seconds.items():
            costs.append(StageCost(stage=name, seconds=seconds, **self._totals[name]))
        self._seconds = {}
        self._totals = {}
        return tuple(costs)


class TimeBudget:
    """A rate limiter for repeated work that takes longer each time.

    Args:
        fraction: the maximum fraction of wall-clock time to spend on the work, in (0, 1].
    """

    def __init__(self, fraction: float):
        self._fraction = fraction
        self._available_at = -math.inf

    @property
    def is_available(self) -> bool:
        """Whether enough time has passed to do the work again."""
        return time.perf_counter() >= self._available_at

    @contextmanager
    def spend(self) -> Iterator[None]:
        """Context manager that times its block, and makes the budget unavailable for a proportional time."""
        start = time.perf_counter()
        yield
        elapsed = time.perf_counter() - start
        self._available_at = start + elapsed / self._fraction


def count_training_passes(reports: Sequence[RoundReport]) -> int:
    """Count the denoiser passes of a run, excluding evaluation.

    Args:
        reports: the reports of its rounds.

    Returns:
        The sum of `StageCost.passes` over all other stages.
    """
    total = 0
    for report in reports:
        total += sum(cost.passes for cost in report.costs if cost.stage != "evaluate")
    return total
