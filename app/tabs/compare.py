"""The Compare tab: images of several models side by side."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import gradio as gr

from raftdiff.app.comparison import (
    ComparisonRow,
    ComparisonSettings,
    create_archive,
    generate_comparison,
    get_image_settings,
    parse_integers,
)
from raftdiff.app.device import Cancelled, SessionRequests
from raftdiff.app.gallery import Gallery
from raftdiff.app.grid import AXES, DEFAULT_VALUES, NONE, ROUND, SEED, WEIGHT, generate_grid, plan_grid, suggest_values
from raftdiff.app.models import BASE, GeneratedImage, ModelManager
from raftdiff.app.runs import RunFolder, get_by_name, get_mtime
from raftdiff.app.state import build_image_reward
from raftdiff.app.training.form import split_lines
from raftdiff.app.training.templates import ConfigTemplates
from raftdiff.app.workspace import DeviceBusyError, Workspace
from raftdiff.config.loading import validate_settings
from raftdiff.core.errors import ConfigError
from raftdiff.core.fields import PositiveInt
from raftdiff.core.registry import validate_type
from raftdiff.reporting.previews import read_previews
from raftdiff.storage.files import write_file

from . import pages
from .gallery import GallerySection
from .widgets import (
    PRIVATE_EVENT,
    EventOptions,
    Form,
    Updates,
    Value,
    create_action,
    create_html,
    finish_action,
    on_edit,
    parse_link,
    progress_options,
)

MAX_SLIDERS = 8
# Puts the settings in the address bar, to share them and to keep them after a reload.
UPDATE_URL_JS = """(link) => {
  if (link && document.body.dataset.tab === "compare") history.replaceState(null, "", link);
}"""
HINT = "Every model starts from the same noise, so all differences come from the model."
TRIGGER_HINT = "Turn it off to see what a LoRA does to prompts without its trigger."


@dataclass(frozen=True)
class _Board:
    """What to generate: a comparison, or a grid if it has the names and values of two axes."""

    settings: ComparisonSettings
    axes: tuple[str, ...] = ()


class CompareTab:
    """The Compare tab, with the grid and the gallery. `folder` takes its temporary downloads."""

    def __init__(self, workspace: Workspace, templates: ConfigTemplates, gallery: Gallery, folder: Path):
        self.workspace = workspace
        self.templates = templates
        self.gallery = gallery
        self.folder = folder
        # For a reload, by base model: what was generated last, and the settings that were edited since.
        self._latest: dict[str, _Board] = {}
        self._drafts: dict[str, ComparisonSettings] = {}

    # -- layout ---------------------------------------------------------------------------------------------------

    def build(self, page: gr.Blocks, opener: gr.Button) -> None:
        """Add the tab's components and events to the page."""
        with gr.Row():
            with gr.Column(scale=1, min_width=300):
                self._build_form()
            with gr.Column(scale=2, min_width=320, elem_id="rd-results"):
                self.status = create_html(id="rd-compare-status")
                with gr.Row(elem_id="rd-mix"):
                    style: EventOptions = {"step": 0.05, "min_width": 260, "visible": False}
                    self.weights = [gr.Slider(-2, 2, 1, elem_id=f"rd-weight-{i}", **style) for i in range(MAX_SLIDERS)]
                self.results = create_html(id="rd-board")
                self.download = gr.DownloadButton("Download images and settings", visible=False, elem_id="rd-archive")
        with gr.Accordion("Gallery of earlier images", open=False, elem_id="rd-gallery-section") as accordion:
            GallerySection(self.gallery, self.workspace).build(accordion)
        self.link = gr.Textbox(visible=False)
        self.shown_model = gr.State(None)
        self.requests = SessionRequests(page)
        fields = [self.prompts, self.seeds, self.loras, self.trigger, self.mix, *self.weights]
        fields += [self.steps, self.guidance, self.width, self.height, self.best_of, self.rank_by]
        form: set[Value] = {*fields, self.lora_names, self.shown_model}
        outputs = [self.status, self.results, self.link, self.download]
        options = progress_options(self.status)

        # The form is filled in by an event of its own, because each step of a generator would reset it.
        self.pending = gr.State(None)
        opened = opener.click(
            self._open,
            [self.link, self.loras, self.shown_model, self.lora_names],
            [*form, *self.axes, *outputs, self.pending],
            js="(_, loras) => [location.search, loras, null, null]",
            trigger_mode="always_last",
            **options,
        )
        triggers = [self.generate_button.click, self.prompts.submit, *(weight.release for weight in self.weights)]
        triggers += [self.trigger.input, self.mix.input]
        reward_added = self.reward.select(self._add_reward, self.reward, self.rank_by, **options)
        for event in (
            opened.success(self._generate, self.pending, outputs, **options),
            gr.on(triggers, self._submit, form, outputs, trigger_mode="always_last", **options),
            reward_added.success(self._submit, form, outputs, **options),
            self.grid_button.click(self._submit, {*form, *self.axes}, outputs, **options),
        ):
            event.success(None, self.link, None, js=UPDATE_URL_JS)
            finish_action(event)
        finish_action(self.cancel_button.click(self.requests.stop, None, None, **PRIVATE_EVENT))
        gr.on([on_edit(field) for field in fields], self._save, form, None, trigger_mode="always_last", **PRIVATE_EVENT)
        latest: EventOptions = PRIVATE_EVENT | {"trigger_mode": "always_last"}
        self.loras.input(self._show_lora_options, form, [*self.weights, self.trigger, self.mix], **latest)
        x, x_values, y, y_values = self.axes
        for axis, values in ((x, x_values), (y, y_values)):
            on_edit(axis)(self._suggest_values, [axis, self.loras], values, **latest)
            self.loras.input(self._suggest_rounds, [axis, self.loras], values, **latest)
        self.file.upload(self._add_file, [self.file, self.loras], [*form, self.file, self.status], **PRIVATE_EVENT)

    def _build_form(self) -> None:
        """Add the components. `_fill_form` gives them their values."""
        self.prompts = gr.Textbox(label="Prompts, one per line", lines=2, elem_id="rd-prompts", max_length=20_000)
        self.seeds = gr.Textbox(label="Seeds", elem_id="rd-seeds", max_length=200)
        self.loras = gr.CheckboxGroup([], label="LoRAs to compare with the base model", elem_id="rd-loras")
        self.trigger = gr.Checkbox(True, label="Use the trigger", info=TRIGGER_HINT, elem_id="rd-use-trigger")
        self.mix = gr.Checkbox(False, label="Also mix the LoRAs in one image", elem_id="rd-use-mix")
        self.lora_names = gr.State([])  # in the order of the sliders
        with gr.Row():
            self.generate_button = create_action("Generate", id="rd-draw", variant="primary")
            self.cancel_button = create_action("Cancel", id="rd-cancel")
        with gr.Accordion("Grid for the first prompt and LoRA", open=False, elem_id="rd-grid"):
            self.axes = [
                gr.Dropdown(list(AXES), value=WEIGHT, label="Columns", elem_id="rd-x"),
                gr.Textbox(DEFAULT_VALUES[WEIGHT], label="Column values", elem_id="rd-xs", max_length=200),
                gr.Dropdown([NONE, *AXES], value=SEED, label="Rows", elem_id="rd-y"),
                gr.Textbox(DEFAULT_VALUES[SEED], label="Row values", elem_id="rd-ys", max_length=200),
            ]
            self.grid_button = create_action("Generate grid", id="rd-grid-draw")
        with gr.Accordion("Upload a LoRA", open=False, visible=self.workspace.config.can_train, elem_id="rd-add-lora"):
            self.file = gr.File(label="Drop a .safetensors file here", file_types=[".safetensors"], height=150)
        with gr.Accordion("Advanced settings", open=False, elem_id="rd-more"):
            self.steps = gr.Slider(1, 150, step=1, label="Steps", elem_id="rd-steps")
            self.guidance = gr.Slider(1, 20, step=0.1, label="Guidance scale (1 = no guidance)")
            with gr.Row():
                self.width = gr.Number(label="Width", precision=0, min_width=100)
                self.height = gr.Number(label="Height", precision=0, min_width=100)
            rewards = list(self.templates.list_rewards(self.workspace.model))
            self.reward = gr.Dropdown(rewards, value=None, label="Score with another reward", elem_id="rd-reward")
            self.best_of = gr.Slider(1, 16, 1, step=1, label="Best of N", elem_id="rd-best-of")
            self.rank_by = gr.Dropdown([], label="Rank by")

    # -- the form -------------------------------------------------------------------------------------------------

    def _open(self, link: str, selected: list[str], shown_model: str | None, shown_loras: list[str]) -> Updates:
        """Fill in the form for the run or the settings in the link. Without either, tick the LoRAs that are new."""
        workspace = self.workspace
        params = parse_link(link)
        run = workspace.runs.open(params["run"]) if "run" in params else None
        if run:
            workspace.select(run.config)
        try:
            models = workspace.refresh().models
        except DeviceBusyError as error:
            return {self.pending: None, self.shown_model: None, self.results: pages.render_placeholder(str(error))}
        settings = ComparisonSettings.from_query(link.removeprefix("?"))
        if run and (run.lora or "round" in params):
            settings = self._make_run_settings(models, run, params.get("round"))
        if settings is None and shown_model == models.model.path:
            new_loras = [name for name in models.loras if name not in shown_loras]
            return {self.pending: None, **(self._list_loras(models, new_loras + selected, {}) if new_loras else {})}

        latest = self._latest.get(models.model.path)
        latest_settings = latest.settings if latest else None
        draft = self._drafts.get(models.model.path) if not run and settings in (None, latest_settings) else None
        if settings is None:
            newest = sorted(models.loras, key=lambda name: -get_mtime(models.loras[name].path))
            changes = {"loras": tuple(newest[:3]), "strengths": {}, "mix": {}}
            settings = draft = (draft or workspace.defaults).model_copy(update=changes)
        updates = self._fill_form(models, draft or settings)
        if run:
            return updates | {self.pending: _Board(settings), self.results: pages.render_status("Generating…", "busy")}
        if latest and settings == latest.settings:
            updates.update(zip(self.axes, latest.axes, strict=False))
            return updates | {self.pending: latest, self.results: ""}
        # Any site can link to settings, so those that the user has not generated before wait for a click.
        return updates | {self.pending: None, self.results: pages.render_placeholder("Click Generate", HINT)}

    def _make_run_settings(self, models: ModelManager, run: RunFolder, round: str | None) -> ComparisonSettings:
        """Return the settings that try the LoRA of a run, or of one of its rounds, on the prompt of its previews."""
        defaults = self.workspace.defaults
        if round is None:
            lora = models.find_lora_name(run.paths.lora)
        else:
            lora = self.workspace.add_round(run, validate_type(round, PositiveInt, "this link: round"))
        previews = read_previews(run.paths, run.reports[:1])
        prompts = (previews.rows[0].samples[0].prompt.text[:1000],) if previews else defaults.prompts
        changes = {"prompts": prompts, "loras": (lora,), **asdict(get_image_settings(run.config))}
        return defaults.model_copy(update=changes)

    def _fill_form(self, models: ModelManager, settings: ComparisonSettings) -> Updates:
        rewards = models.reward_names
        rank_by = settings.rank_by if settings.rank_by in rewards else next(iter(rewards), None)
        guidance = settings.guidance or models.guidance.default
        missing = sorted({*settings.loras, *settings.mix} - models.loras.keys())
        selected = [*settings.loras, *settings.mix]
        return self._list_loras(models, selected, settings.strengths | settings.mix) | {
            self.trigger: gr.Checkbox(settings.trigger, visible=_has_trigger(models, selected)),
            self.mix: gr.Checkbox(len(settings.mix) > 1, visible=len(set(selected)) > 1),
            self.shown_model: models.model.path,
            self.status: pages.render_status(f"This model has no LoRA {missing[0]}.", "error") if missing else "",
            self.prompts: "\n".join(settings.prompts),
            self.seeds: ", ".join(map(str, settings.seeds)),
            self.steps: settings.steps,
            self.guidance: gr.Slider(value=guidance, visible=models.guidance.exists),
            self.width: settings.width,
            self.height: settings.height,
            self.best_of: settings.best_of,
            self.rank_by: gr.Dropdown(rewards, value=rank_by),
        }

    def _list_loras(self, models: ModelManager, selected: Sequence[str], strengths: Mapping[str, float]) -> Updates:
        """List the LoRAs. Those in use come first, so that they get a slider."""
        names = [name for name in dict.fromkeys([*selected, *models.loras]) if name in models.loras]
        ticked = [name for name in names if name in selected]
        updates: Updates = {slider: gr.Slider(value=1, visible=False) for slider in self.weights}
        for slider, name in zip(self.weights, names, strict=False):
            updates[slider] = gr.Slider(
                value=strengths.get(name, 1), label=f"Strength of {name}", visible=name in ticked
            )
        choices = gr.CheckboxGroup(names, value=ticked, visible=bool(names))
        return updates | self._show_switches(models, ticked) | {self.lora_names: names, self.loras: choices}

    def _show_lora_options(self, form: Form) -> Updates:
        """Show the sliders of the ticked LoRAs, and the switches that apply to them."""
        ticked = form[self.loras]
        sliders = zip(form[self.lora_names], self.weights, strict=False)
        updates: Updates = {slider: gr.Slider(visible=name in ticked) for name, slider in sliders}
        return updates | self._show_switches(self.workspace.load().models, ticked)

    def _show_switches(self, models: ModelManager, ticked: Sequence[str]) -> Updates:
        return {
            self.trigger: gr.Checkbox(visible=_has_trigger(models, ticked)),
            self.mix: gr.Checkbox(visible=len(ticked) > 1),
        }

    def _suggest_values(self, axis: str, ticked: list[str]) -> str:
        lora = get_by_name("LoRA", ticked[0], self.workspace.load().models.loras) if ticked else None
        return suggest_values(axis, lora.path if lora else None)

    def _suggest_rounds(self, axis: str, ticked: list[str]) -> Value:
        """Follow another choice of LoRAs, whose run has saved other rounds."""
        return self._suggest_values(axis, ticked) if axis == ROUND else gr.skip()

    def _save(self, form: Form) -> None:
        with suppress(ConfigError):  # Generate reports it
            self._drafts[form[self.shown_model]] = self._read_form(form)

    def _read_form(self, form: Form) -> ComparisonSettings:
        if form[self.shown_model] != self.workspace.model.path:
            raise ConfigError("the model has changed; open Compare again")
        sliders = dict(zip(form[self.lora_names], self.weights, strict=False))
        strengths = {name: form[sliders[name]] if name in sliders else 1 for name in form[self.loras] or []}
        fields: dict[str, object] = {
            "prompts": split_lines(form[self.prompts]) or [""],
            "seeds": parse_integers(form[self.seeds] or "0", "seeds"),
            "steps": form[self.steps],
            "loras": list(strengths),
            "strengths": {name: strength for name, strength in strengths.items() if strength != 1},
            "mix": strengths if form[self.mix] and len(strengths) > 1 else {},
            "trigger": form[self.trigger],
            "guidance": form[self.guidance] if self.workspace.has_guidance else None,
            "width": form[self.width] or None,
            "height": form[self.height] or None,
        }
        if form[self.best_of] > 1:
            fields |= {"best_of": form[self.best_of], "rank_by": form[self.rank_by]}
        return validate_settings(ComparisonSettings, fields, where="settings")

    def _add_reward(self, name: str, request: gr.Request) -> gr.Dropdown:
        """Load a reward. The event that follows generates the comparison again, from the images in the cache."""
        models = self.workspace.load().models
        config = get_by_name("reward", name, self.templates.list_rewards(models.model))
        if name not in models.reward_names:
            with models.device_queue.acquire(self.requests.start(request)):
                models.add_reward(build_image_reward(config, self.workspace.device))
        return gr.Dropdown(models.reward_names)

    def _add_file(self, path: str | None, selected: list[str]) -> Updates:
        if path is None:
            raise ConfigError("no file was uploaded")
        name = self.workspace.add_upload(Path(path))
        return self._list_loras(self.workspace.load().models, [*selected, name], {}) | {
            self.file: None,
            self.status: pages.render_status(f"Added {name}, until the app stops or the model changes.", "done"),
        }

    # -- images ---------------------------------------------------------------------------------------------------

    def _submit(self, form: Form, request: gr.Request) -> Iterator[Updates]:
        self.workspace.load()  # a busy GPU is reported first, because it leaves the form empty
        axes = tuple(form[field] for field in self.axes if field in form)  # only the grid's button sends them
        yield from self._generate(_Board(self._read_form(form), axes), request)

    def _generate(self, board: _Board | None, request: gr.Request) -> Iterator[Updates]:
        if board is None:
            yield {self.link: ""}
            return
        models = self.workspace.load().models
        yield {self.status: ""}
        try:
            if board.axes:
                yield from self._generate_grid(models, board, request)
            else:
                yield from self._generate_comparison(models, board.settings, request)
        except Cancelled:
            yield {self.status: pages.render_status("Canceled. Completed images are shown below.")}
            return
        if board != self._latest.get(models.model.path):
            self._latest[models.model.path] = board
            self._drafts[models.model.path] = board.settings
        yield {self.link: "?" + board.settings.to_query()}

    def _generate_comparison(
        self, models: ModelManager, settings: ComparisonSettings, request: gr.Request
    ) -> Iterator[Updates]:
        rows: list[ComparisonRow] = []
        for rows in generate_comparison(settings, models, self.requests.start(request)):
            board = pages.render("board", rows=rows, best_of=settings.best_of, strengths=settings.strengths)
            yield {self.results: board}
        # Each session has one archive. The client chooses the session id, so it is hashed before use in a path.
        session_folder = hashlib.sha256(str(request.session_hash).encode()).hexdigest()[:16]
        download = self.folder / session_folder / "raftdiff-images.zip"
        write_file(download, create_archive(settings, rows, models.model.path))
        images = []
        for row in rows:
            for name, image in row.images.items():
                images.append((name, settings.for_image(row.prompt, row.seed, name), image))
        self.gallery.add(images)
        yield {
            self.status: pages.render_status(f"Generated {len(images)} images. Click one to zoom.", "done"),
            self.download: gr.DownloadButton(value=str(download), visible=True),
        }

    def _generate_grid(self, models: ModelManager, board: _Board, request: gr.Request) -> Iterator[Updates]:
        x, x_values, y, y_values = board.axes
        grid = plan_grid(models, board.settings, (x, x_values), (y, y_values))
        [prompt] = {cell.prompts[0] for cells in grid.values() for cell in cells.values()}  # with its triggers
        rows: dict[str, dict[str, GeneratedImage]] = {}
        for rows in generate_grid(grid, models, self.requests.start(request)):
            yield {self.results: pages.render("grid", prompt=prompt, rows=rows)}
        images = []
        for row, cells in grid.items():
            for column, cell in cells.items():
                model = ", ".join(f"{lora} x {weight:g}" for lora, weight in cell.variants[-1].weights) or BASE
                images.append((model, cell, rows[row][column]))
        self.gallery.add(images)
        yield {
            self.status: pages.render_status(f"Generated {len(images)} images.", "done"),
            self.download: gr.DownloadButton(visible=False),
        }


def _has_trigger(models: ModelManager, loras: Sequence[str]) -> bool:
    return bool(models.list_triggers([name for name in loras if name in models.loras]))
