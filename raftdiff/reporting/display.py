"""Show the progress of a run: a bar for the current stage, and a line for each finished round."""

from __future__ import annotations

import json
import logging
import os
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Self

from rich.jupyter import JupyterMixin
from rich.live import Live
from rich.progress_bar import ProgressBar

from raftdiff.config.schema import AUTO, RunConfig
from raftdiff.core.errors import StorageError
from raftdiff.core.types import Evaluation, RoundReport
from raftdiff.runtime.processes.terminal import Console, Table, to_literal_text
from raftdiff.storage.files import write_file
from raftdiff.verdict.evaluation import HELD_OUT_PAIRS, count_samples

from .formatting import format_gains
from .progress import Progress
from .shares import list_round_share_lines
from .tables import count_rounds_per_row

if TYPE_CHECKING:
    from IPython.display import DisplayHandle

REFRESH_INTERVAL_S = 0.5
LOG_INTERVAL_S = 45.0  # of silence, after which a log without a terminal gets a line
MAX_WARNINGS = 5  # in the progress; the log has all
PROGRESS_FILE_ENV = "RAFTDIFF_PROGRESS_FILE"  # if it is set, the display keeps its `Progress` in this file, as JSON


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
    gains = format_gains(evaluation, ("reward", HELD_OUT_PAIRS, *evaluation.judges))
    return gains[0] if gains else "evaluated"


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


class _WarningCollector(logging.Handler):
    """Keeps the first distinct warnings."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        message = record.getMessage()
        if message not in self.messages and len(self.messages) < MAX_WARNINGS:
            self.messages.append(message)


class TerminalDisplay:
    """A `raftdiff.stages.context.Display` for a terminal. As a context manager, it refreshes itself in the background.

    Args:
        console: where to print. If it is a file or a pipe, it gets a line now and then instead of a bar.
        config: the settings of the run.
    """

    def __init__(self, console: Console, config: RunConfig):
        self.console = console
        self.progress = Progress()
        self.on_config(config)
        self._loss = ""
        self._has_named_previews = False
        self._logged_at = time.monotonic()
        self._live = Live(console=console, get_renderable=self._render, auto_refresh=False, transient=True)
        self._lock = threading.RLock()  # the background thread draws too
        self._is_closed = threading.Event()
        self._file = os.environ.get(PROGRESS_FILE_ENV)
        self._warnings = _WarningCollector()

    def __enter__(self) -> Self:
        if self._file:  # elsewhere, a handler would replace Python's default output of warnings
            logging.getLogger("raftdiff").addHandler(self._warnings)
        self._thread = threading.Thread(target=self._keep_refreshing, name="raftdiff-progress", daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._is_closed.set()
        self._thread.join()
        logging.getLogger("raftdiff").removeHandler(self._warnings)
        self._write_file()
        self._clear_line()
        self._live.stop()

    def on_config(self, config: RunConfig) -> None:
        """Count the rounds towards their total, if it is known. See `Display.on_config`."""
        is_known = config.rounds != AUTO and config.min_rounds in (None, AUTO) and not config.budget
        num_rounds = config.rounds if is_known else None
        self.progress = replace(self.progress, num_rounds=num_rounds)
        self._preview_image = config.paths.preview_image

    def stage(self, round: int, name: str, total: int) -> None:
        """Reset the progress bar for a new stage. See `Display.stage`."""
        self.progress = replace(self.progress, round=round, stage=name, done=0, total=total, started_at=time.time())
        self._loss = ""
        self._refresh()

    def advance(self, count: int = 1, metrics: Mapping[str, float] | None = None) -> None:
        """Advance the progress bar. See `Display.advance`."""
        self.progress = replace(self.progress, done=min(self.progress.done + count, self.progress.total))
        self._loss = f" · loss {metrics['loss']:.3g}" if metrics and "loss" in metrics else ""

    def on_forecast(self, min_seconds: float, max_seconds: float, *, is_final: bool) -> None:
        """Count down from a new time left. See `Display.on_forecast`."""
        now = time.time()
        self.progress = replace(
            self.progress, is_final=is_final, earliest_end=now + min_seconds, latest_end=now + max_seconds
        )

    def log(self, message: str) -> None:
        """Show a message above the progress bar."""
        with self._lock:
            self._logged_at = time.monotonic()
            self._clear_line()
            self.console.print(to_literal_text(message), soft_wrap=True)

    def on_round_end(self, report: RoundReport) -> None:
        """Log the gain and the time left in a line for 80 columns, and class shares and problems below it.

        A long run logs only some of its rounds.
        """
        parts = [self.progress.describe_round(report.round)]
        if report.evaluations:
            parts.append(_describe_gain(report.evaluations[0]))
        if time_left := self.progress.describe_time_left(time.time()):
            parts.append(time_left)
        problems = _list_problems(report)
        if report.evaluations or problems or report.round % count_rounds_per_row(self.progress.num_rounds or 1) == 0:
            self.log(" · ".join(parts))
            for line in list_round_share_lines(report):
                self.log(f"  {line}")
        for problem in problems:
            self.log(f"  {problem}")
        if self._preview_image.is_file():
            self._show_previews()

    def _show_previews(self) -> None:
        if not self._has_named_previews:
            self.log(f"images by round, updated as it trains: {self._preview_image}")
            self._has_named_previews = True

    def _keep_refreshing(self) -> None:
        while not self._is_closed.wait(REFRESH_INTERVAL_S):
            with suppress(OSError):  # the next message reports a closed terminal in the main thread
                self._refresh()

    def _refresh(self) -> None:
        with self._lock:
            self._write_file()
            self._draw()

    def _write_file(self) -> None:
        if not self._file:
            return
        progress = replace(self.progress, warnings=self._warnings.messages)
        with suppress(StorageError):  # a display must not end the run
            write_file(Path(self._file), json.dumps(asdict(progress)).encode(), durable=False)

    def _draw(self) -> None:
        if not self.console.is_interactive:
            if time.monotonic() - self._logged_at >= LOG_INTERVAL_S:
                self.log(self.progress.describe(time.time()))
        elif self.progress.stage == "load" and not self._live.is_started:
            # A live display would hide the bars of downloads. They can overwrite this line instead.
            self.console.print(self.progress.describe(time.time()), end="\r")
        elif not self.console.quiet:
            self._live.start()
            self._live.refresh()

    def _clear_line(self) -> None:
        if self.console.is_interactive and not self._live.is_started:
            self.console.erase_line()

    def _render(self) -> Table:
        progress = self.progress
        row = Table(show_header=False, padding=(0, 1, 0, 0))
        bar = ProgressBar(total=progress.total or None, completed=progress.done, width=8)
        row.add_row(bar, progress.describe(time.time()) + self._loss)
        return row


class NotebookDisplay(TerminalDisplay, JupyterMixin):
    """A display that updates one output of a notebook cell, without ipywidgets."""

    def __init__(self, config: RunConfig):
        super().__init__(Console(quiet=True), config)
        self._lines: list[str] = []
        self._previews: DisplayHandle | None = None

    def __enter__(self) -> Self:
        from IPython.display import display

        self._output = display(self, display_id=True)
        return super().__enter__()

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        self._draw()
        if self._previews is not None and not any(error):  # the result shows them
            self._previews.update({"text/plain": ""}, raw=True)

    def _show_previews(self) -> None:
        """Show the picture itself, in a second output."""
        from IPython.display import Image, display

        image = Image(self._preview_image.read_bytes(), format="png")
        if self._previews is None:
            self._previews = display(image, display_id=True)
        else:
            self._previews.update(image)

    def log(self, message: str) -> None:
        """Show a message above the progress bar."""
        self._lines.append(message)
        self._refresh()

    def _draw(self) -> None:
        self._output.update(self)

    def __rich_console__(self, *_: object) -> Iterator[object]:
        yield from map(to_literal_text, self._lines)
        if not self._is_closed.is_set():
            yield self._render()
