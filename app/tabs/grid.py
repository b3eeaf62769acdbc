"""The Grid tab: vary two settings for one prompt."""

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
        models: the app's models.
        defaults: the initial prompt, and the settings that no axis varies.
        gallery: stores every generated image.
    """

    def __init__(self, models: ModelManager, defaults: ComparisonSettings, gallery: Gallery):
        self.models = models
        self.defaults = defaults
        self.gallery = gallery

    def build(self, page: gr.Blocks, tab: gr.Tab) -> None:
        """Add the tab's components and events to the page."""
        axes = list(AXES)
        if not self.models.guidance.exists:
            axes.remove(GUIDANCE)
        if not self.models.loras:
            axes.remove(WEIGHT)
            axes.remove(ROUND)
        model_names = self._list_models()
        with gr.Row():
            prompt = gr.Textbox(
                self.defaults.prompts[0], label="Prompt", elem_id="rd-grid-prompt", max_length=1_000, scale=2
            )
            lora = gr.Dropdown(model_names, value=model_names[-1], label="Model", elem_id="rd-grid-lora", min_width=140)
        with gr.Row():
            x = gr.Dropdown(axes, value=STEPS, label="Columns", elem_id="rd-x", min_width=140)
            x_values = gr.Textbox("2, 5, 10, 20", label="Column values", elem_id="rd-xs", min_width=120, max_length=200)
            y = gr.Dropdown([NONE, *axes], value=SEED, label="Rows", elem_id="rd-y", min_width=140)
            y_values = gr.Textbox("0-2", label="Row values", elem_id="rd-ys", min_width=120, max_length=200)
        with gr.Row():
            generate = gr.Button("Generate grid", variant="primary", elem_id="rd-grid-draw", min_width=140)
            cancel = gr.Button("Cancel", min_width=100)
        self.status = create_html(id="rd-grid-status")
        self.results = create_html(id="rd-grid")
        inputs = [prompt, lora, x, x_values, y, y_values]
        triggers = [generate.click, prompt.submit, x_values.submit, y_values.submit]
        gr.on(triggers, self._generate, inputs, [self.status, self.results], **progress_options(self.status))
        self.requests = SessionRequests(page)
        cancel.click(self.requests.stop, None, None, **PRIVATE_EVENT)
        tab.select(lambda: gr.Dropdown(self._list_models()), None, lora, **PRIVATE_EVENT)

    def _list_models(self) -> list[str]:
        return [BASE, *self.models.loras]

    def _generate(
        self, prompt: str, lora: str, x: str, x_values: str, y: str, y_values: str, request: gr.Request
    ) -> Iterator[Updates]:
        lora_name = None if lora == BASE else lora
        grid = plan_grid(self.models, prompt.strip(), lora_name, self.defaults, (x, x_values), (y, y_values))
        [prompt] = {cell.prompts[0] for cells in grid.values() for cell in cells.values()}  # with its triggers
        rows: dict[str, dict[str, GeneratedImage]] = {}
        yield {self.status: ""}
        try:
            for rows in generate_grid(grid, self.models, self.requests.start(request)):
                yield {self.results: pages.render("grid", prompt=prompt, rows=rows)}
        except Cancelled:
            yield {self.status: pages.render_status("Canceled. Completed rows are shown below.")}
            return
        images = []
        for row, cells in grid.items():
            for column, settings in cells.items():
                images.append((_describe_model(settings), settings, rows[row][column]))
        self.gallery.add(images)
        yield {
            self.status: pages.render_status(f"Generated {len(images)} images and saved them to the Gallery.", "done")
        }


def _describe_model(settings: ComparisonSettings) -> str:
    return ", ".join(f"{lora} x {weight:g}" for lora, weight in settings.variants[-1].weights) or BASE
