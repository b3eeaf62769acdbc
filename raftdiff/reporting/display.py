"""Progress of a run: a bar for the current stage, and a line for each finished round."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from typing import Any, Self

from rich.jupyter import JupyterMixin
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    ProgressColumn,
    Task,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import escape_control_characters
from raftdiff.core.types import Evaluation, RoundReport
from raftdiff.functional.evaluation import count_samples
from raftdiff.runtime.terminal import Console, to_literal_text

from .tables import format_duration, format_interval

REDRAW_INTERVAL_S = 0.3  # between updates of a notebook's output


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


def _describe_round(report: RoundReport) -> list[str]:
    """Describe the evaluation metrics, training loss and selection of a round."""
    parts = _describe_metrics(report.evaluations[0]) if report.evaluations else []
    if report.training.get("steps"):
        parts += [f"{name} {report.training[name]:.3g}" for name in ("loss", "accuracy") if name in report.training]
        if "drift" in report.training:
            parts += [f"rate {report.training['learning_rate']:.1e}", f"drift {report.training['drift']:.2g}"]
    if report.requested:
        parts.append(_describe_selection(report))
    return parts


def _describe_selection(report: RoundReport) -> str:
    if report.selected > report.requested:  # a sample is in several pairs, or trains at several steps
        text = f"{report.selected} rows from {report.requested} samples"
    else:
        text = f"{report.selected} of {report.requested} selected"
    for label, count in (("failed", report.failed), ("skipped", report.skipped)):
        if count:
            text += f", {count} {label}"
    return text


def _describe_metrics(evaluation: Evaluation) -> list[str]:
    """Describe the gain in the trained reward with its 95% interval, and the means of the other metrics."""
    parts = []
    for name, interval in evaluation.metrics.items():
        if name == "reward" and name in evaluation.gains:
            gain, bounds = format_interval(evaluation.gains[name])
            parts.append(f"reward {gain} ({bounds})")
        else:
            parts.append(f"{name} {round(interval.mean, 6) + 0.0:.3g}")  # avoids 1e-17 and -0.0
    if evaluation.failed:
        parts.append(f"{evaluation.failed} of {count_samples(evaluation)} held-out samples lack a score")
    return parts


def _format_training_metrics(metrics: Mapping[str, float] | None) -> str:
    if not metrics:
        return ""
    names = ("loss", "learning_rate", "drift") if "drift" in metrics else ("loss", "gradient_norm")
    return "  ".join(f"{name} {metrics[name]:.3g}" for name in names if name in metrics)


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
        self._rounds = None if config.budget else config.rounds
        self._round_seconds: list[float] = []
        self.console = console
        self._progress = Progress(
            TextColumn("{task.description:<24}", markup=False),
            BarColumn(bar_width=30),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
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

    def stage(self, round: int, name: str, total: int) -> None:
        """Reset the progress bar for a new stage. See `Display.stage`."""
        # Starting the bar in `__enter__` would hide the progress of model downloads.
        if self.console.is_terminal and not self.console.quiet:
            self._progress.start()
        label = escape_control_characters(f"{self._format_round(round)} · {name}")
        self._progress.reset(self._task, description=label, total=total, visible=True, metrics="")

    def advance(self, count: int = 1, metrics: Mapping[str, float] | None = None) -> None:
        """Advance the progress bar. See `Display.advance`."""
        self._progress.update(self._task, advance=count, metrics=_format_training_metrics(metrics))

    def log(self, message: str) -> None:
        """Show a message above the progress bar."""
        self.console.print(to_literal_text(message), soft_wrap=True)

    def on_round_end(self, report: RoundReport) -> None:
        """Log a one-line summary of a round, with an estimate of the remaining time."""
        seconds = sum(cost.seconds for cost in report.costs)
        timing = format_duration(seconds)
        if report.round:
            self._round_seconds.append(seconds)
            remaining_rounds = (self._rounds or 0) - report.round
            if remaining_rounds > 0:
                mean_seconds = sum(self._round_seconds) / len(self._round_seconds)
                timing += f", about {format_duration(remaining_rounds * mean_seconds)} left"
        self.log(" · ".join([self._format_round(report.round), *_describe_round(report), timing]))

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
