"""Measure the cost of each stage."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from raftdiff.core.types import RoundReport, StageCost

UNBUDGETED_STAGES = ("evaluate", "preview")  # they show a model, and do not train it


@dataclass
class _OpenStage:
    name: str
    time: float
    work: Counter[str]


class CostTracker:
    """An accumulator of the wall-clock time and the work of each stage.

    Args:
        count: returns the running totals of work, by field of `StageCost`: `passes`, `decodes` and `scorings`.
    """

    def __init__(self, count: Callable[[], Mapping[str, int]]):
        self._count = count
        self._costs: dict[str, StageCost] = {}
        self._open_stages: list[_OpenStage] = []

    @contextmanager
    def stage(self, name: str) -> Iterator[None]:
        """Context manager that adds the cost of its block to a stage."""
        stage = _OpenStage(name, time.perf_counter(), Counter(self._count()))
        self._open_stages.append(stage)
        try:
            yield
        finally:
            self._update(self._open_stages.pop())

    def _update(self, stage: _OpenStage) -> None:
        """Add what a stage has cost since it started or was last updated."""
        now = time.perf_counter()
        work = Counter(self._count())
        self.add(StageCost(stage=stage.name, seconds=now - stage.time, **(work - stage.work)))
        stage.time = now
        stage.work = work

    def add(self, cost: StageCost) -> None:
        """Add a cost to its stage."""
        earlier = self._costs.get(cost.stage, StageCost(stage=cost.stage, seconds=0.0))
        self._costs[cost.stage] = StageCost(
            stage=cost.stage,
            seconds=earlier.seconds + cost.seconds,
            passes=earlier.passes + cost.passes,
            decodes=earlier.decodes + cost.decodes,
            scorings=earlier.scorings + cost.scorings,
        )

    def list_costs(self) -> list[StageCost]:
        """Return the cost of each stage since the last `reset`, including those in progress."""
        for stage in self._open_stages:
            self._update(stage)
        return list(self._costs.values())

    def reset(self) -> None:
        """Forget all costs."""
        self._costs = {}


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


def sum_stage_costs(reports: Sequence[RoundReport]) -> list[StageCost]:
    """Sum the cost of each stage over the rounds, in the order in which the stages first ran."""
    tracker = CostTracker(dict)
    for report in reports:
        for cost in report.costs:
            tracker.add(cost)
    return tracker.list_costs()


def list_training_costs(reports: Sequence[RoundReport]) -> list[StageCost]:
    """List the costs of rounds, excluding evaluations and previews."""
    return [cost for report in reports for cost in report.costs if cost.stage not in UNBUDGETED_STAGES]


def count_training_passes(reports: Sequence[RoundReport]) -> int:
    """Count the denoiser passes of a run, excluding evaluations and previews."""
    return sum(cost.passes for cost in list_training_costs(reports))
