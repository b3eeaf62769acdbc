"""The Runs tab: results of runs, updated while they train."""

from __future__ import annotations

import gradio as gr

from raftdiff.app.runs import RunIndex

from . import pages
from .widgets import PRIVATE_EVENT, Updates, Value, create_html

NONE = "(none)"
ALL = "(all)"
LAST = "(last)"
REFRESH_INTERVAL_S = 3


class RunsTab:
    """The Runs tab."""

    def __init__(self, runs: RunIndex):
        self.runs = runs

    def build(self, page: gr.Blocks, tab: gr.Tab) -> None:
        """Add the tab's components and events to the page."""
        with gr.Row():
            self.name = gr.Dropdown([], label="Run", elem_id="rd-run", min_width=140)
            self.other = gr.Dropdown([NONE], value=NONE, label="Compare with", elem_id="rd-other", min_width=140)
            self.prompt = gr.Dropdown([ALL], value=ALL, label="Prompt", elem_id="rd-prompt", min_width=140)
            self.round = gr.Dropdown(
                [LAST], value=LAST, label="Round (best and worst samples)", elem_id="rd-round", min_width=140
            )
        self.view = create_html(pages.render_status("Loading runs"), id="rd-view")
        self.last_signature = gr.State(None)
        timer = gr.Timer(REFRESH_INTERVAL_S, active=False)
        selectors = [self.name, self.other, self.prompt, self.round]
        triggers = [tab.select, timer.tick, *(box.input for box in selectors)]
        outputs = [*selectors, self.view, self.last_signature]
        gr.on(
            triggers,
            self._refresh,
            [*selectors, self.last_signature],
            outputs,
            trigger_mode="always_last",
            **PRIVATE_EVENT,
        )
        tab.select(lambda: gr.Timer(active=True), None, timer, **PRIVATE_EVENT)

    def _refresh(self, name: str | None, other: str, prompt: str, round: int | str, last_signature: Value) -> Updates:
        """Update the page if the folder or the selection has changed."""
        names = self.runs.names()
        if not names:
            hint = "Start one in the Train tab or with `raftdiff demo`. This page updates during training."
            return {
                self.view: pages.render_placeholder("No runs yet", f"{self.runs.folder} contains no runs.", hint),
                self.last_signature: None,
            }
        name = name if name in names else names[0]
        try:
            runs = [self.runs.open(name)]
            if other in names and other != name:
                runs.append(self.runs.open(other))
            signature = (names, [run.signature for run in runs], prompt, round)
            if signature == last_signature:
                return {self.last_signature: gr.skip()}
            selected_prompt = None if prompt == ALL else prompt
            selected_round = round if isinstance(round, int) else None
            prompts = dict.fromkeys(text for run in runs for text in run.prompts())
            rounds = sorted({number for run in runs for number in run.rounds})
            others = [NONE, *(run_name for run_name in names if run_name != name)]
            return {
                self.name: gr.Dropdown(names, value=name),
                self.other: gr.Dropdown(others, value=runs[1].name if len(runs) > 1 else NONE),
                self.prompt: gr.Dropdown([ALL, *prompts], value=prompt if prompt in prompts else ALL),
                self.round: gr.Dropdown([LAST, *rounds], value=round if round in rounds else LAST),
                self.view: pages.render_runs(runs, selected_prompt, selected_round),
                self.last_signature: signature,
            }
        except Exception as error:  # one broken folder must not hide the others
            return {
                self.name: gr.Dropdown(names, value=name),
                self.view: pages.render_error(error),
                self.last_signature: None,
            }
