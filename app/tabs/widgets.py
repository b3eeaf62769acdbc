"""Settings and components that all tabs use."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import parse_qsl, urlencode

import gradio as gr
from gradio.blocks import Block
from gradio.events import Dependency

from raftdiff.data.values import is_valid_text

Value = Any
"""The value of a Gradio component, as an event handler receives it."""
EventOptions = dict[str, Value]
Form = dict[Block, Value]
"""The argument of an event handler whose inputs are a set: the values, by component."""
Updates = dict[Block, object]
"""The return value of an event handler: new values or properties, by component."""

# Options that hide an event from API clients and disable Gradio's progress overlay.
PRIVATE_EVENT: EventOptions = {"api_visibility": "private", "show_progress": "hidden"}
# The same for an event of which only the last of several counts.
LATEST_EVENT: EventOptions = PRIVATE_EVENT | {"trigger_mode": "always_last"}
# For an HTML component: a click on an element with `data-id` is a `select` event, with all its data attributes.
SELECT_JS = """element.addEventListener("click", (event) => {
  const button = event.target.closest("[data-id]");
  if (button) trigger("select", {...button.dataset});
});"""
# Gives the browser a random id, or renews it. It tells whose draft or vote is whose, and grants no access.
SET_BROWSER_ID_JS = """() => {
  const stored = document.cookie.match(/raftdiff-browser=([0-9_]+)/)?.[1];
  const id = stored ?? crypto.getRandomValues(new Uint32Array(4)).join("_");
  document.cookie = `raftdiff-browser=${id}; max-age=${365 * 24 * 3600}; samesite=strict`;
}"""


def get_browser_id(request: gr.Request) -> str:
    """Return the id from `SET_BROWSER_ID_JS`, or the session's without cookies. It is hashed, for use in a path."""
    return _hash_id(dict(request.cookies).get("raftdiff-browser") or request.session_hash)


def get_page_id(request: gr.Request) -> str:
    """Return an id that differs for each tab of a browser, and after each reload. It is hashed too."""
    return _hash_id(request.session_hash)


def _hash_id(chosen_by_client: object) -> str:
    return hashlib.sha256(ascii(chosen_by_client).encode()).hexdigest()[:16]


@contextmanager
def create_tab(name: str) -> Iterator[gr.Button]:
    """Context manager for the components that show at the URL `?tab=name`. Gradio's own tabs have no URLs.

    Yields:
        A hidden button, which app.js clicks whenever the tab is opened.
    """
    with gr.Column(elem_id=f"rd-tab-{name}", elem_classes="rd-tab"):
        yield gr.Button(elem_classes="rd-opener")


def make_link(tab: str, **params: str) -> str:
    """Return the relative URL of a tab."""
    return "?" + urlencode({"tab": tab, **params})


def parse_link(link: str) -> dict[str, str]:
    """Return the parameters of a relative URL."""
    return dict(parse_qsl(link.removeprefix("?")))


def create_action(label: str, *, id: str, **options: Value) -> gr.Button:
    """Create a button that shows a spinner and ignores clicks, from the moment of a click until `finish_action`."""
    return gr.Button(label, elem_id=id, elem_classes="rd-action", min_width=100, **options)


def finish_action(event: Dependency, link: gr.Textbox | None = None) -> None:
    """After an event, remove the spinner of the clicked `rd-action`, and follow the link that the event has set."""
    event.failure(None, None, None, js="() => raftdiff.finishAction()")
    event.success(None, link, link, js="(link) => { raftdiff.finishAction(link); return ''; }")


def run_js_after(event: Dependency, js: str) -> None:
    """Run a function in the browser when an event has ended. Gradio's `then` does not follow a failure."""
    event.success(None, None, None, js=js)
    event.failure(None, None, None, js=js)


def on_edit(field: Value) -> Value:
    """Return the event for an edit of a field. The `input` of a text box misses edits without a key, such as a drop."""
    return field.change if isinstance(field, gr.Textbox) else field.input


def get_event_value(event: gr.EventData, name: str) -> str:
    """Return a data attribute from `SELECT_JS`, or an empty string if the event has no such text."""
    try:
        value = getattr(event, name)
    except (AttributeError, TypeError):
        return ""
    return value if isinstance(value, str) and is_valid_text(value) else ""


def progress_options(status: gr.HTML) -> EventOptions:
    """Return the options for a slow private event, whose progress bar is displayed on `status`."""
    return PRIVATE_EVENT | {"show_progress": "full", "show_progress_on": status}


def create_html(value: str | None = None, *, id: str, **options: Value) -> gr.HTML:
    """Create an HTML component that uses the app's style sheet. `options` are those of `gr.HTML`."""
    return gr.HTML(value, elem_classes="rd", elem_id=id, apply_default_css=False, **options)
