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
from raftdiff.runtime.terminal import Console, to_literal_text

from .tables import format_duration, format_interval

REDRAW_S = 0.3  # between updates of a notebook's output


def create_display(config: RunConfig) -> TerminalDisplay:
    """Show the progress of a run where its user looks: in the output of a notebook cell, or on standard error.

    If several processes run, only the main one shows anything.
    """
    console = Console(stderr=True, quiet=os.environ.get("RANK", "0") != "0")
    return NotebookDisplay(config) if console.is_jupyter and not console.quiet else TerminalDisplay(console, config)


def _describe(report: RoundReport) -> list[str]:
    """What a round came to: the held-out metrics, the training loss, and the samples that it selected."""
    parts = _describe_metrics(report.evaluations[0]) if report.evaluations else []
    if report.training.get("steps"):
        parts += [f"{name} {report.training[name]:.3g}" for name in ("loss", "accuracy") if name in report.training]
    if report.requested:
        counts = {"failed": report.failed, "skipped": report.skipped, "pruned": report.pruned}
        others = [f", {count} {what}" for what, count in counts.items() if count]
        several = report.selected > report.requested  # a sample is in several pairs, or trains at several steps
        share = "{} rows from {} samples" if several else "{} of {} selected"
        parts.append(share.format(report.selected, report.requested) + "".join(others))
    if report.schedules and report.schedules[0].schedule:
        parts.append(f"pruning keeps {report.schedules[0].gain:.0%} of the gain")
    return parts


def _describe_metrics(evaluation: Evaluation) -> list[str]:
    """The gain in the trained reward with its 95% interval, and the means of the other metrics."""
    parts = []
    for name, interval in evaluation.metrics.items():
        if name == "reward" and name in evaluation.gains:
            gain, ends = format_interval(evaluation.gains[name])
            parts.append(f"reward {gain} ({ends})")
        else:
            parts.append(f"{name} {round(interval.mean, 6) + 0.0:.3g}")  # never -0
    if evaluation.failed:
        total = max(map(len, evaluation.per_sample.values()))
        parts.append(f"{evaluation.failed} of {total} held-out samples lack a score")
    return parts


def _training_numbers(metrics: Mapping[str, float] | None) -> str:
    return "  ".join(f"{name} {metrics[name]:.3g}" for name in ("loss", "gradient_norm") if metrics and name in metrics)


class _PaceColumn(ProgressColumn):
    """The seconds for one sample or step, if it takes more than one."""

    def render(self, task: Task) -> Any:
        return to_literal_text(f"{1 / task.speed:.1f} s each" if task.speed and task.speed < 1 else "")


class TerminalDisplay:
    """A `raftdiff.loop.run.Display` that prints to a terminal. In a file or a pipe, only the lines appear."""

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
            TextColumn("{task.fields[numbers]}", markup=False),
            console=console,
            transient=True,
        )
        self._task = self._progress.add_task("", visible=False, numbers="")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._progress.stop()

    def stage(self, round: int, name: str, total: int) -> None:
        if self.console.is_terminal and not self.console.quiet:  # not before: it hides the bars of downloads
            self._progress.start()
        label = escape_control_characters(f"{self._name(round)} · {name}")
        self._progress.reset(self._task, description=label, total=total, visible=True, numbers="")

    def advance(self, count: int = 1, metrics: Mapping[str, float] | None = None) -> None:
        self._progress.update(self._task, advance=count, numbers=_training_numbers(metrics))

    def log(self, message: str) -> None:
        self.console.print(to_literal_text(message), soft_wrap=True)

    def on_round_end(self, report: RoundReport) -> None:
        seconds = sum(cost.seconds for cost in report.costs)
        time = format_duration(seconds)
        if report.round:
            self._round_seconds.append(seconds)
            left = (self._rounds or 0) - report.round
            if left > 0:
                time += f", about {format_duration(left * sum(self._round_seconds) / len(self._round_seconds))} left"
        self.log(" · ".join([self._name(report.round), *_describe(report), time]))

    def _name(self, round: int) -> str:
        of = f"/{self._rounds}" if self._rounds else ""
        return f"round {round}{of}" if round else "base"


class NotebookDisplay(TerminalDisplay, JupyterMixin):
    """The same in one output of a notebook cell, which it keeps up to date. It needs no widgets."""

    def __init__(self, config: RunConfig):
        super().__init__(Console(quiet=True), config)
        self._lines: list[str] = []
        self._drawn = 0.0

    def __enter__(self) -> Self:
        from IPython.display import display

        self._output = display(self, display_id=True)
        return self

    def __exit__(self, *error: object) -> None:
        self._progress.update(self._task, visible=False)
        self._draw()

    def stage(self, round: int, name: str, total: int) -> None:
        super().stage(round, name, total)
        self._draw()

    def advance(self, count: int = 1, metrics: Mapping[str, float] | None = None) -> None:
        super().advance(count, metrics)
        if time.monotonic() - self._drawn > REDRAW_S:
            self._draw()

    def log(self, message: str) -> None:
        self._lines.append(message)
        self._draw()

    def _draw(self) -> None:
        self._drawn = time.monotonic()
        self._output.update(self)

    def __rich_console__(self, *_: object) -> Iterator[object]:
        yield from map(to_literal_text, self._lines)
        yield self._progress
