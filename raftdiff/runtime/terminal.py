"""Rich's terminal output, with all text shown literally.

Labels, paths, prompts and other people's texts are never read as markup, and their control characters are escaped.
"""

from __future__ import annotations

import logging
from typing import Any

from rich import console, status, table
from rich.console import ConsoleRenderable, RenderableType
from rich.logging import RichHandler
from rich.text import Text

from raftdiff.core.errors import escape_control_characters


def to_literal_text(value: RenderableType, style: str = "") -> RenderableType:
    """Convert a string to literal text with control characters escaped. Other renderables are returned unchanged."""
    return Text(escape_control_characters(value), style=style) if isinstance(value, str) else value


class Console(console.Console):
    """A console without markup, emoji codes or highlighting."""

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, highlight=False, **options)

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(escape_control_characters(text), **options)

    def status(self, status: RenderableType, **options: Any) -> Status:
        return Status(status, console=self, **options)


class Status(status.Status):
    """A spinner with a message."""

    def __init__(self, status: RenderableType, **options: Any) -> None:
        super().__init__(to_literal_text(status), **options)

    def update(self, status: RenderableType | None = None, **options: Any) -> None:
        super().update(None if status is None else to_literal_text(status), **options)


class Table(table.Table):
    """A table without lines."""

    def __init__(self, *headers: str, title: str | None = None, **options: Any) -> None:
        shown = None if title is None else to_literal_text(title, style="table.title")
        super().__init__(title=shown, title_justify="left", box=None, pad_edge=False, **options)  # type: ignore[arg-type]
        for header in headers:
            self.add_column(header)

    def add_column(self, header: RenderableType = "", *others: Any, **options: Any) -> None:
        super().add_column(to_literal_text(header), *others, **options)

    def add_row(self, *cells: RenderableType | None, **options: Any) -> None:
        super().add_row(*(None if cell is None else to_literal_text(cell) for cell in cells), **options)


class LogHandler(RichHandler):
    """Writes log messages to standard error, so that standard output has only the results of a command."""

    def __init__(self) -> None:
        super().__init__(console=Console(stderr=True), show_time=False, show_path=False)

    def render_message(self, record: logging.LogRecord, message: str) -> ConsoleRenderable:
        return super().render_message(record, escape_control_characters(message))
