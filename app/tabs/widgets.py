"""Settings and components that all tabs use."""

from __future__ import annotations

from typing import Any

import gradio as gr
from gradio.blocks import Block

from raftdiff.core.errors import RaftdiffError

Value = Any
"""What a component of gradio gives to an event handler."""
EventOptions = dict[str, Value]
Updates = dict[Block, object]
"""What an event handler changes on the page."""

# For events of the page itself: clients cannot see them, and gradio shows no progress bar over their outputs.
PRIVATE_EVENT: EventOptions = {"api_visibility": "private", "show_progress": "hidden"}


def progress_options(status: gr.HTML) -> EventOptions:
    """For events of the page that take long: their progress is shown in a status line."""
    return PRIVATE_EVENT | {"show_progress": "full", "show_progress_on": status}


def create_html(value: str | None = None, *, id: str, **options: Value) -> gr.HTML:
    """Create a component for HTML from `pages`."""
    return gr.HTML(value, elem_classes="rd", elem_id=id, apply_default_css=False, **options)


def format_error(error: Exception) -> str:
    """Describe an error to the user. Errors other than our own are bugs of the app."""
    if isinstance(error, RaftdiffError):
        return str(error)
    return f"internal error ({type(error).__name__}); see the app's terminal for details"
