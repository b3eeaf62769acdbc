"""The Train tab: configure, start, monitor, stop and resume runs."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any

import gradio as gr

from raftdiff.app.device import DeviceQueue, SessionRequests
from raftdiff.app.runs import get_by_name
from raftdiff.app.training.estimate import LiveEstimator, estimate_run
from raftdiff.app.training.examples import ExampleUploads
from raftdiff.app.training.form import (
    FORM_FIELDS,
    NO_TRIGGER,
    ConfigTemplates,
    apply_form,
    describe_reward,
    format_prompt_source,
    format_trigger,
)
from raftdiff.app.training.queue import TrainingQueue
from raftdiff.assembly.triggers import AmbiguousTriggerError
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import RaftdiffError
from raftdiff.core.registry import ALGORITHMS
from raftdiff.data.image_folders import CAPTION_EXTENSIONS

from . import pages
from .widgets import PRIVATE_EVENT, EventOptions, Updates, Value, create_html, progress_options

REFRESH_INTERVAL_S = 2  # of the queue
MIN_REWARD_ROWS = 6
# A plan simulates the selection of every round, so a mistyped number would block all later live estimates.
MAX_LIVE_ROUNDS = 1_000
MAX_LIVE_SAMPLES_PER_PROMPT = 1_024
HINT = "Runs continue in the background if you close this page or stop the app."
# The length is limited because the size of a request is (`MAX_REQUEST_BYTES`).
PROMPT_BOX_OPTIONS: EventOptions = {"lines": 3, "max_lines": 6, "max_length": 200_000}
EXAMPLES_HINT = (
    "Drop 10 to 200 images. Similarity to them is added to the rewards below. The algorithm sft trains on the images "
    "themselves, with the captions in text files of the same names, and uses disliked images only to judge."
)
IMAGE_BOX_OPTIONS: EventOptions = {"file_count": "multiple", "height": 180, "min_width": 220}
# Reads a file in the browser, so that it need not be uploaded.
READ_FILE_JS = """(typed) => new Promise((resolve) => {
  const input = Object.assign(document.createElement("input"), {type: "file", accept: ".txt,text/plain"});
  input.onchange = () => input.files[0].text().then(resolve);
  input.oncancel = () => resolve(typed);
  input.click();
})"""


class TrainTab:
    """The Train tab.

    Args:
        templates: the configurations that a run can start from.
        queue: the training queue.
        device_queue: the app's device, which a benchmark holds while it runs.
        folder: a temporary folder.
    """

    def __init__(self, templates: ConfigTemplates, queue: TrainingQueue, device_queue: DeviceQueue, folder: Path):
        self.templates = templates
        self.queue = queue
        self.device_queue = device_queue
        self.live_estimator = LiveEstimator()
        self.uploads = ExampleUploads(folder, templates.runs.folder)
        self.uploads.remove_unused([*templates.files, *queue.list_config_files()])

    # -- layout ---------------------------------------------------------------------------------------------------

    def build(self, page: gr.Blocks, tab: gr.Tab) -> None:
        """Add the tab's components and events to the page."""
        with gr.Row():
            with gr.Column(scale=1, min_width=300):
                self._build_form()
            with gr.Column(scale=1, min_width=320):
                self.status = create_html(pages.render_status(HINT), id="rd-train-status")
                self.plan = create_html(pages.render_status("Edit the form to see an estimate."), id="rd-plan")
                with gr.Row(elem_id="rd-job-row"):
                    self.selected_run = gr.Dropdown([], label="Run", elem_id="rd-job", min_width=160)
                    stop = gr.Button("Stop", elem_id="rd-stop", min_width=80)
                    resume = gr.Button("Resume", elem_id="rd-resume", min_width=80)
                self.view = create_html(id="rd-jobs")
        self.last_signature = gr.State(None)
        timer = gr.Timer(REFRESH_INTERVAL_S, active=False)
        self.requests = SessionRequests(page)
        filled_components = [*self.fields, *self.reward_rows]
        page.load(self._fill_form, self.template, filled_components, **PRIVATE_EVENT)
        choose_template = self.template.input(
            self._fill_form, [self.template, self.liked], filled_components, **PRIVATE_EVENT
        )
        # Selecting a reward reveals the row for the next one.
        for reward, row in zip(self.rewards, self.reward_rows[1:], strict=False):
            reward.input(lambda reward: gr.Row(visible=True) if reward else gr.skip(), reward, row, **PRIVATE_EVENT)
        read_file = self.read_file.click(None, self.prompts, self.prompts, js=READ_FILE_JS)
        read_file.then(None, None, None, js="() => document.querySelector('#rd-train-prompts textarea').focus()")
        # Only the user's edits trigger this, so that opening the app does not start the worker.
        uploads = []
        for box in (self.liked, self.disliked):
            uploads += [box.upload, box.delete, box.clear]
        edits = [*(component.input for component in self.fields), *uploads]
        gr.on(edits, self._update_estimate, self.form, self.plan, trigger_mode="always_last", **PRIVATE_EVENT)
        choose_trigger = self.trigger_choice.input(
            lambda choice: choice, self.trigger_choice, self.trigger, **PRIVATE_EVENT
        )
        for event in (choose_template, read_file, choose_trigger):
            event.then(self._update_estimate, self.form, self.plan, trigger_mode="always_last", **PRIVATE_EVENT)
        listeners: list[Any] = [*uploads, self.algorithm.input, choose_template.then, self.start_button.click]
        for listen in listeners:
            listen(self._offer_triggers, self.form, self.trigger_choice, trigger_mode="always_last", **PRIVATE_EVENT)
        self.estimate.click(self._estimate, self.form, self.plan, **progress_options(self.status))
        refresh_inputs = [self.selected_run, self.last_signature]
        refresh_outputs = [self.selected_run, self.view, self.last_signature]
        gr.on(
            [tab.select, timer.tick, self.selected_run.input],
            self._refresh,
            refresh_inputs,
            refresh_outputs,
            **PRIVATE_EVENT,
        )
        for event in (
            self.start_button.click(self._start, self.form, [self.status, self.selected_run], **PRIVATE_EVENT),
            stop.click(self._stop, self.selected_run, self.status, **PRIVATE_EVENT),
            resume.click(self._resume, self.selected_run, self.status, **PRIVATE_EVENT),
        ):
            event.then(self._refresh, refresh_inputs, refresh_outputs, **PRIVATE_EVENT)
        tab.select(lambda: gr.Timer(active=True), None, timer, **PRIVATE_EVENT)

    def _build_form(self) -> None:
        """Add the components. `_fill_form` gives them their values."""
        configs = self.templates.all()
        names = list(configs)
        with gr.Row():
            self.template = gr.Dropdown(names, value=names[0], label="Start from", elem_id="rd-start", min_width=160)
            self.name = gr.Textbox(label="Run name", elem_id="rd-name", min_width=120, max_length=100)
        with gr.Row():
            self.model = gr.Dropdown([], label="Model", min_width=160, elem_id="rd-model")
            self.algorithm = gr.Dropdown(ALGORITHMS.names(), label="Algorithm", min_width=120)
        self.prompts = gr.Textbox(label="Prompts, one per line", elem_id="rd-train-prompts", **PROMPT_BOX_OPTIONS)
        self.read_file = gr.Button("Load prompts from a text file", size="sm", elem_id="rd-read-file")
        with gr.Accordion("Example images", open=False, elem_id="rd-examples"):
            create_html(pages.render_status(EXAMPLES_HINT), id="rd-examples-hint")
            with gr.Row():
                self.liked = gr.File(
                    label="More like these",
                    file_types=["image", *CAPTION_EXTENSIONS],
                    elem_id="rd-liked",
                    **IMAGE_BOX_OPTIONS,
                )
                self.disliked = gr.File(
                    label="Less like these (optional)", file_types=["image"], elem_id="rd-disliked", **IMAGE_BOX_OPTIONS
                )
            self.trigger = gr.Textbox(
                label="Trigger word (optional)",
                info="It is added to each prompt and caption that lacks it.",
                elem_id="rd-trigger",
                max_length=1000,
            )
            self.trigger_choice = gr.Radio(
                [], label="All captions have these. Which is the trigger?", visible=False, elem_id="rd-trigger-choice"
            )
        self.reward_rows = []
        self.rewards = []
        self.weights = []
        num_rows = max(MIN_REWARD_ROWS, *(len(config.rewards) for config in configs.values()))
        for i in range(num_rows):
            with gr.Row(visible=False) as row:
                self.rewards.append(gr.Dropdown([""], value="", label=f"Reward {i + 1}", elem_id=f"rd-reward-{i}"))
                weight = gr.Number(1, label="Weight", min_width=110, scale=0, elem_id=f"rd-reward-weight-{i}")
                self.weights.append(weight)
            self.reward_rows.append(row)
        with gr.Row():
            self.settings = [
                gr.Number(
                    label=label,
                    precision=0 if is_integer else None,
                    min_width=130,
                    elem_id=f"rd-{key.replace('.', '-').replace('_', '-')}",
                )
                for key, label, is_integer in FORM_FIELDS
            ]
        self.held_out = gr.Textbox(
            label="Held-out prompts",
            info="If empty, some training prompts are held out, provided that there are at least 40.",
            **PROMPT_BOX_OPTIONS,
        )
        with gr.Row():
            self.start_button = gr.Button("Start", variant="primary", elem_id="rd-begin", min_width=120)
            self.estimate = gr.Button("Estimate on this machine", elem_id="rd-estimate", min_width=100)
        self.fields: list[gr.Dropdown | gr.Textbox | gr.Number] = [  # those that a template fills in
            self.name,
            self.model,
            self.algorithm,
            self.prompts,
            self.held_out,
            self.trigger,
            *self.settings,
            *self.rewards,
            *self.weights,
        ]
        self.form = [self.template, *self.fields, self.liked, self.disliked]

    # -- the form -------------------------------------------------------------------------------------------------

    def _fill_form(self, template: str, dropped_images: Sequence[str] | None = None) -> Updates:
        """Fill in the form from a template. Dropped images stay, and so does their trigger."""
        config = get_by_name("configuration", template, self.templates.all())
        updates: Updates = {
            self.name: self.queue.make_unique_name(config.name),
            self.model: gr.Dropdown(list(self.templates.models()), value=config.model.path),
            self.algorithm: config.algorithm.name,
            self.prompts: format_prompt_source(config.prompts.source),
            self.held_out: format_prompt_source(config.evaluation.prompts),
        }
        if not dropped_images:
            updates[self.trigger] = format_trigger(config)
        for box, (key, _, _) in zip(self.settings, FORM_FIELDS, strict=True):
            value = attrgetter(key)(config)
            updates[box] = 0 if value == "auto" else value

        choices = ["", *self.templates.rewards()]
        for index, row in enumerate(self.reward_rows):
            label = ""
            weight = 1.0
            if index < len(config.rewards):
                label = describe_reward(config.rewards[index])
                weight = config.rewards[index].weight
            updates[self.rewards[index]] = gr.Dropdown(choices, value=label)
            updates[self.weights[index]] = weight
            updates[row] = gr.Row(visible=index <= len(config.rewards))  # including one empty row
        return updates

    def _read_form(self, values: Sequence[Value], *, keep_uploads: bool = False) -> RunConfig:
        """Build the run's configuration from the values of the components in `self.form`."""
        form = dict(zip(self.form, values, strict=True))
        rewards = []
        for reward_box, weight_box in zip(self.rewards, self.weights, strict=True):
            if form[reward_box]:
                weight = 1.0 if form[weight_box] is None else form[weight_box]
                rewards.append((form[reward_box], weight))
        settings = {key: form[box] for box, (key, _, _) in zip(self.settings, FORM_FIELDS, strict=True)}
        return apply_form(
            self.templates,
            form[self.template],
            name=form[self.name],
            model=form[self.model],
            algorithm=form[self.algorithm],
            prompts=form[self.prompts],
            held_out=form[self.held_out],
            rewards=rewards,
            settings=settings,
            references=self.uploads.make_folders(form[self.liked] or [], form[self.disliked] or [], keep=keep_uploads),
            trigger=form[self.trigger],
        )

    def _offer_triggers(self, *values: Value) -> gr.Radio:
        """Show the tags that could be the trigger, if the run would have to ask for it."""
        form = dict(zip(self.form, values, strict=True))
        try:
            self._read_form(list((form | {self.trigger: ""}).values()))
        except AmbiguousTriggerError as error:
            choices = [*error.candidates, NO_TRIGGER]
            return gr.Radio(choices, value=form[self.trigger] if form[self.trigger] in choices else None, visible=True)
        except RaftdiffError:  # the estimate shows it
            pass
        return gr.Radio([], value=None, visible=False)

    def _update_estimate(self, *values: Value) -> str:
        try:
            config = self._read_form(values)
            if config.rounds > MAX_LIVE_ROUNDS or config.sampling.samples_per_prompt > MAX_LIVE_SAMPLES_PER_PROMPT:
                return pages.render_status(
                    'This run is too large for a live estimate. Click "Estimate on this machine".'
                )
            estimate = self.live_estimator.estimate(config)
        except RaftdiffError as error:  # common while the user types, so it is not a pop-up
            return pages.render_status(f"No estimate: {error}")
        return pages.render("plan", summary=estimate.summary, details=estimate.details)

    def _estimate(self, request: gr.Request, *values: Value) -> str:
        config = self._read_form(values)
        on_status = self.requests.start(request)
        with self.device_queue.acquire(on_status):
            is_training = any(run.state == "running" for run in self.queue.list_runs().values())
            estimate = estimate_run(config, on_status, measure=not is_training)
        return pages.render("plan", summary=estimate.summary, details=estimate.details)

    # -- runs -----------------------------------------------------------------------------------------------------

    def _start(self, *values: Value) -> Updates:
        self._read_form(values)  # so that an invalid form copies no images
        config = self._read_form(values, keep_uploads=True)
        self.queue.add(config)
        return {
            self.status: pages.render_status(f"Queued {config.name}. It starts as soon as a device is free.", "done"),
            self.selected_run: gr.Dropdown([*self._list_run_names(), config.name], value=config.name),
        }

    def _stop(self, name: str) -> str:
        self.queue.stop(name)
        return pages.render_status(f"Stopping {name} at the next safe point. You can resume it later.", "done")

    def _resume(self, name: str) -> str:
        self.queue.resume(name)
        return pages.render_status(f"Queued {name}. It resumes as soon as a device is free.", "done")

    def _list_run_names(self) -> list[str]:
        """List the runs in the queue, followed by those that were started outside the app."""
        top_level_runs = [name for name in self.templates.runs.names() if "/" not in name]
        return list(dict.fromkeys([*self.queue.list_runs(), *top_level_runs]))

    def _refresh(self, name: str | None, last_signature: Value) -> Updates:
        """Update the queue and the chosen run if anything has changed."""
        queue = self.queue.list_runs()
        names = self._list_run_names()
        if not names:
            return {
                self.view: pages.render_placeholder("No runs yet", "Choose the settings, then click Start."),
                self.last_signature: None,
            }
        # A name that is still valid is not sent back: the user may have chosen another one in the meantime.
        dropdown = gr.Dropdown(names) if name in names else gr.Dropdown(names, value=names[0])
        name = name if name in names else names[0]
        try:
            run = self.templates.runs.open(name) if name in self.templates.runs.names() else None
            output = self.queue.read_output(name)
            _, samples = run.latest_batch if run else ("", [])
            sample_ids = [sample.id for sample in samples]
            signature = (names, queue, run and run.signature, sample_ids, output)
            if signature == last_signature:
                return {self.last_signature: gr.skip()}
            return {
                self.selected_run: dropdown,
                self.view: pages.render_training(name, queue, run, output),
                self.last_signature: signature,
            }
        except Exception as error:  # one broken folder must not hide the queue
            return {self.selected_run: dropdown, self.view: pages.render_error(error)}
