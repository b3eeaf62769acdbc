"""Rich's terminal output, with all text shown literally.

Labels, paths, prompts and untrusted texts are never read as markup, and their control characters are escaped.
"""

from __future__ import annotations

import logging
from typing import Any

from rich import console, status, table
from rich.console import RenderableType
from rich.control import Control
from rich.logging import RichHandler
from rich.segment import ControlType
from rich.text import Text

from raftdiff.core.errors import escape_control_characters


def to_literal_text(value: RenderableType, style: str = "") -> RenderableType:
    """Convert a string to text that Rich shows literally."""
    return Text(escape_control_characters(value), style=style) if isinstance(value, str) else value


class Console(console.Console):
    """A console without markup, emoji codes or highlighting."""

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, highlight=False, **options)

    def render_str(self, text: str, **options: Any) -> Text:
        """Render a string with its control characters escaped. See `rich.console.Console.render_str`."""
        return super().render_str(escape_control_characters(text), **options)

    def erase_line(self) -> None:
        """Erase the line from the cursor on."""
        self.control(Control((ControlType.ERASE_IN_LINE, 0)))

    def status(self, status: RenderableType, **options: Any) -> Status:
        """Create a spinner whose message is shown literally. See `rich.console.Console.status`."""
        return Status(status, console=self, **options)


class Status(status.Status):
    """A spinner with a message."""

    def __init__(self, status: RenderableType, **options: Any) -> None:
        super().__init__(to_literal_text(status), **options)

    def update(self, status: RenderableType | None = None, **options: Any) -> None:
        """Update the spinner, showing its message literally. See `rich.status.Status.update`."""
        super().update(None if status is None else to_literal_text(status), **options)


class Table(table.Table):
    """A table without borders."""

    def __init__(self, *headers: str, title: str | None = None, **options: Any) -> None:
        literal_title = None if title is None else to_literal_text(title, style="table.title")
        super().__init__(title=literal_title, title_justify="left", box=None, pad_edge=False, **options)  # type: ignore[arg-type]
        for header in headers:
            self.add_column(header)

    def add_column(self, header: RenderableType = "", *others: Any, **options: Any) -> None:
        """Add a column whose header is shown literally. See `rich.table.Table.add_column`."""
        super().add_column(to_literal_text(header), *others, **options)

    def add_row(self, *cells: RenderableType | None, **options: Any) -> None:
        """Add a row whose cells are shown literally. See `rich.table.Table.add_row`."""
        literal_cells = [None if cell is None else to_literal_text(cell) for cell in cells]
        super().add_row(*literal_cells, **options)


class LogHandler(RichHandler):
    """A log handler that writes to standard error, so that standard output has only the results of a command."""

    def __init__(self) -> None:
        super().__init__(console=Console(stderr=True))

    def emit(self, record: logging.LogRecord) -> None:
        """Print the level and the message, literally and without line breaks, which would split a command."""
        line = Text.assemble(self.get_level_text(record), " ", escape_control_characters(self.format(record)))
        try:
            self.console.print(line, soft_wrap=True)
        except OSError:
            self.handleError(record)
