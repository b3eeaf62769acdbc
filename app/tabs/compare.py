"""The Compare tab: images of several models side by side."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import gradio as gr
from PIL import Image

from raftdiff.app.arena.arena import Arena
from raftdiff.app.comparison import ComparisonRow, ComparisonSettings, create_archive, generate_comparison, parse_seeds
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

SHOWN_SIDE = 512  # pixels; smaller images are enlarged in the slider
MAX_SLIDERS = 8
# Turns the query in the link box into a full URL, and makes it the page's own, so that reloading keeps the settings.
WHOLE_LINK = """(query) => {
  if (!query.startsWith("?")) return query;
  history.replaceState(null, "", location.pathname + query);
  return location.origin + location.pathname + query;
}"""


@dataclass(frozen=True, kw_only=True)
class DisplayedComparison:
    """The comparison that a session sees."""

    asked: ComparisonSettings
    rows: list[ComparisonRow]


class CompareTab:
    """The Compare tab.

    Args:
        suggested: the initial settings of the form.
        folder: where downloads are stored while the app runs.
        templates: lists the rewards to choose from.
        uploads: whether to accept LoRA files from the browser.
    """

    def __init__(
        self,
        arena: Arena,
        suggested: ComparisonSettings,
        folder: Path,
        gallery: Gallery,
        templates: ConfigTemplates,
        *,
        uploads: bool,
    ):
        self.arena, self.models, self.suggested, self.folder = arena, arena.models, suggested, folder
        self.gallery, self.templates, self.uploads = gallery, templates, uploads

    # -- layout ---------------------------------------------------------------------------------------------------

    def build(self, page: gr.Blocks, tab: gr.Tab) -> None:
        """Add the tab's components and events to the page."""
        with gr.Row():
            with gr.Column(scale=1, min_width=300):
                self._build_form()
            with gr.Column(scale=2, min_width=320):
                self._build_results()
        self.requests = SessionRequests(page)
        outputs = [self.status, self.board, self.shown, self.link, self.download]
        choices = [self.row, self.left, self.right]
        outputs, pair = [*outputs, *choices, self.closer], [self.shown, *choices]
        triggers = [self.draw.click, self.prompts.submit, *(weight.release for weight in self.weights)]
        working = progress_options(self.status)
        added = self.score.click(self._add_reward, self.reward, self.status, **working)
        for drawn in (
            gr.on(triggers, self._draw, self.inputs, outputs, trigger_mode="always_last", **working),
            added.success(self._draw, self.inputs, outputs, **working),
        ):
            drawn.then(None, self.link, self.link, js=WHOLE_LINK)
            drawn.then(self._update_slider, pair, self.slider, **PRIVATE_EVENT)
        self.cancel.click(self.requests.stop, None, None, **PRIVATE_EVENT)
        gr.on([box.input for box in choices], self._update_slider, pair, self.slider, **PRIVATE_EVENT)
        self.send.click(self._send, pair, self.sent, **PRIVATE_EVENT)
        added = self.file.upload(self._add_file, [self.file, self.loras], [self.loras, self.status], **PRIVATE_EVENT)
        added.then(lambda: None, None, self.file, **PRIVATE_EVENT)
        tab.select(self._list_loras, None, self.loras, **PRIVATE_EVENT)
        page.load(self._restore, None, [*self.inputs, self.status], **PRIVATE_EVENT)

    def _build_form(self) -> None:
        suggested, models = self.suggested, self.models
        self.prompts = gr.Textbox(
            label="Prompts, one per line",
            value="\n".join(suggested.prompts),
            lines=2,
            max_lines=8,
            elem_id="rd-prompts",
            max_length=20_000,
        )
        with gr.Row():
            self.seeds = gr.Textbox(label="Seeds", value="0, 1", elem_id="rd-seeds", min_width=100, max_length=200)
            self.steps = gr.Slider(1, 150, suggested.steps, step=1, label="Steps", min_width=140, elem_id="rd-steps")
        names = list(models.loras)
        self.loras = gr.CheckboxGroup(
            names,
            value=list(suggested.loras),
            label="LoRAs to compare with the base model",
            visible=bool(names),
            elem_id="rd-loras",
        )
        with gr.Accordion("Add a LoRA file", open=False, visible=self.uploads, elem_id="rd-add-lora"):
            self.file = gr.File(label="Drop a .safetensors file here", file_types=[".safetensors"], height=150)
        with gr.Accordion("Mix LoRAs", open=False, visible=bool(names), elem_id="rd-mix"):
            self.weights = [
                gr.Slider(-1, 2, 0, step=0.05, label=name, elem_id=f"rd-weight-{i}")
                for i, name in enumerate(names[:MAX_SLIDERS])
            ]
        with gr.Accordion("Guidance, size, best of N", open=False, elem_id="rd-more"):
            start = models.guidance.default if suggested.guidance is None else suggested.guidance
            self.guidance = gr.Slider(
                1, 20, start, step=0.1, label="Guidance scale (1 is off)", visible=models.guidance.exists
            )
            with gr.Row():
                self.width = gr.Number(suggested.width, label="Width", precision=0, step=models.multiple, min_width=100)
                self.height = gr.Number(
                    suggested.height, label="Height", precision=0, step=models.multiple, min_width=100
                )
            rewards = models.reward_names
            with gr.Column(visible=bool(rewards)):
                self.best_of = gr.Slider(1, 16, 1, step=1, label="Best of N", elem_id="rd-best-of")
                self.early = gr.Checkbox(label="Choose by previews, and finish only the best candidate")
                self.rank_by = gr.Dropdown(rewards, value=next(iter(rewards), None), label="Rank by")
        with gr.Accordion("Score with another reward", open=False, elem_id="rd-score-with"):
            self.reward = gr.Dropdown(list(self.templates.rewards()), label="Reward", elem_id="rd-reward")
            self.score = gr.Button("Score the images", elem_id="rd-score")
        with gr.Row():
            self.draw = gr.Button("Generate", variant="primary", elem_id="rd-draw", min_width=120)
            self.cancel = gr.Button("Cancel", elem_id="rd-cancel", min_width=100)
        self.inputs = [
            *(self.prompts, self.seeds, self.steps, self.loras, self.guidance, self.width, self.height),
            *(self.best_of, self.early, self.rank_by, *self.weights),
        ]

    def _build_results(self) -> None:
        nothing = pages.render_placeholder(
            "No images yet",
            "Enter a prompt, choose LoRAs, and press Generate. Every model starts from the same noise, so all "
            "differences come from the model.",
        )
        self.status = create_html(id="rd-compare-status")
        self.board = create_html(nothing, id="rd-board")
        with gr.Column(visible=False) as self.closer:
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
            self.send = gr.Button("Send this pair to the Arena", elem_id="rd-send")
            self.sent = create_html(id="rd-sent")
            self.link = gr.Textbox(
                label="Link to these settings", interactive=False, buttons=["copy"], max_lines=3, elem_id="rd-link"
            )
            self.download = gr.DownloadButton("Download images and settings", elem_id="rd-download")
        self.shown = gr.State(None)

    # -- events ---------------------------------------------------------------------------------------------------

    def _read_form(self, values: Sequence[Value]) -> ComparisonSettings:
        prompts, seeds, steps, loras, guidance, width, height, best_of, early, rank_by, *weights = values
        texts = [line.strip() for line in prompts.splitlines() if line.strip()] or [""]
        settings: dict[str, object] = {
            "prompts": texts,
            "seeds": parse_seeds(seeds or "0"),
            "steps": steps,
            "loras": loras or [],
            "mix": {name: weight for name, weight in zip(self.models.loras, weights, strict=False) if weight},
            "guidance": guidance if self.models.guidance.exists else None,
            "width": width or None,
            "height": height or None,
        }
        if self.models.rewards and best_of > 1:
            settings |= {"best_of": best_of, "early": early, "rank_by": rank_by}
        return validate_settings(ComparisonSettings, settings, where="settings")

    def _draw(self, request: gr.Request, *values: Value) -> Iterator[Updates]:
        asked, on_status = self._read_form(values), self.requests.new(request)
        rows: list[ComparisonRow] = []
        yield {self.status: ""}
        try:
            for rows in generate_comparison(asked, self.models, on_status):
                yield {self.board: pages.render("board", rows=rows, best_of=asked.best_of)}
        except Cancelled:
            yield {self.status: pages.render_status("Canceled. Finished images stay below.")}
        else:
            yield self._show_results(DisplayedComparison(asked=asked, rows=rows), request.session_hash)

    def _show_results(self, shown: DisplayedComparison, session: str | None) -> Updates:
        # One file for each session, replaced by the next comparison. Browsers choose the session name: hash it.
        download = self.folder / hashlib.sha256(str(session).encode()).hexdigest()[:16] / "raftdiff-images.zip"
        write_file(download, create_archive(shown.asked, shown.rows, self.models.model.path))
        images = [
            (name, shown.asked.for_image(row.prompt, row.seed, name), image)
            for row in shown.rows
            for name, image in row.images.items()
        ]
        self.gallery.add(images)
        names = list(shown.rows[0].images)
        return {
            self.status: pages.render_status(f"{len(images)} images; all models used the same seeds", "done"),
            self.shown: shown,
            self.link: "?" + shown.asked.query(),
            self.download: gr.DownloadButton(value=str(download)),
            self.closer: gr.Column(visible=True),
            self.row: gr.Dropdown([(f"{r.prompt[:80]} · seed {r.seed}", i) for i, r in enumerate(shown.rows)], value=0),
            self.left: gr.Dropdown(names, value=names[0]),
            self.right: gr.Dropdown(names, value=names[-1]),
        }

    def _add_reward(self, label: str, request: gr.Request) -> str:
        """Load a reward. The event that follows generates the comparison again, from the images in the cache."""
        config = get_by_name("reward", label, self.templates.rewards())
        if config.reported_name not in self.models.reward_names:
            with self.models.device.acquire(self.requests.new(request)):
                self.models.add_reward(build_image_reward(config, str(self.models.pipeline.device)))
        return pages.render_status(f"Scoring with {label}")

    def _send(self, shown: DisplayedComparison | None, row: int, left: str, right: str) -> str:
        """Let people vote on the two images of the slider."""
        if shown is None or left == right or not {left, right} <= shown.rows[row].images.keys():
            raise ConfigError("Choose two different models first")
        chosen, models = shown.rows[row], {model.name: model for model in shown.asked.variants}
        sides = [(models[name], chosen.images[name]) for name in (left, right)]
        self.arena.send(chosen.prompt, sides, shown.asked.image_settings)
        return pages.render_status("The Arena shows this pair next, without names and on random sides.", "done")

    def _list_loras(self) -> gr.CheckboxGroup:
        add_new_loras(self.templates.runs, self.models)
        return gr.CheckboxGroup(list(self.models.loras), visible=bool(self.models.loras))

    def _add_file(self, path: str | None, chosen: list[str]) -> Updates:
        if path is None:
            raise ConfigError("there is no file")
        lora = deduplicate_name(LoraFile(name=Path(path).stem, path=Path(path)), self.models.loras)
        self.models.add_lora(lora)
        return {
            self.loras: gr.CheckboxGroup(list(self.models.loras), value=[*chosen, lora.name], visible=True),
            self.status: pages.render_status(f"{lora.name} can be compared now, until the app stops.", "done"),
        }

    def _update_slider(
        self, shown: DisplayedComparison | None, row: int, left: str, right: str
    ) -> tuple[Image.Image, Image.Image] | None:
        if shown is None or not {left, right} <= shown.rows[row].images.keys():
            return gr.skip()
        images = shown.rows[row].images
        return enlarged(images[left].image), enlarged(images[right].image)

    def _restore(self, request: gr.Request) -> Updates:
        """Fill in the form from the link that was opened."""
        asked = ComparisonSettings.from_query(str(request.query_params))
        if asked is None:
            return {self.status: gr.skip()}
        asked.check(self.models)
        weights = [asked.mix.get(name, 0) for name in self.models.loras]
        return {
            self.prompts: "\n".join(asked.prompts),
            self.seeds: ", ".join(map(str, asked.seeds)),
            self.steps: asked.steps,
            self.loras: list(asked.loras),
            self.guidance: asked.guidance or self.models.guidance.default,
            self.width: asked.width,
            self.height: asked.height,
            self.best_of: asked.best_of,
            self.early: asked.early,
            self.rank_by: asked.rank_by or gr.skip(),
            **dict(zip(self.weights, weights, strict=False)),
            self.status: pages.render_status("Restored the settings from the link. Press Generate."),
        }


def enlarged(image: Image.Image) -> Image.Image:
    """Enlarge a small image by a whole factor, with sharp pixels."""
    factor = SHOWN_SIDE // max(image.size)
    return (
        image if factor < 2 else image.resize((image.width * factor, image.height * factor), Image.Resampling.NEAREST)
    )
