"""The Compare tab: images of several models side by side."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import gradio as gr

from raftdiff.app.archive import create_archive
from raftdiff.app.comparison import ComparisonRow, generate_comparison
from raftdiff.app.device import Cancelled, SessionRequests
from raftdiff.app.gallery import Gallery, GalleryImage
from raftdiff.app.grid import ROUND, SEED, WEIGHT, generate_grid, plan_grid
from raftdiff.app.models import BASE, GeneratedImage, ModelManager
from raftdiff.app.origins import make_record, restore_record
from raftdiff.app.records import ImageRecord
from raftdiff.app.runs import RunFolder, get_by_name, get_mtime
from raftdiff.app.settings import ComparisonSettings, escape_prompt, get_image_settings
from raftdiff.app.state import build_image_reward
from raftdiff.app.training.templates import ConfigTemplates
from raftdiff.app.workspace import DeviceBusyError, Workspace
from raftdiff.config.loading import validate_settings
from raftdiff.core.errors import ConfigError, RaftdiffError
from raftdiff.reporting.previews import read_previews
from raftdiff.reporting.usage import get_public_name
from raftdiff.storage.files import write_file

from . import pages
from .compare_form import CompareForm
from .gallery import GallerySection
from .widgets import (
    LATEST_EVENT,
    PRIVATE_EVENT,
    SELECT_JS,
    Form,
    Updates,
    Value,
    create_html,
    finish_action,
    get_page_id,
    on_edit,
    parse_link,
    progress_options,
    run_js_after,
)

HINT = "Every model starts from the same noise, so all differences come from the model."
CHANGED_HINT = "The form has their settings. Click Generate for new images from the present weights."


class CompareTab:
    """The Compare tab, with the grid and the gallery. `folder` takes its temporary downloads."""

    def __init__(self, workspace: Workspace, templates: ConfigTemplates, gallery: Gallery, folder: Path):
        self.workspace = workspace
        self.templates = templates
        self.gallery = gallery
        self.folder = folder
        self.form = CompareForm(workspace, templates)
        workspace.uploads.remove_unused(gallery.uses_lora)

    def build(self, page: gr.Blocks, opener: gr.Button) -> None:
        """Add the tab's components and events to the page."""
        form = self.form
        with gr.Row():
            with gr.Column(scale=1, min_width=300):
                form.build_fields()
            with gr.Column(scale=2, min_width=320, elem_id="rd-results"):
                self.status = create_html(id="rd-compare-status")
                form.build_sliders()
                self.results = create_html(id="rd-board", js_on_load=SELECT_JS)
                self.download = gr.DownloadButton("Download images and settings", visible=False, elem_id="rd-archive")
        gallery = GallerySection(self.gallery)
        gallery.build(self.results)
        self.link = gr.Textbox(visible=False)  # of the images that are shown
        draft = gr.Textbox(visible=False)
        self.requests = SessionRequests(page)
        outputs = [self.status, self.results, self.link, self.download]
        options = progress_options(self.status)

        # The form is filled in by an event of its own, because each step of a generator would reset it.
        self.pending = gr.State(None)
        self._lora_fields: list[Value] = [form.shown_model, form.lora_names, form.loras, *form.weights]
        opened = opener.click(
            self._open,
            [self.link, draft, *self._lora_fields],
            [*form.inputs, *form.axes, *form.axis_subjects, *outputs, self.pending],
            js="(link, draft, ...fields) => [...raftdiff.startOpening(), ...fields]",
            trigger_mode="always_last",
            **options,
        )
        run_js_after(opened, "() => raftdiff.finishOpening()")
        triggers = [form.generate_button.click, form.prompts.submit, *(weight.release for weight in form.weights)]
        triggers += [form.trigger.input, form.mix.input]
        reward_added = form.reward.select(self._add_reward, form.reward, form.rank_by, **options)
        uploaded = form.file.upload(self._add_file, {*form.inputs, form.file}, [*form.inputs, form.file], **options)
        for event in (
            opened.success(self._generate_pending, self.pending, outputs, trigger_mode="always_last", **options),
            gr.on(triggers, self._submit, form.inputs, outputs, trigger_mode="always_last", **options),
            reward_added.success(self._submit, form.inputs, outputs, **options),
            uploaded.success(self._submit, form.inputs, outputs, **options),
            form.grid_button.click(self._submit, {*form.inputs, *form.axes}, outputs, **options),
        ):
            event.success(None, self.link, None, js="(link) => raftdiff.updateUrl(link)")
            finish_action(event)
            gallery.refresh_after(event)
        finish_action(form.cancel_button.click(self.requests.stop, None, None, **PRIVATE_EVENT))
        edits = [on_edit(field) for field in (*form.fields, *form.axes)]
        edited = gr.on(edits, self._make_draft, {*form.inputs, *form.axes}, draft, **LATEST_EVENT)
        edited.success(None, draft, None, js="(query) => raftdiff.saveDraft(query)")

    # -- opening the tab ------------------------------------------------------------------------------------------

    def _open(self, request: gr.Request, link: str, draft_query: str, *values: Value) -> Updates:
        """Fill in the form for the run or the record in the link. Without either, tick the LoRAs that are new."""
        workspace = self.workspace
        params = parse_link(link)
        run = workspace.runs.open(params["run"]) if "run" in params else None
        record = ImageRecord.from_query(link.removeprefix("?"))
        if run or record:
            self.requests.stop(request)  # or its images would replace those of the link
        known_model = self.gallery.find_model(record) if record else None
        if run:
            workspace.select(run.config)
        elif known_model and workspace.config.can_train:
            workspace.select(self.templates.find_for_model("reward", known_model))
        try:
            models = workspace.refresh()
        except DeviceBusyError as error:
            return self._clear_board(str(error)) | {self.form.shown_model: None}
        if run and (run.lora or "round" in params):
            record = ImageRecord(settings=self._make_run_settings(models, run, params.get("round")))
            return self.form.fill(models, record) | self._start_board(record)

        draft = _parse_draft(draft_query, models)
        if record:
            restored, problems = restore_record(workspace, record)
            updates = self.form.fill(models, _keep_strengths(draft, restored) if draft else restored)
            if problems:
                return updates | self._clear_board(" ".join(problems), CHANGED_HINT)
            if known_model:
                return updates | self._start_board(restored)
            # Any site can link to settings, so those that this app has not generated before wait for a click.
            return updates | self._clear_board("Click Generate", HINT)

        form = dict(zip(self._lora_fields, values, strict=True))
        if form[self.form.shown_model] != models.model.path:
            updates = self.form.fill(models, draft or self._make_default_record(models))
        elif new_loras := [name for name in models.loras if name not in form[self.form.lora_names]]:
            updates = self.form.tick(models, form, new_loras)
        else:
            return {self.pending: None}
        return updates | self._clear_board("Click Generate", HINT)

    def _clear_board(self, title: str, *lines: str) -> Updates:
        return {
            self.pending: None,
            self.link: "",
            self.status: "",
            self.results: pages.render_placeholder(title, *lines),
            self.download: gr.DownloadButton(visible=False),
        }

    def _start_board(self, record: ImageRecord) -> Updates:
        return {self.pending: record, self.link: "", self.results: pages.render_status("Generating…", "busy")}

    def _make_default_record(self, models: ModelManager) -> ImageRecord:
        newest = sorted(models.loras, key=lambda name: -get_mtime(models.loras[name].path))
        return ImageRecord(settings=self.workspace.defaults.model_copy(update={"loras": tuple(newest[:3])}))

    def _make_run_settings(self, models: ModelManager, run: RunFolder, round: str | None) -> ComparisonSettings:
        """Return the settings that try the LoRA of a run, or of one of its rounds, on the prompt of its previews."""
        defaults = self.workspace.defaults
        if round is None:
            lora = models.find_lora_name(run.paths.lora)
        else:
            if not re.fullmatch(r"[0-9]{1,9}", round):
                raise ConfigError("this link has an invalid round; open it again from My LoRAs")
            lora = self.workspace.add_round(run, int(round))
        previews = read_previews(run.paths, run.reports[:1])
        prompts = (escape_prompt(previews.rows[0].samples[0].prompt.text)[:1000],) if previews else defaults.prompts
        changes = {"prompts": prompts, "loras": (lora,), **asdict(get_image_settings(run.config))}
        return defaults.model_copy(update=changes)

    # -- edits ----------------------------------------------------------------------------------------------------

    def _make_draft(self, form: Form) -> str:
        """Return the form as a query string, which the browser keeps."""
        with suppress(RaftdiffError):  # Generate reports it
            model = f"{get_public_name(self.workspace.model.path)}@"
            values = {"settings": self.form.read(form), "model": model, "axes": [form[axis] for axis in self.form.axes]}
            return validate_settings(ImageRecord, values, where="settings").to_query()
        return ""

    def _add_reward(self, name: str, request: gr.Request) -> gr.Dropdown:
        """Load a reward. The event that follows generates the comparison again, from the images in the cache."""
        models = self.workspace.load()
        if name not in models.reward_names:
            config = get_by_name("reward", name, self.templates.list_rewards(models.model))
            with models.device_queue.acquire(self.requests.start(request)):
                models.add_reward(build_image_reward(config, self.workspace.device))
        return gr.Dropdown(models.reward_names)

    def _add_file(self, form: Form) -> Updates:
        if form[self.form.file] is None:
            raise ConfigError("no file was uploaded")
        name = self.workspace.add_upload(Path(form[self.form.file]))
        return self.form.tick(self.workspace.load(), form, [name]) | {self.form.file: None}

    # -- images ---------------------------------------------------------------------------------------------------

    def _submit(self, form: Form, request: gr.Request) -> Iterator[Updates]:
        self.workspace.load()  # a busy GPU is reported first, because it leaves the form empty
        axes = tuple(form[field] for field in self.form.axes if field in form)  # only the grid's button sends them
        yield from self._generate(self.form.read(form), axes, request)

    def _generate_pending(self, record: ImageRecord | None, request: gr.Request) -> Iterator[Updates]:
        if record is None:
            yield {self.link: gr.skip()}
        else:
            yield from self._generate(record.settings, record.axes, request)

    def _generate(self, settings: ComparisonSettings, axes: tuple[str, ...], request: gr.Request) -> Iterator[Updates]:
        models = self.workspace.load()
        yield {self.status: ""}
        if settings.best_of > 1 and settings.rank_by:
            self._add_reward(settings.rank_by, request)
        settings.check(models)
        settings.check_final_prompts(models)
        record = make_record(self.workspace, settings, axes)
        link: Updates = {self.link: record.to_link()}
        generate = self._generate_grid if axes else self._generate_comparison
        try:
            for updates in generate(models, record, request):
                yield updates | link
        except Cancelled:
            yield {self.status: pages.render_status("Canceled.")}
            return
        self.gallery.add_links([record], models.model)

    def _store(
        self, models: ModelManager, records: Sequence[ImageRecord], images: Sequence[GeneratedImage]
    ) -> list[tuple[ImageRecord, GalleryImage]]:
        """Add a row of images to the gallery, so that each can become a favorite at once."""
        self.gallery.add_links(records, models.model)
        stored = self.gallery.add(zip(records, images, strict=True), models.guidance.default)
        return list(zip(records, stored, strict=True))

    def _generate_comparison(self, models: ModelManager, record: ImageRecord, request: gr.Request) -> Iterator[Updates]:
        settings = record.settings
        rows: list[ComparisonRow] = []
        stored: list[list[tuple[ImageRecord, GalleryImage]]] = []
        for rows in generate_comparison(settings, models, self.requests.start(request)):
            for row in rows[len(stored) :]:
                records = [record.for_image(row.prompt, image.sample.seed, name) for name, image in row.images.items()]
                stored.append(self._store(models, records, list(row.images.values())))
            board = pages.render("board", rows=rows, stored=stored, best_of=settings.best_of)
            yield {self.results: board}
        download = self.folder / get_page_id(request) / "raftdiff-images.zip"
        write_file(download, create_archive(settings, rows, models.name))
        yield {
            self.status: pages.render_status(f"Generated {sum(map(len, stored))} images. Click one to zoom.", "done"),
            self.download: gr.DownloadButton(value=str(download), visible=True),
        }

    def _generate_grid(self, models: ModelManager, record: ImageRecord, request: gr.Request) -> Iterator[Updates]:
        x, x_values, y, y_values = record.axes
        grid = plan_grid(models, record.settings, (x, x_values), (y, y_values))
        [prompt] = {cell.plain_prompts[0] for cells in grid.values() for cell in cells.values()}  # with its triggers
        stored: list[list[tuple[ImageRecord, GalleryImage]]] = []
        for rows in generate_grid(grid, models, self.requests.start(request)):
            *_, row = rows
            records = [make_record(self.workspace, cell) for cell in grid[row].values()]
            stored.append(self._store(models, records, list(rows[row].values())))
            html = pages.render("grid", prompt=prompt, subject=_describe_grid(record), rows=rows, stored=stored)
            yield {self.results: html}
        yield {
            self.status: pages.render_status(f"Generated {sum(map(len, stored))} images.", "done"),
            self.download: gr.DownloadButton(visible=False),
        }


def _parse_draft(query: str, models: ModelManager) -> ImageRecord | None:
    """Return the browser's unsent settings, if they are for this model."""
    with suppress(RaftdiffError):  # another version has stored them
        draft = ImageRecord.from_query(query)
        if draft and draft.model_name == models.name:
            return draft
    return None


def _keep_strengths(draft: ImageRecord, record: ImageRecord) -> ImageRecord:
    """Give a draft the strengths of the record whose images are shown, because the sliders stand above these."""
    shown = record.settings
    strengths = {name: value for name, value in draft.settings.strengths.items() if name not in shown.lora_names}
    strengths |= shown.strengths | shown.mix
    mix = {name: strengths.get(name, 1.0) for name in draft.settings.mix}
    return draft.model_copy(update={"settings": draft.settings.model_copy(update={"strengths": strengths, "mix": mix})})


def _describe_grid(record: ImageRecord) -> str:
    """Name the LoRA of a grid, and its round, strength and seed unless an axis varies them."""
    settings = record.settings
    varied = record.axes[::2]
    parts = [BASE]
    if settings.loras:
        lora = settings.loras[0]
        parts = [record.describe_lora(lora, with_round=ROUND not in varied)]
        if WEIGHT not in varied:
            parts.append(f"strength {settings.strengths.get(lora, 1):g}")
    if SEED not in varied:
        parts.append(f"seed {settings.seeds[0]}")
    return ", ".join(parts)
