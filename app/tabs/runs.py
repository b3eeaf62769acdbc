"""The Runs tab: results of runs, updated while they train."""

from __future__ import annotations

import gradio as gr

from raftdiff.app.runs import RunIndex

from . import pages
from .widgets import PRIVATE_EVENT, Updates, Value, create_html

NONE, ALL, LAST = "(none)", "(all)", "(last)"
SECONDS = 3  # between checks of the folder


class RunsTab:
    """The Runs tab, for the runs in one folder."""

    def __init__(self, runs: RunIndex):
        self.runs = runs

    def build(self, page: gr.Blocks, tab: gr.Tab) -> None:
        """Add the tab's components and events to the page."""
        with gr.Row():
            self.name = gr.Dropdown([], label="Run", elem_id="rd-run", min_width=140)
            self.other = gr.Dropdown([NONE], value=NONE, label="Compare with", elem_id="rd-other", min_width=140)
            self.prompt = gr.Dropdown([ALL], value=ALL, label="Prompt", elem_id="rd-prompt", min_width=140)
            self.round = gr.Dropdown(
                [LAST], value=LAST, label="Best and worst samples of round", elem_id="rd-round", min_width=140
            )
        self.view = create_html(pages.render_status("Loading runs"), id="rd-view")
        self.seen = gr.State(None)
        timer = gr.Timer(SECONDS, active=False)
        chosen = [self.name, self.other, self.prompt, self.round]
        triggers = [tab.select, timer.tick, *(box.input for box in chosen)]
        outputs = [*chosen, self.view, self.seen]
        gr.on(triggers, self._refresh, [*chosen, self.seen], outputs, trigger_mode="always_last", **PRIVATE_EVENT)
        tab.select(lambda: gr.Timer(active=True), None, timer, **PRIVATE_EVENT)

    def _refresh(self, name: str | None, other: str, prompt: str, round: int | str, seen: Value) -> Updates:
        """Update the page if the folder or the selection has changed."""
        names = self.runs.names()
        if not names:
            hint = "`raftdiff demo` creates one in minutes, and this page shows it while it trains."
            return {
                self.view: pages.render_placeholder("No runs yet", f"{self.runs.folder} contains no runs.", hint),
                self.seen: None,
            }
        name = name if name in names else names[0]
        try:
            shown = [self.runs.open(one) for one in dict.fromkeys([name, other]) if one in names]
            signature = (names, [run.signature for run in shown], prompt, round)
            if signature == seen:
                return {self.seen: gr.skip()}
            wanted = None if prompt == ALL else prompt, round if isinstance(round, int) else None
            prompts = dict.fromkeys(text for run in shown for text in run.prompts())
            rounds = sorted({number for run in shown for number in run.rounds})
            others = [NONE, *(one for one in names if one != name)]
            return {
                self.name: gr.Dropdown(names, value=name),
                self.other: gr.Dropdown(others, value=shown[1].name if len(shown) > 1 else NONE),
                self.prompt: gr.Dropdown([ALL, *prompts], value=prompt if prompt in prompts else ALL),
                self.round: gr.Dropdown([LAST, *rounds], value=round if round in rounds else LAST),
                self.view: pages.render_runs(shown, *wanted),
                self.seen: signature,
            }
        except Exception as error:  # one broken folder must not hide the others
            return {self.name: gr.Dropdown(names, value=name), self.view: pages.render_error(error), self.seen: None}
