"""The start page: choose a model and what it learns from, see the estimate, and start."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from operator import attrgetter
from pathlib import Path
from textwrap import shorten

import gradio as gr
from gradio.events import Dependency

from raftdiff.app.archive import to_data_url
from raftdiff.app.arena.projects import Project
from raftdiff.app.device import SessionRequests
from raftdiff.app.messages import format_error, hide_paths
from raftdiff.app.security import SERVED_DIR
from raftdiff.app.settings import ComparisonSettings, get_image_settings
from raftdiff.app.training.drafts import DraftStore, make_draft
from raftdiff.app.training.estimate import Estimate, LiveEstimator, estimate_run
from raftdiff.app.training.examples import ExampleUploads, view_examples
from raftdiff.app.training.form import (
    JUDGE,
    KL_WEIGHT,
    NO_TRIGGER,
    RECOMMENDED,
    SETTINGS,
    make_run_name,
    read_algorithm,
    read_captions,
    read_numbers,
    read_photos,
    read_prompts,
    read_rewards,
    split_lines,
)
from raftdiff.app.training.templates import ConfigTemplates
from raftdiff.app.voting import Voting
from raftdiff.app.workspace import Workspace
from raftdiff.assembly.resolve import resolve
from raftdiff.assembly.triggers import AmbiguousTriggerError, format_candidates
from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import ReferencesConfig, RunConfig
from raftdiff.core.errors import RaftdiffError
from raftdiff.core.registry import ALGORITHMS
from raftdiff.data.image_folders import CAPTION_EXTENSIONS
from raftdiff.data.prompts import load_prompts
from raftdiff.reward_models.preferences.votes import MIN_VOTES

from . import pages
from .widgets import (
    LATEST_EVENT,
    PRIVATE_EVENT,
    EventOptions,
    Form,
    Updates,
    Value,
    create_action,
    create_html,
    finish_action,
    get_browser_id,
    get_page_id,
    make_link,
    on_edit,
    progress_options,
)

# The style sheet shows the first line of each label as its title.
GOALS = [
    ("A reward\nAnother model scores the images. You only choose what counts.", "reward"),
    (f"My votes\nPick the better of two images {MIN_VOTES} times to teach it your taste.", "votes"),
    ("My photos\nTeach it a character, a product or a style from 10 to 200 images.", "photos"),
]
REWARDS = [
    ("Recommended\nThe rewards of this model's preset.", RECOMMENDED),
    ("What people prefer\nPickScore has learned from people's choices.", "pickscore"),
    ("Beauty\nAn aesthetic score, whatever the prompt says.", "aesthetic"),
    ("Following the prompt\nCLIP compares each image with its prompt.", "clip"),
    ('Legible text\nOCR looks for what your prompts put in "quotes".', "ocr"),
    ("My own principle\nA vision-language model judges by your words.", JUDGE),
]
SAMPLING_SETTINGS = ("prompts.per_round", "sampling.samples_per_prompt", KL_WEIGHT)  # which photos do not read
# A plan simulates the selection of every round, so a mistyped number would block all later live estimates.
MAX_LIVE_ROUNDS = 1_000
MAX_LIVE_SAMPLES_PER_PROMPT = 1_024
# The length is limited because the size of a request is (`MAX_REQUEST_BYTES`).
PROMPT_BOX: EventOptions = {"lines": 2, "max_lines": 6, "max_length": 200_000}
LINE_BOX: EventOptions = {"max_lines": 1, "max_length": 1_000}
IMAGE_BOX: EventOptions = {"file_count": "multiple", "file_types": ["image", *CAPTION_EXTENSIONS], "height": 170}
MODEL_HINT = "Choose one, or type a Hub name or your checkpoint's path. shapes is only for practice, without a GPU."
ADVANCED = "Algorithm and other settings"
AVOID = "Images to avoid"
AVOID_HINT = "They count against a round when the best one is chosen, and in training if the algorithm uses rewards."
PROMPT_LABELS = {False: "Prompts (optional)", True: "Prompts to preview and evaluate (optional)"}  # by `_is_supervised`
TRIGGER_HINT = "A rare word that stands for your photos in a prompt, such as “sks dog”."


class StartTab:
    """The start page. `folder` takes its temporary files."""

    def __init__(self, workspace: Workspace, templates: ConfigTemplates, voting: Voting, folder: Path):
        self.workspace = workspace
        self.templates = templates
        self.voting = voting
        self.live_estimator = LiveEstimator()
        self.uploads = ExampleUploads(folder, workspace.runs.folder)
        self.uploads.remove_unused([*workspace.config.configs, *workspace.queue.list_config_files()])
        self.drafts = DraftStore(workspace.runs.folder, folder.resolve() / SERVED_DIR)

    # -- layout ---------------------------------------------------------------------------------------------------

    def build(self, page: gr.Blocks, loaded: Dependency) -> Dependency:
        """Add the tab's components and events. Returns the event that restores the form after `loaded`."""
        self.goal = gr.Radio(GOALS, label="What should your model learn from?", elem_id="rd-goal")
        self.other_drafts = create_html(id="rd-drafts")
        create_html(pages.render("example", url=to_data_url(pages.EXAMPLE.read_bytes())), id="rd-example")
        with gr.Row(elem_id="rd-form"):
            with gr.Column(scale=2, min_width=300):
                self._build_form()
            with gr.Column(scale=1, min_width=300, elem_id="rd-summary"):
                self.plan = create_html(pages.render_status("Estimating…"), id="rd-plan")
                start = create_action("Start", id="rd-begin", variant="primary")
                self.status = create_html(id="rd-start-status")
                measure = create_action("Measure the time on this machine", id="rd-estimate", size="md")
        self.link = gr.Textbox(visible=False)
        self.draft_ids = gr.Textbox(visible=False)  # of this page, and of the draft that it has started from
        self.restored_draft = gr.State(None)
        self.selected_model = gr.State(self.model.value)
        self.requests = SessionRequests(page)

        names = ["goal", "model", "reward", "principle", "trigger", "prompts", "name"]  # of attributes, and in drafts
        names += ["algorithm", "weights", "held_out", "captions", "vote_steps", "vote_guidance"]
        self._fields: dict[str, Value] = {name: getattr(self, name) for name in names} | self.settings
        self._boxes = {"liked": self.liked, "disliked": self.disliked}
        self.form: set[Value] = {*self._fields.values(), *self._boxes.values()}
        uploads = [event for box in self._boxes.values() for event in (box.upload, box.delete, box.clear)]
        edits = [*(on_edit(field) for field in self._fields.values()), *uploads]
        restored_fields = [*self.form, self.draft_ids, self.restored_draft, self.selected_model, self.other_drafts]
        read_ids = "() => sessionStorage.raftdiffDraftIds ?? ''"
        restored = loaded.then(self._restore, self.draft_ids, restored_fields, js=read_ids, **PRIVATE_EVENT)
        restored.success(None, self.draft_ids, None, js="(ids) => { sessionStorage.raftdiffDraftIds = ids; }")
        save_outputs = [self.status, self.restored_draft, self.other_drafts]
        gr.on(edits, self._save, {*self.form, self.restored_draft}, save_outputs, **LATEST_EVENT)
        self.liked.clear(None, None, self.captions, js="() => ''")
        self.model.input(self._select_model, [self.model, self.selected_model], self.selected_model, **LATEST_EVENT)
        hints = [self.model_error, self.reward, self.name, *self.settings.values(), self.vote_steps, self.vote_guidance]
        optional_fields = [self.prompts, *self._sampling_fields]
        for triggers, handler, outputs in (
            ([self.goal.input, self.model.input], self._show_template, hints),
            ([self.goal.input, self.model.input, self.algorithm.input], self._show_fields, optional_fields),
            ([*uploads, self.model.input], self._show_photos, [self.photos]),
            ([*uploads, self.captions.change], self._offer_triggers, [self.trigger]),
            (edits, self._show_folded, [self.advanced, self.avoid]),
            (edits, self._update_estimate, [self.plan]),
        ):
            gr.on(triggers, handler, self.form, outputs, **LATEST_EVENT)
            restored.then(handler, self.form, outputs, **LATEST_EVENT)
        finish_action(measure.click(self._measure, self.form, self.plan, **progress_options(self.status)))
        started = start.click(self._start, self.form, [self.status, self.link, self.name], **PRIVATE_EVENT)
        finish_action(started, self.link)
        return restored

    def _build_form(self) -> None:
        """Add the fields. The style sheet hides those that the chosen goal and reward do not need."""
        self.name = gr.Textbox(label="Name of the LoRA", elem_id="rd-name", max_lines=1, max_length=100)
        choices = self.templates.list_choices()
        self.model = gr.Dropdown(choices, label="Model", info=MODEL_HINT, allow_custom_value=True, elem_id="rd-model")
        self.model_error = create_html(id="rd-model-error")
        with gr.Column(elem_id="rd-for-reward"):
            self.reward = gr.Radio(REWARDS, value=RECOMMENDED, label="What counts?", elem_id="rd-rewards")
            example = "The light is soft and natural"
            self.principle = gr.Textbox(label="Principle", placeholder=example, elem_id="rd-principle", **LINE_BOX)
        with gr.Column(elem_id="rd-for-photos"):
            self.liked = gr.File(label="Photos, and any captions as .txt files", elem_id="rd-liked", **IMAGE_BOX)
            self.captions = gr.Textbox(elem_id="rd-captions", max_length=500_000)  # hidden, and filled by app.js
            self.photos = create_html(id="rd-photos")
            self.trigger = gr.Dropdown(
                [], label="Trigger word (optional)", info=TRIGGER_HINT, allow_custom_value=True, elem_id="rd-trigger"
            )
            with gr.Accordion(AVOID, open=False, elem_id="rd-avoid") as self.avoid:
                create_html(pages.render_status(AVOID_HINT), id="rd-avoid-hint")
                self.disliked = gr.File(label="Less like these", elem_id="rd-disliked", **IMAGE_BOX)
        hint = "One per line. Leave this empty for the preset's prompts."
        if self.workspace.config.prompts:
            hint += " Votes then take those of --prompts."
        self.prompts = gr.Textbox(label=PROMPT_LABELS[False], placeholder=hint, elem_id="rd-my-prompts", **PROMPT_BOX)
        with gr.Row(elem_id="rd-for-votes"):  # apart from those of a run, which may be left from an earlier one
            self.vote_steps = gr.Textbox(label="Steps", min_width=120, **LINE_BOX)
            self.vote_guidance = gr.Textbox(label="Guidance scale", min_width=120, **LINE_BOX)
        with gr.Accordion(ADVANCED, open=False, elem_id="rd-advanced") as self.advanced:
            self.algorithm = gr.Dropdown([RECOMMENDED, *ALGORITHMS.names()], label="Algorithm")
            with gr.Row():
                self.settings = {
                    key: gr.Textbox(label=label, min_width=165, **LINE_BOX) for key, label in SETTINGS.items()
                }
            self.weights = gr.Textbox(label="More rewards and weights", info="Such as: clip=2, jpeg=0.5", **LINE_BOX)
            hint = "If empty, some of your prompts are held out, provided that there are at least 20."
            self.held_out = gr.Textbox(label="Held-out prompts", placeholder=hint, **PROMPT_BOX)
        self._sampling_fields = [self.held_out, *(self.settings[key] for key in SAMPLING_SETTINGS)]

    # -- the form -------------------------------------------------------------------------------------------------

    def _save(self, form: Form, request: gr.Request) -> Updates:
        """Keep this page's edits for a reload and a restart, and clear the error of the last start."""
        edited = {name: field for name, field in self._fields.items() if form[field] and form[field] != field.value}
        texts = {name: form[field] for name, field in edited.items()}
        uploads = {name: form[box] or [] for name, box in self._boxes.items()}
        if make_draft(texts, uploads) == form[self.restored_draft]:  # restoring a text box counts as an edit
            return {self.status: ""}
        browser, draft_id = get_browser_id(request), get_page_id(request)
        self.drafts.save(browser, draft_id, texts, uploads)
        others = pages.render("drafts", drafts=self.drafts.list_others(browser, draft_id))
        return {self.status: "", self.restored_draft: None, self.other_drafts: others}

    def _restore(self, draft_ids: str, request: gr.Request) -> Updates:
        """Fill in the form as this tab had it before a reload. A new tab starts from the browser's latest draft."""
        browser = get_browser_id(request)
        draft_id, draft = self.drafts.load(browser, draft_ids.split())
        uploads = {name: list(map(str, draft.files.get(name, []))) for name in self._boxes}
        updates: Updates = {field: draft.texts[name] for name, field in self._fields.items() if name in draft.texts}
        updates |= {box: uploads[name] or None for name, box in self._boxes.items()}
        return updates | {
            self.draft_ids: f"{get_page_id(request)} {draft_id}",
            self.restored_draft: make_draft(draft.texts, uploads),
            self.selected_model: draft.texts.get("model", self.model.value),
            self.other_drafts: pages.render("drafts", drafts=self.drafts.list_others(browser, draft_id)),
        }

    def _select_model(self, choice: str, previous: str) -> str:
        """Select another model. Gradio also reports an input when the focus only passes through a menu."""
        if choice != previous:
            with suppress(RaftdiffError):  # `_show_template` reports it
                self.workspace.select(self.templates.find("reward", choice))
        return choice

    def _find_template(self, form: Form) -> RunConfig:
        return self.templates.find(form[self.goal] or "reward", form[self.model])

    def _show_template(self, form: Form) -> Updates:
        """Show the values that the empty fields stand for, or what is wrong with the model."""
        try:
            template = self._find_template(form)
        except RaftdiffError as error:
            typed = form[self.model].strip()  # the user's own path stays whole
            message = str(error) if typed and typed in str(error) else hide_paths(str(error))
            return {self.model_error: pages.render_status(message, "error")}
        rewards = [f"less {name}" if name in template.penalties else name for name in template.trained_rewards]
        updates: Updates = {
            self.model_error: "",
            self.reward: gr.Radio(info=f"Recommended for this model: {', '.join(rewards)}."),
            self.name: gr.Textbox(placeholder=self._suggest_name(form)),
        }
        for key, box in self.settings.items():
            value = template.algorithm.options.get("kl_weight") if key == KL_WEIGHT else attrgetter(key)(template)
            updates[box] = gr.Textbox(placeholder="auto" if value is None else str(value))
        defaults = get_image_settings(template)
        updates[self.vote_steps] = gr.Textbox(placeholder=str(defaults.steps))
        updates[self.vote_guidance] = gr.Textbox(placeholder=str(defaults.guidance or "auto"))
        return updates

    def _is_supervised(self, form: Form) -> bool:
        """Return whether the run trains on the photos alone, so that its prompts only evaluate it."""
        algorithm = form[self.algorithm]
        if algorithm == RECOMMENDED:
            with suppress(RaftdiffError):  # `_show_template` reports it
                algorithm = self._find_template(form).algorithm.name
        return form[self.goal] == "photos" and algorithm == "sft"

    def _show_fields(self, form: Form) -> Updates:
        """Hide the fields that the run would ignore."""
        is_supervised = self._is_supervised(form)
        updates: Updates = {field: gr.Textbox(visible=not is_supervised) for field in self._sampling_fields}
        return updates | {self.prompts: gr.Textbox(label=PROMPT_LABELS[is_supervised])}

    def _clear_hidden(self, form: Form) -> Form:
        """Empty the fields that `_show_fields` hides, which may be left from an earlier run."""
        return form | dict.fromkeys(self._sampling_fields, "") if self._is_supervised(form) else form

    def _show_folded(self, form: Form) -> list[gr.Accordion]:
        """Name in their titles what the folded sections hold, which may be left from an earlier run."""
        form = self._clear_hidden(form)
        fields = [self.algorithm, *self.settings.values(), self.weights, self.held_out]
        changed = [field for field in fields if form[field].strip() not in ("", RECOMMENDED)]
        values = "; ".join(f"{field.label}: {shorten(form[field], 30, placeholder='…')}" for field in changed)
        avoid = f"{AVOID} ({len(form[self.disliked] or []) or 'optional'})"
        return [gr.Accordion(f"{ADVANCED} ({values})" if values else ADVANCED), gr.Accordion(avoid)]

    def _make_folders(self, form: Form) -> dict[str, str | None]:
        captions = read_captions(form[self.captions])
        return self.uploads.make_folders(form[self.liked] or [], form[self.disliked] or [], captions)

    def _show_photos(self, form: Form) -> str:
        """Show the photos with their captions, or what is wrong with them."""
        try:
            folder = self._make_folders(form).get("path")
            if not folder:
                return ""
            references = self.templates.find("photos", form[self.model]).references or ReferencesConfig(path=folder)
            references = references.model_copy(update={"path": folder, "disliked": None})
            return pages.render("photos", photos=view_examples(references))
        except RaftdiffError as error:
            return pages.render_error(error)

    def _offer_triggers(self, form: Form) -> gr.Dropdown:
        """Offer the tags that could be the trigger of the photos."""
        candidates = []
        with suppress(RaftdiffError):  # the photos or the estimate show it
            template = self.templates.find("photos", form[self.model])
            overrides = read_photos(template, self._make_folders(form), trigger="")
            overrides |= read_algorithm(template, form[self.algorithm], RECOMMENDED)
            candidates = self.templates.list_trigger_candidates(template, overrides)
        return gr.Dropdown([*candidates, NO_TRIGGER] if candidates else [])

    def _suggest_name(self, form: Form) -> str:
        name = self._find_template(form).name
        if form[self.goal] == "votes":
            return self.voting.make_unique_name(name)
        return self.workspace.queue.make_unique_name(name)

    def _read_name(self, form: Form) -> str:
        return form[self.name].strip() or self._suggest_name(form)

    def _read_form(self, form: Form) -> RunConfig:
        """Build the configuration of a run on a reward or on photos."""
        form = self._clear_hidden(form)
        template = self._find_template(form)
        overrides = read_prompts(form[self.prompts], form[self.held_out])
        reward = form[self.reward] or RECOMMENDED
        if form[self.goal] == "photos":
            reward = RECOMMENDED
            overrides |= read_photos(template, self._make_folders(form), form[self.trigger].strip())
        available = self.templates.list_rewards(template.model)
        overrides |= read_rewards(template, available, reward, form[self.principle], form[self.weights])
        overrides |= read_algorithm(template, form[self.algorithm], reward)
        overrides |= read_numbers({key: form[box] for key, box in self.settings.items()})
        typed = self._read_name(form)
        name = make_run_name(typed)
        if name != typed:  # other names can lead to the same folder
            name = self.workspace.queue.make_unique_name(name)
        try:
            return self.templates.derive_run(template, name, overrides)
        except AmbiguousTriggerError as error:  # its message names options of the command line
            message = f"All captions have {format_candidates(error.candidates)}: choose the trigger word."
            raise AmbiguousTriggerError(message, error.candidates) from None

    def _update_estimate(self, form: Form) -> Iterator[str]:
        if form[self.goal] == "votes":
            yield pages.render_status(f"You vote first. After {MIN_VOTES} votes, one click trains the LoRA.")
            return
        yield pages.render("plan", sentences=["Estimating…"], warnings=[])
        if form[self.goal]:  # so that opening the app does not start the worker
            yield self._render_estimate(form)

    def _render_estimate(self, form: Form) -> str:
        try:
            config = self._read_form(form)
            resolved = resolve(config)
            if resolved.rounds > MAX_LIVE_ROUNDS or resolved.sampling.samples_per_prompt > MAX_LIVE_SAMPLES_PER_PROMPT:
                return pages.render_status("This run is too large for a live estimate. Measure it instead.")
            return self._render_plan(form, config, self.live_estimator.estimate(config))
        except RaftdiffError as error:  # common while the user types, so it is not a pop-up
            return pages.render_status(f"No estimate yet. {format_error(error)}")

    def _measure(self, form: Form, request: gr.Request) -> str:
        config = self._read_form(form)
        on_status = self.requests.start(request)
        measure = not self.workspace.queue.list_active()
        if measure and self.workspace.device != "cpu":
            self.workspace.unload()  # the probe loads its own copy of the model
        with self.workspace.device_queue.acquire(on_status):
            estimate = estimate_run(config, on_status, measure=measure)
        return self._render_plan(form, config, estimate)

    def _render_plan(self, form: Form, config: RunConfig, estimate: Estimate) -> str:
        """Render the estimate, and name the template's held-out rewards that the run lacks."""
        html = pages.render("plan", **asdict(estimate))
        used = {reward.reported_name for reward in (*config.rewards, *config.evaluation.held_out_rewards)}
        for judge in self._find_template(form).evaluation.held_out_rewards:
            if judge.reported_name not in used:
                html += pages.render_status(f"{judge.reported_name} fits no prompt, so it will not check the result.")
        return html

    def _start_project(self, form: Form) -> Project:
        template = self._find_template(form)
        lines = split_lines(form[self.prompts])
        prompts = [prompt.text for prompt in load_prompts(lines)] if lines else []
        typed = {"steps": form[self.vote_steps].strip(), "guidance": form[self.vote_guidance].strip()}
        values = asdict(get_image_settings(template)) | {name: text for name, text in typed.items() if text}
        settings = validate_settings(ComparisonSettings, {"prompts": [""], **values}, where="settings")
        return self.voting.start(self._read_name(form), template, prompts, settings.image_settings)

    def _start(self, form: Form) -> Updates:
        workspace = self.workspace
        try:
            workspace.select(self.templates.find("reward", form[self.model]))
            if form[self.goal] == "votes":
                link = make_link("vote", project=self._start_project(form).id)
            else:
                config = self.uploads.keep(self._read_form(form))
                workspace.queue.add(config)
                workspace.make_room_for_training()
                link = make_link("lora", run=config.name)
        except RaftdiffError as error:
            return {self.status: pages.render_error(error)}
        return {self.status: "", self.link: link, self.name: gr.Textbox("", placeholder=self._suggest_name(form))}
