"""The Compare tab: images of several models side by side."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import gradio as gr
from PIL import Image

from raftdiff.app.arena.arena import Arena
from raftdiff.app.comparison import (
    ComparisonRow,
    ComparisonSettings,
    create_archive,
    generate_comparison,
    parse_integers,
)
from raftdiff.app.device import Cancelled, SessionRequests
from raftdiff.app.gallery import Gallery
from raftdiff.app.models import LoraFile
from raftdiff.app.runs import get_by_name
from raftdiff.app.state import add_new_loras, build_image_reward, deduplicate_name
from raftdiff.app.training.form import ConfigTemplates
from raftdiff.config.loading import validate_settings
from raftdiff.core.errors import ConfigError
from raftdiff.storage.files import write_file

from . import pages
from .widgets import PRIVATE_EVENT, Updates, Value, create_html, progress_options

SLIDER_IMAGE_SIZE = 512  # pixels; smaller images are enlarged in the slider
MAX_SLIDERS = 8
# Expands the query string in the link box to a full URL and puts it in the address bar, so a reload keeps the settings.
UPDATE_URL_JS = """(query) => {
  if (!query.startsWith("?")) return query;
  history.replaceState(null, "", location.pathname + query);
  return location.origin + location.pathname + query;
}"""


@dataclass(frozen=True, kw_only=True)
class DisplayedComparison:
    """The comparison that is currently displayed in a browser session."""

    settings: ComparisonSettings
    rows: list[ComparisonRow]


class CompareTab:
    """The Compare tab.

    Args:
        arena: provides the models, and receives the pairs that users send to it.
        defaults: the initial settings of the form.
        folder: a temporary folder for downloads.
        gallery: stores every generated image.
        templates: lists the rewards to choose from.
        uploads: whether to accept LoRA files from the browser.
    """

    def __init__(
        self,
        arena: Arena,
        defaults: ComparisonSettings,
        folder: Path,
        gallery: Gallery,
        templates: ConfigTemplates,
        *,
        uploads: bool,
    ):
        self.arena = arena
        self.models = arena.models
        self.defaults = defaults
        self.folder = folder
        self.gallery = gallery
        self.templates = templates
        self.uploads = uploads

    # -- layout ---------------------------------------------------------------------------------------------------

    def build(self, page: gr.Blocks, tab: gr.Tab) -> None:
        """Add the tab's components and events to the page."""
        with gr.Row():
            with gr.Column(scale=1, min_width=300):
                self._build_form()
            with gr.Column(scale=2, min_width=320):
                self._build_results()
        self.requests = SessionRequests(page)
        selectors = [self.row, self.left, self.right]
        pair_inputs = [self.comparison, *selectors]
        outputs = [self.status, self.results, self.comparison, self.link, self.download, *selectors, self.details]
        options = progress_options(self.status)

        triggers = [self.generate_button.click, self.prompts.submit]
        triggers.extend(weight.release for weight in self.weights.values())
        generated = gr.on(triggers, self._generate, self.inputs, outputs, trigger_mode="always_last", **options)
        reward_added = self.score_button.click(self._add_reward, self.reward, self.status, **options)
        rescored = reward_added.success(self._generate, self.inputs, outputs, **options)
        for event in (generated, rescored):
            event.then(None, self.link, self.link, js=UPDATE_URL_JS)
            event.then(self._update_slider, pair_inputs, self.slider, **PRIVATE_EVENT)
        self.cancel_button.click(self.requests.stop, None, None, **PRIVATE_EVENT)

        gr.on([box.input for box in selectors], self._update_slider, pair_inputs, self.slider, **PRIVATE_EVENT)
        self.send_button.click(self._send_to_arena, pair_inputs, self.send_status, **PRIVATE_EVENT)
        uploaded = self.file.upload(self._add_file, [self.file, self.loras], [self.loras, self.status], **PRIVATE_EVENT)
        uploaded.then(lambda: None, None, self.file, **PRIVATE_EVENT)  # clear the upload box
        tab.select(self._list_loras, None, self.loras, **PRIVATE_EVENT)
        page.load(self._restore_from_url, None, [*self.inputs, self.status], **PRIVATE_EVENT)

    def _build_form(self) -> None:
        defaults = self.defaults
        models = self.models
        self.prompts = gr.Textbox(
            label="Prompts, one per line",
            value="\n".join(defaults.prompts),
            lines=2,
            max_lines=8,
            elem_id="rd-prompts",
            max_length=20_000,
        )
        self.seeds = gr.Textbox(label="Seeds", value="0, 1", elem_id="rd-seeds", max_length=200)
        self.steps = gr.Slider(1, 150, defaults.steps, step=1, label="Steps", elem_id="rd-steps")
        names = list(models.loras)
        self.loras = gr.CheckboxGroup(
            names,
            value=list(defaults.loras),
            label="LoRAs to compare with the base model",
            visible=bool(names),
            elem_id="rd-loras",
        )
        with gr.Accordion("Upload a LoRA", open=False, visible=self.uploads, elem_id="rd-add-lora"):
            self.file = gr.File(label="Drop a .safetensors file here", file_types=[".safetensors"], height=150)
        with gr.Accordion("Mix LoRAs", open=False, visible=bool(names), elem_id="rd-mix"):
            self.weights = {
                name: gr.Slider(-1, 2, 0, step=0.05, label=name, elem_id=f"rd-weight-{i}")
                for i, name in enumerate(names[:MAX_SLIDERS])
            }
        with gr.Accordion("Advanced settings", open=False, elem_id="rd-more"):
            guidance = models.guidance.default if defaults.guidance is None else defaults.guidance
            self.guidance = gr.Slider(
                1, 20, guidance, step=0.1, label="Guidance scale (1 = no guidance)", visible=models.guidance.exists
            )
            with gr.Row():
                self.width = gr.Number(
                    defaults.width, label="Width", precision=0, step=models.size_multiple, min_width=100
                )
                self.height = gr.Number(
                    defaults.height, label="Height", precision=0, step=models.size_multiple, min_width=100
                )
            rewards = models.reward_names
            with gr.Column(visible=bool(rewards)):
                self.best_of = gr.Slider(1, 16, 1, step=1, label="Best of N", elem_id="rd-best-of")
                self.rank_by = gr.Dropdown(rewards, value=next(iter(rewards), None), label="Rank by")
        with gr.Accordion("Score with another reward", open=False, elem_id="rd-score-with"):
            labels = [
                label
                for label, reward in self.templates.rewards().items()
                if not (reward.uses_run_references or reward.uses_run_votes)
            ]
            self.reward = gr.Dropdown(labels, label="Reward", elem_id="rd-reward")
            self.score_button = gr.Button("Score images", elem_id="rd-score")
        with gr.Row():
            self.generate_button = gr.Button("Generate", variant="primary", elem_id="rd-draw", min_width=120)
            self.cancel_button = gr.Button("Cancel", elem_id="rd-cancel", min_width=100)
        self.inputs = [
            self.prompts,
            self.seeds,
            self.steps,
            self.loras,
            self.guidance,
            self.width,
            self.height,
            self.best_of,
            self.rank_by,
            *self.weights.values(),
        ]

    def _build_results(self) -> None:
        placeholder = pages.render_placeholder(
            "No images yet",
            "Enter a prompt, choose LoRAs, and click Generate. Every model starts from the same noise, so all "
            "differences come from the model.",
        )
        self.status = create_html(id="rd-compare-status")
        self.results = create_html(placeholder, id="rd-board")
        with gr.Column(visible=False) as self.details:
            self.row = gr.Dropdown([], label="Compare in detail", elem_id="rd-row")
            with gr.Row():
                self.left = gr.Dropdown([], label="Left", min_width=100, elem_id="rd-slider-left")
                self.right = gr.Dropdown([], label="Right", min_width=100, elem_id="rd-slider-right")
            self.slider = gr.ImageSlider(
                label="Drag to compare",
                interactive=False,
                format="png",
                max_height=520,
                elem_id="rd-slider",
                buttons=["fullscreen"],
            )
            self.send_button = gr.Button("Send this pair to the Arena", elem_id="rd-send")
            self.send_status = create_html(id="rd-sent")
            self.link = gr.Textbox(
                label="Link to these settings", interactive=False, buttons=["copy"], max_lines=3, elem_id="rd-link"
            )
            self.download = gr.DownloadButton("Download images and settings", elem_id="rd-download")
        self.comparison = gr.State(None)

    # -- events ---------------------------------------------------------------------------------------------------

    def _read_form(self, values: Sequence[Value]) -> ComparisonSettings:
        form = dict(zip(self.inputs, values, strict=True))
        fields: dict[str, object] = {
            "prompts": [line.strip() for line in form[self.prompts].splitlines() if line.strip()] or [""],
            "seeds": parse_integers(form[self.seeds] or "0", "seeds"),
            "steps": form[self.steps],
            "loras": form[self.loras] or [],
            "mix": {name: form[slider] for name, slider in self.weights.items() if form[slider]},
            "guidance": form[self.guidance] if self.models.guidance.exists else None,
            "width": form[self.width] or None,
            "height": form[self.height] or None,
        }
        if self.models.rewards and form[self.best_of] > 1:
            fields |= {"best_of": form[self.best_of], "rank_by": form[self.rank_by]}
        return validate_settings(ComparisonSettings, fields, where="settings")

    def _generate(self, request: gr.Request, *values: Value) -> Iterator[Updates]:
        settings = self._read_form(values)
        on_status = self.requests.start(request)
        rows: list[ComparisonRow] = []
        yield {self.status: ""}
        try:
            for rows in generate_comparison(settings, self.models, on_status):
                yield {self.results: pages.render("board", rows=rows, best_of=settings.best_of)}
        except Cancelled:
            yield {self.status: pages.render_status("Canceled. Completed images are shown below.")}
        else:
            yield self._show_results(DisplayedComparison(settings=settings, rows=rows), request.session_hash)

    def _show_results(self, comparison: DisplayedComparison, session: str | None) -> Updates:
        # Each session has one archive. The client chooses the session id, so it is hashed before use in a path.
        session_folder = hashlib.sha256(str(session).encode()).hexdigest()[:16]
        download = self.folder / session_folder / "raftdiff-images.zip"
        write_file(download, create_archive(comparison.settings, comparison.rows, self.models.model.path))
        images = []
        row_choices = []
        for index, row in enumerate(comparison.rows):
            row_choices.append((f"{row.prompt[:80]} · seed {row.seed}", index))
            for name, image in row.images.items():
                images.append((name, comparison.settings.for_image(row.prompt, row.seed, name), image))
        self.gallery.add(images)
        names = list(comparison.rows[0].images)
        return {
            self.status: pages.render_status(
                f"Generated {len(images)} images. All models used the same seeds.", "done"
            ),
            self.comparison: comparison,
            self.link: "?" + comparison.settings.to_query(),
            self.download: gr.DownloadButton(value=str(download)),
            self.details: gr.Column(visible=True),
            self.row: gr.Dropdown(row_choices, value=0),
            self.left: gr.Dropdown(names, value=names[0]),
            self.right: gr.Dropdown(names, value=names[-1]),
        }

    def _add_reward(self, label: str, request: gr.Request) -> str:
        """Load a reward. The event that follows generates the comparison again, from the images in the cache."""
        config = get_by_name("reward", label, self.templates.rewards())
        if config.reported_name not in self.models.reward_names:
            with self.models.device_queue.acquire(self.requests.start(request)):
                self.models.add_reward(build_image_reward(config, str(self.models.pipeline.device)))
        return pages.render_status(f"Scoring with {label}")

    def _send_to_arena(self, comparison: DisplayedComparison | None, row: int, left: str, right: str) -> str:
        """Queue the two images in the slider for voting."""
        if comparison is None or left == right or not {left, right} <= comparison.rows[row].images.keys():
            raise ConfigError("Choose two different models first")
        selected = comparison.rows[row]
        models = {model.name: model for model in comparison.settings.variants}
        sides = [(models[name], selected.images[name]) for name in (left, right)]
        self.arena.add_pair(selected.prompt, sides, comparison.settings.image_settings)
        return pages.render_status("The Arena shows this pair next, unlabeled and in random order.", "done")

    def _list_loras(self) -> gr.CheckboxGroup:
        add_new_loras(self.templates.runs, self.models)
        return gr.CheckboxGroup(list(self.models.loras), visible=bool(self.models.loras))

    def _add_file(self, path: str | None, selected: list[str]) -> Updates:
        if path is None:
            raise ConfigError("no file was uploaded")
        lora = deduplicate_name(LoraFile(name=Path(path).stem, path=Path(path)), self.models.loras)
        self.models.add_lora(lora)
        return {
            self.loras: gr.CheckboxGroup(list(self.models.loras), value=[*selected, lora.name], visible=True),
            self.status: pages.render_status(f"Added {lora.name}. It is available until the app stops.", "done"),
        }

    def _update_slider(
        self, comparison: DisplayedComparison | None, row: int, left: str, right: str
    ) -> tuple[Image.Image, Image.Image] | None:
        if comparison is None or not {left, right} <= comparison.rows[row].images.keys():
            return gr.skip()
        images = comparison.rows[row].images
        return _upscale(images[left].image), _upscale(images[right].image)

    def _restore_from_url(self, request: gr.Request) -> Updates:
        """Fill in the form from the link that was opened."""
        settings = ComparisonSettings.from_query(str(request.query_params))
        if settings is None:
            return {self.status: gr.skip()}
        settings.check(self.models)
        return {
            self.prompts: "\n".join(settings.prompts),
            self.seeds: ", ".join(map(str, settings.seeds)),
            self.steps: settings.steps,
            self.loras: list(settings.loras),
            self.guidance: settings.guidance or self.models.guidance.default,
            self.width: settings.width,
            self.height: settings.height,
            self.best_of: settings.best_of,
            self.rank_by: settings.rank_by or gr.skip(),
            **{slider: settings.mix.get(name, 0) for name, slider in self.weights.items()},
            self.status: pages.render_status("Restored the settings from the link. Click Generate."),
        }


def _upscale(image: Image.Image) -> Image.Image:
    """Upscale a small image by an integer factor, with nearest-neighbor sampling."""
    factor = SLIDER_IMAGE_SIZE // max(image.size)
    if factor < 2:
        return image
    return image.resize((image.width * factor, image.height * factor), Image.Resampling.NEAREST)
