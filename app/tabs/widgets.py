"""Settings and components that all tabs use."""

from __future__ import annotations

from typing import Any

import gradio as gr
from gradio.blocks import Block

from raftdiff.core.errors import RaftdiffError

Value = Any
"""The value of a Gradio component, as an event handler receives it."""
EventOptions = dict[str, Value]
Updates = dict[Block, object]
"""The return value of an event handler: new values or properties, by component."""

# Options that hide an event from API clients and disable Gradio's progress overlay.
PRIVATE_EVENT: EventOptions = {"api_visibility": "private", "show_progress": "hidden"}


def progress_options(status: gr.HTML) -> EventOptions:
    """Return the options for a slow private event, whose progress bar is displayed on `status`."""
    return PRIVATE_EVENT | {"show_progress": "full", "show_progress_on": status}


def create_html(value: str | None = None, *, id: str, **options: Value) -> gr.HTML:
    """Create an HTML component that uses the app's style sheet.

    Args:
        value: the initial HTML.
        id: the id of the DOM element.
        **options: passed to `gr.HTML`.
    """
    return gr.HTML(value, elem_classes="rd", elem_id=id, apply_default_css=False, **options)


def format_error(error: Exception) -> str:
    """Return a user-facing message for `error`. The details of unexpected errors are not sent to the browser."""
    if isinstance(error, RaftdiffError):
        return str(error)
    return f"internal error ({type(error).__name__}); see the app's terminal for details"
