"""The Grid tab: one prompt, with one setting that changes from column to column and one from row to row."""

from __future__ import annotations

from collections.abc import Iterator

import gradio as gr

from raftdiff.app.comparison import ComparisonSettings
from raftdiff.app.device import Cancelled, SessionRequests
from raftdiff.app.gallery import Gallery
from raftdiff.app.grid import AXES, GUIDANCE, NONE, ROUND, SEED, STEPS, WEIGHT, generate_grid, plan_grid
from raftdiff.app.models import BASE, GeneratedImage, ModelManager

from . import pages
from .widgets import PRIVATE_EVENT, Updates, create_html, progress_options


class GridTab:
    """The Grid tab.

    Args:
        suggested: the initial settings of the form.
    """

    def __init__(self, models: ModelManager, suggested: ComparisonSettings, gallery: Gallery):
        self.models, self.suggested, self.gallery = models, suggested, gallery

    def build(self, page: gr.Blocks, tab: gr.Tab) -> None:
        """Add the tab's components and events to the page."""
        axes = [axis for axis in AXES if axis != GUIDANCE or self.models.guidance.exists]
        axes = axes if self.models.loras else [axis for axis in axes if axis not in (WEIGHT, ROUND)]
        with gr.Row():
            prompt = gr.Textbox(
                self.suggested.prompts[0], label="Prompt", elem_id="rd-grid-prompt", max_length=1_000, scale=2
            )
            lora = gr.Dropdown(
                self._names(), value=self._names()[-1], label="Model", elem_id="rd-grid-lora", min_width=140
            )
        with gr.Row():
            x = gr.Dropdown(axes, value=STEPS, label="Columns", elem_id="rd-x", min_width=140)
            xs = gr.Textbox("2, 5, 10, 20", label="Values", elem_id="rd-xs", min_width=120, max_length=200)
            y = gr.Dropdown([NONE, *axes], value=SEED, label="Rows", elem_id="rd-y", min_width=140)
            ys = gr.Textbox("0-2", label="Values", elem_id="rd-ys", min_width=120, max_length=200)
        with gr.Row():
            draw = gr.Button("Generate the grid", variant="primary", elem_id="rd-grid-draw", min_width=140)
            cancel = gr.Button("Cancel", min_width=100)
        self.status, self.board = create_html(id="rd-grid-status"), create_html(id="rd-grid")
        inputs = [prompt, lora, x, xs, y, ys]
        submits = [draw.click, prompt.submit, xs.submit, ys.submit]
        gr.on(submits, self._draw, inputs, [self.status, self.board], **progress_options(self.status))
        self.requests = SessionRequests(page)
        cancel.click(self.requests.stop, None, None, **PRIVATE_EVENT)
        tab.select(lambda: gr.Dropdown(self._names()), None, lora, **PRIVATE_EVENT)

    def _names(self) -> list[str]:
        return [BASE, *self.models.loras]

    def _draw(self, prompt: str, lora: str, x: str, xs: str, y: str, ys: str, request: gr.Request) -> Iterator[Updates]:
        start = {SEED: self.suggested.seeds[0], STEPS: self.suggested.steps, GUIDANCE: self.suggested.guidance}
        grid = plan_grid(self.models, prompt.strip(), None if lora == BASE else lora, start, (x, xs), (y, ys))
        drawn: dict[str, dict[str, GeneratedImage]] = {}
        yield {self.status: ""}
        try:
            for drawn in generate_grid(grid, self.models, self.requests.new(request)):
                yield {self.board: pages.render("grid", prompt=prompt, drawn=drawn)}
        except Cancelled:
            yield {self.status: pages.render_status("Canceled. Finished rows stay below.")}
            return
        images = [(grid[row][column], image) for row, cells in drawn.items() for column, image in cells.items()]
        self.gallery.add((_describe(asked), asked, image) for asked, image in images)
        yield {self.status: pages.render_status(f"{len(images)} images, with their settings in the Gallery", "done")}


def _describe(asked: ComparisonSettings) -> str:
    return ", ".join(f"{lora} x {weight:g}" for lora, weight in asked.variants[-1].weights) or BASE
