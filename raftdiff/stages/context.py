"""What generating, scoring and evaluating need in a process, with or without a run folder."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Protocol

from accelerate import Accelerator

from raftdiff.config.schema import RunConfig
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import RoundReport, Sample, StageCost
from raftdiff.runtime.cost_tracker import CostTracker, TimeBudget
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.processes.interrupts import StopRequest
from raftdiff.runtime.processes.reductions import all_reduce_sum
from raftdiff.storage.background import BackgroundWriter
from raftdiff.storage.samples import SampleStore, open_evaluation_store
from raftdiff.verdict.diversity import Signature

logger = logging.getLogger(__name__)

MAX_REPORT_TIME_FRACTION = 0.05  # of a run's time; the report covers all rounds, so it takes longer after each


class Display(Protocol):
    """A progress display for a run. By default, it only logs messages."""

    def stage(self, round: int, name: str, total: int) -> None:
        """Show that a stage has started.

        Args:
            round: the round that the stage belongs to.
            name: the name of the stage, such as `sample` or `train`. `raftdiff.reporting.progress` lists them.
            total: the number of items in the stage, such as samples or optimizer steps.
        """
        return None

    def advance(self, count: int = 1, metrics: Mapping[str, float] | None = None) -> None:
        """Advance the current stage.

        Args:
            count: the number of items finished since the last call.
            metrics: in training, the metrics of the last optimizer step.
        """
        return None

    def on_config(self, config: RunConfig) -> None:
        """Take note of the resolved settings, such as the number of rounds."""
        return None

    def on_forecast(self, min_seconds: float, max_seconds: float, *, is_final: bool) -> None:
        """Take note of the time left, after each round and before each look of the final evaluation.

        Args:
            min_seconds: the time until the end of the run, if the final evaluation takes no further seeds.
            max_seconds: the same if it takes all of them.
            is_final: whether the next stages belong to the final evaluation.
        """
        return None

    def on_round_end(self, report: RoundReport) -> None:
        """Show the result of a round."""
        return None

    def log(self, message: str) -> None:
        """Show a message."""
        logger.info(message)


class LoggingDisplay(Display):
    """A display without progress bars; messages go to the log."""


BaseImageCache = Callable[["Context", Sequence[Sample], SampleStore, float], AbstractContextManager[None]]
"""Returns a context manager in which the base model generates these jobs into a store, at a guidance scale."""


@dataclass(kw_only=True)
class Context:
    """Where the stages run: their settings, processes, run folder, progress display and stop request.

    Creating one does not touch the run folder. Copies, such as `quiet`, share its lock, writer and report budget.
    """

    config: RunConfig
    accelerator: Accelerator
    batcher: AdaptiveBatcher
    """Splits the passes that measure the policy. All of them keep the size that fits."""
    display: Display = field(default_factory=LoggingDisplay)
    stop: StopRequest = field(default_factory=StopRequest)
    """The stop request, which stages check at their safe points."""
    cost_tracker: CostTracker = field(default_factory=lambda: CostTracker(dict))
    writer: BackgroundWriter = field(default_factory=BackgroundWriter)
    """Writes samples and checkpoints. Wait for it before reading them, or writing what depends on them."""
    cache_base_images: BaseImageCache | None = None
    on_read_held_out: Callable[[Sequence[Sample]], None] | None = None
    """Gets the batches that an evaluation decodes at its first guidance scale. Each sample is in one process."""
    open_evaluation_store: Callable[[Path, float], SampleStore] = field(
        default_factory=lambda: cache(open_evaluation_store)  # a store verifies each file only once
    )
    base_signatures: dict[Path, list[Signature]] = field(default_factory=dict)
    """The signatures of the base model's held-out samples, by the folder of their store."""
    check_lock: Callable[[], None] = field(default=lambda: None)
    """Raises `RunLockedError` if this process has lost the lock of the run folder. Call it before publishing."""
    report_budget: TimeBudget = field(default_factory=lambda: TimeBudget(MAX_REPORT_TIME_FRACTION))
    """Limits the time spent on updating report.html between rounds."""
    resume_step: int | None = None
    """If the time limit has cut the current round short, the step from which `resume` completes it."""

    @property
    def folder(self) -> Path:
        """The run folder."""
        return self.config.folder

    @property
    def paths(self) -> RunPaths:
        """The files of the run folder."""
        return self.config.paths

    @cached_property
    def store(self) -> SampleStore:
        """The store of the rounds' samples and scores, in the run folder."""
        return SampleStore(self.folder)

    @property
    def is_main(self) -> bool:
        """Whether this process writes the files that all share, such as checkpoints and metrics."""
        return self.accelerator.is_main_process

    def wait_for_everyone(self) -> None:
        """Wait until all processes have called this."""
        self.accelerator.wait_for_everyone()

    @property
    def quiet(self) -> Context:
        """The same without progress, for work that the present stage does not count."""
        return replace(self, display=LoggingDisplay())

    def advance(self, count: int) -> None:
        """Count items that this process has finished, and as many for each of the others, which share the stage."""
        self.display.advance(count * self.accelerator.num_processes)

    def advance_or_stop(self, count: int) -> None:
        """Call `advance`, unless a stop was requested."""
        self.stop.check()
        self.advance(count)

    def stage(self, round: int, name: str, total: int) -> AbstractContextManager[None]:
        """Show the start of a stage, and return a context manager that adds the cost of its block to that stage."""
        self.display.stage(round, name, total)
        return self.cost_tracker.stage(name)

    def collect_costs(self) -> tuple[StageCost, ...]:
        """Return `sum_costs`, and start counting again."""
        costs = self.sum_costs()
        self.cost_tracker.reset()
        return costs

    def sum_costs(self) -> tuple[StageCost, ...]:
        """Return the costs of the stages so far, with the work summed over all processes, which must all call this."""
        all_reduce = partial(all_reduce_sum, self.accelerator)
        return tuple(
            replace(
                cost,
                passes=int(all_reduce(cost.passes)),
                decodes=int(all_reduce(cost.decodes)),
                scorings=int(all_reduce(cost.scorings)),
            )
            for cost in self.cost_tracker.list_costs()
        )
