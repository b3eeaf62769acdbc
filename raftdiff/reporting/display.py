"""Progress of a run: a bar for the current stage, and a line for each finished round."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Self

from rich.jupyter import JupyterMixin
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    ProgressColumn,
    Task,
    TextColumn,
    TimeRemainingColumn,
)

from raftdiff.config.schema import AUTO, RunConfig
from raftdiff.core.errors import StorageError, escape_control_characters
from raftdiff.core.types import Evaluation, RoundReport
from raftdiff.runtime.terminal import Console, to_literal_text
from raftdiff.storage.files import write_file
from raftdiff.verdict.evaluation import HELD_OUT_PAIRS, count_samples

from .formatting import format_duration, format_interval
from .tables import count_rounds_per_row

REDRAW_INTERVAL_S = 0.3  # between updates of a notebook's output
STAGE_FILE_ENV = "RAFTDIFF_STAGE_FILE"  # if it is set, the display also writes each `Stage` to this file, as JSON


class Stage(NamedTuple):
    """What a run is doing, for another process to show."""

    round: int
    name: str
    ends_at: float | None
    """When the run is expected to end, as a Unix time. None until a round has been timed."""


def create_display(config: RunConfig) -> TerminalDisplay:
    """Create the progress display of a run. Only the main process shows anything.

    Args:
        config: the settings of the run.

    Returns:
        A display that writes to the output of the cell in a notebook, and otherwise to standard error.
    """
    console = Console(stderr=True, quiet=os.environ.get("RANK", "0") != "0")
    if console.is_jupyter and not console.quiet:
        return NotebookDisplay(config)
    return TerminalDisplay(console, config)


def _describe_gain(evaluation: Evaluation) -> str:
    """Describe the gain in the objective with its 95% interval, or without one, that in the first held-out reward."""
    for name in ("reward", HELD_OUT_PAIRS, *evaluation.judges):
        if name in evaluation.gains:
            gain, bounds = format_interval(evaluation.gains[name])
            return f"{name} {gain} ({bounds})"
    return "evaluated"


def _list_problems(report: RoundReport) -> list[str]:
    """Describe the samples that a round could not use."""
    problems = []
    if report.failed:
        problems.append(f"{report.failed} of {report.requested} samples lack a score")
    if report.skipped:
        problems.append(f"{report.skipped} of {report.requested} samples are invalid")
    if report.requested and not report.selected:
        problems.append("nothing was selected to train on")
    if report.evaluations and report.evaluations[0].failed:
        evaluation = report.evaluations[0]
        problems.append(f"{evaluation.failed} of {count_samples(evaluation)} held-out samples lack a score")
    return problems


class _PaceColumn(ProgressColumn):
    """A column with the seconds per sample or step, shown if that is more than one."""

    def render(self, task: Task) -> Any:
        return to_literal_text(f"{1 / task.speed:.1f} s each" if task.speed and task.speed < 1 else "")


class TerminalDisplay:
    """A `raftdiff.loop.run.Display` for a terminal, used as a context manager.

    Args:
        console: where to print. If it is a file or a pipe, there is no progress bar.
        config: the settings of the run.
    """

    def __init__(self, console: Console, config: RunConfig):
        self.on_config(config)
        self._round_seconds: list[float] = []
        self._ends_at: float | None = None
        self.console = console
        self._progress = Progress(
            TextColumn("{task.description:<24}", markup=False),
            BarColumn(bar_width=12),
            MofNCompleteColumn(),
            TimeRemainingColumn(),
            _PaceColumn(),
            TextColumn("{task.fields[metrics]}", markup=False),
            console=console,
            transient=True,
        )
        self._task = self._progress.add_task("", visible=False, metrics="")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._progress.stop()

    def on_config(self, config: RunConfig) -> None:
        """Count the rounds towards their total, if it is known. See `Display.on_config`."""
        self._rounds = None if config.budget or config.rounds == AUTO else config.rounds

    def stage(self, round: int, name: str, total: int) -> None:
        """Reset the progress bar for a new stage. See `Display.stage`."""
        # Starting the bar in `__enter__` would hide the progress of model downloads.
        if self.console.is_terminal and not self.console.quiet:
            self._progress.start()
        label = escape_control_characters(f"{self._format_round(round)} · {name}")
        self._progress.reset(self._task, description=label, total=total, visible=True, metrics="")
        if path := os.environ.get(STAGE_FILE_ENV):
            with suppress(StorageError):  # a display must not end the run
                write_file(Path(path), json.dumps(Stage(round, name, self._ends_at)).encode(), durable=False)

    def advance(self, count: int = 1, metrics: Mapping[str, float] | None = None) -> None:
        """Advance the progress bar. See `Display.advance`."""
        loss = f"loss {metrics['loss']:.3g}" if metrics and "loss" in metrics else ""
        self._progress.update(self._task, advance=count, metrics=loss)

    def log(self, message: str) -> None:
        """Show a message above the progress bar."""
        self.console.print(to_literal_text(message), soft_wrap=True)

    def on_round_end(self, report: RoundReport) -> None:
        """Log the gain and the time left in a line for 80 columns, and each problem in a line below it.

        A long run logs only some of its rounds.
        """
        parts = [self._format_round(report.round)]
        if report.evaluations:
            parts.append(_describe_gain(report.evaluations[0]))
        if report.round:
            self._round_seconds.append(sum(cost.seconds for cost in report.costs))
            remaining_rounds = (self._rounds or 0) - report.round
            if remaining_rounds > 0:
                mean_seconds = sum(self._round_seconds) / len(self._round_seconds)
                parts.append(f"{format_duration(remaining_rounds * mean_seconds)} left")
                self._ends_at = time.time() + remaining_rounds * mean_seconds
        problems = _list_problems(report)
        if report.evaluations or problems or report.round % count_rounds_per_row(self._rounds or 1) == 0:
            self.log(" · ".join(parts))
        for problem in problems:
            self.log(f"  {problem}")

    def _format_round(self, round: int) -> str:
        if round == 0:
            return "base"
        return f"round {round}/{self._rounds}" if self._rounds else f"round {round}"


class NotebookDisplay(TerminalDisplay, JupyterMixin):
    """A display that updates one output of a notebook cell, without ipywidgets."""

    def __init__(self, config: RunConfig):
        super().__init__(Console(quiet=True), config)
        self._lines: list[str] = []
        self._last_draw_time = 0.0

    def __enter__(self) -> Self:
        from IPython.display import display

        self._output = display(self, display_id=True)
        return self

    def __exit__(self, *error: object) -> None:
        self._progress.update(self._task, visible=False)
        self._draw()

    def stage(self, round: int, name: str, total: int) -> None:
        """Reset the progress bar for a new stage. See `Display.stage`."""
        super().stage(round, name, total)
        self._draw()

    def advance(self, count: int = 1, metrics: Mapping[str, float] | None = None) -> None:
        """Advance the progress bar. See `Display.advance`."""
        super().advance(count, metrics)
        if time.monotonic() - self._last_draw_time > REDRAW_INTERVAL_S:
            self._draw()

    def log(self, message: str) -> None:
        """Show a message above the progress bar."""
        self._lines.append(message)
        self._draw()

    def _draw(self) -> None:
        self._last_draw_time = time.monotonic()
        self._output.update(self)

    def __rich_console__(self, *_: object) -> Iterator[object]:
        yield from map(to_literal_text, self._lines)
        yield self._progress
