"""The Train tab: start runs, watch them, stop and resume them."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

import gradio as gr

from raftdiff.app.device import DeviceQueue, SessionRequests
from raftdiff.app.runs import get_by_name
from raftdiff.app.training.estimate import estimate_run
from raftdiff.app.training.form import FORM_FIELDS, ConfigTemplates, apply_form, describe_reward, format_prompt_source
from raftdiff.app.training.queue import TrainingQueue
from raftdiff.config.schema import RunConfig
from raftdiff.core.registry import ALGORITHMS

from . import pages
from .widgets import PRIVATE_EVENT, EventOptions, Updates, Value, create_html, progress_options

SECONDS = 2  # between updates of the queue
MAX_REWARDS = 6
HINT = "Runs are processes of their own: they go on without this page, and without the app."
# Characters are limited because a request is.
PROMPTS: EventOptions = {"lines": 3, "max_lines": 6, "max_length": 200_000}
# Reads a file in the browser, so that the server takes no uploads.
READ_FILE = """(typed) => new Promise((resolve) => {
  const input = Object.assign(document.createElement("input"), {type: "file", accept: ".txt,text/plain"});
  input.onchange = () => input.files[0].text().then(resolve);
  input.oncancel = () => resolve(typed);
  input.click();
})"""


class TrainTab:
    """The Train tab.

    Args:
        device: the app's own device, on which an estimate measures.
    """

    def __init__(self, templates: ConfigTemplates, queue: TrainingQueue, device: DeviceQueue):
        self.templates, self.queue, self.device = templates, queue, device

    # -- layout ---------------------------------------------------------------------------------------------------

    def build(self, page: gr.Blocks, tab: gr.Tab) -> None:
        """Add the tab's components and events to the page."""
        with gr.Row():
            with gr.Column(scale=1, min_width=300):
                self._build_form()
            with gr.Column(scale=1, min_width=320):
                self.status = create_html(pages.render_status(HINT), id="rd-train-status")
                self.plan = create_html(id="rd-plan")
                with gr.Row(elem_id="rd-job-row"):
                    self.job = gr.Dropdown([], label="Run", elem_id="rd-job", min_width=160)
                    stop = gr.Button("Stop", elem_id="rd-stop", min_width=80)
                    resume = gr.Button("Resume", elem_id="rd-resume", min_width=80)
                self.view = create_html(id="rd-jobs")
        self.seen = gr.State(None)
        timer = gr.Timer(SECONDS, active=False)
        self.requests = SessionRequests(page)
        gr.on([page.load, self.start.input], self._fill, self.start, [*self.form[1:], *self.rows], **PRIVATE_EVENT)
        for reward, row in zip(self.rewards, self.rows[1:], strict=False):
            reward.input(lambda reward: gr.Row(visible=True) if reward else gr.skip(), reward, row, **PRIVATE_EVENT)
        read_file = self.read_file.click(None, self.prompts, self.prompts, js=READ_FILE)
        read_file.then(None, None, None, js="() => document.querySelector('#rd-train-prompts textarea').focus()")
        self.estimate.click(self._estimate, self.form, self.plan, **progress_options(self.status))
        watched, shown = [self.job, self.seen], [self.job, self.view, self.seen]
        gr.on([tab.select, timer.tick, self.job.input], self._watch, watched, shown, **PRIVATE_EVENT)
        for event in (
            self.begin.click(self._begin, self.form, [self.status, self.job], **PRIVATE_EVENT),
            stop.click(self._stop, self.job, self.status, **PRIVATE_EVENT),
            resume.click(self._resume, self.job, self.status, **PRIVATE_EVENT),
        ):
            event.then(self._watch, watched, shown, **PRIVATE_EVENT)
        tab.select(lambda: gr.Timer(active=True), None, timer, **PRIVATE_EVENT)

    def _build_form(self) -> None:
        """Add the components. `_fill` gives them their values."""
        names = list(self.templates.all())
        with gr.Row():
            self.start = gr.Dropdown(names, value=names[0], label="Start from", elem_id="rd-start", min_width=160)
            self.name = gr.Textbox(label="Name of the run", elem_id="rd-name", min_width=120, max_length=100)
        with gr.Row():
            self.model = gr.Dropdown([], label="Model", min_width=160, elem_id="rd-model")
            self.algorithm = gr.Dropdown(ALGORITHMS.names(), label="Algorithm", min_width=120)
        self.prompts = gr.Textbox(label="Prompts, one per line", elem_id="rd-train-prompts", **PROMPTS)
        self.read_file = gr.Button("Read prompts from a text file", size="sm", elem_id="rd-read-file")
        self.rows, self.rewards, self.weights = [], [], []
        for i in range(MAX_REWARDS):
            with gr.Row(visible=False) as row:
                self.rewards.append(gr.Dropdown([""], value="", label=f"Reward {i + 1}", elem_id=f"rd-reward-{i}"))
                weight = gr.Number(1, label="Weight", min_width=70, scale=0, elem_id=f"rd-reward-weight-{i}")
                self.weights.append(weight)
            self.rows.append(row)
        with gr.Row():
            self.settings = [
                gr.Number(
                    label=label,
                    precision=0 if whole else None,
                    min_width=130,
                    elem_id=f"rd-{key.replace('.', '-').replace('_', '-')}",
                )
                for key, label, whole in FORM_FIELDS
            ]
        self.held_out = gr.Textbox(
            label="Held-out prompts (none: some of those above, if there are 40 or more)", **PROMPTS
        )
        with gr.Row():
            self.begin = gr.Button("Start", variant="primary", elem_id="rd-begin", min_width=120)
            self.estimate = gr.Button("Estimate", elem_id="rd-estimate", min_width=100)
        self.form = [
            *(self.start, self.name, self.model, self.algorithm, self.prompts, self.held_out),
            *(*self.settings, *self.rewards, *self.weights),
        ]

    # -- the form -------------------------------------------------------------------------------------------------

    def _fill(self, start: str) -> Updates:
        """Fill in the form from a configuration."""
        config = get_by_name("configuration", start, self.templates.all())
        rewards = [(describe_reward(reward), reward.weight) for reward in config.rewards[:MAX_REWARDS]]
        rewards += [("", 1.0)] * (MAX_REWARDS - len(rewards))
        choices = list(dict.fromkeys(["", *self.templates.rewards(), *(label for label, _ in rewards)]))
        return {
            self.name: self.queue.free_name(config.name),
            self.model: gr.Dropdown(list(self.templates.models()), value=config.model.path),
            self.algorithm: config.algorithm.name,
            self.prompts: format_prompt_source(config.prompts.source),
            self.held_out: format_prompt_source(config.evaluation.prompts),
            **{box: attrgetter(key)(config) for box, (key, _, _) in zip(self.settings, FORM_FIELDS, strict=True)},
            **{box: gr.Dropdown(choices, value=label) for box, (label, _) in zip(self.rewards, rewards, strict=True)},
            **{box: weight for box, (_, weight) in zip(self.weights, rewards, strict=True)},
            **{row: gr.Row(visible=i <= len(config.rewards)) for i, row in enumerate(self.rows)},
        }

    def _read(self, values: Sequence[Value]) -> RunConfig:
        start, name, model, algorithm, prompts, held_out, *numbers = values
        settings, chosen = numbers[: len(FORM_FIELDS)], numbers[len(FORM_FIELDS) :]
        rewards = zip(chosen[:MAX_REWARDS], chosen[MAX_REWARDS:], strict=True)
        return apply_form(
            self.templates,
            start,
            name=name,
            model=model,
            algorithm=algorithm,
            prompts=prompts,
            held_out=held_out,
            rewards=[(label, 1.0 if weight is None else weight) for label, weight in rewards if label],
            settings={key: value for (key, _, _), value in zip(FORM_FIELDS, settings, strict=True)},
        )

    def _estimate(self, request: gr.Request, *values: Value) -> str:
        config, on_status = self._read(values), self.requests.new(request)
        with self.device.acquire(on_status):
            free = not any(run.device for run in self.queue.queued().values())
            answer, _, details = estimate_run(config, on_status, measure=free).partition("\n")
        return pages.render("plan", answer=answer, details=details)

    # -- runs -----------------------------------------------------------------------------------------------------

    def _begin(self, *values: Value) -> Updates:
        config = self._read(values)
        self.queue.add(config)
        return {
            self.status: pages.render_status(f"{config.name} starts as soon as a device is free.", "done"),
            self.job: gr.Dropdown([*self._names(), config.name], value=config.name),
        }

    def _stop(self, name: str) -> str:
        self.queue.stop(name)
        return pages.render_status(f"{name} stops at its next safe point. It can be resumed.", "done")

    def _resume(self, name: str) -> str:
        self.queue.resume(name)
        return pages.render_status(f"{name} goes on as soon as a device is free.", "done")

    def _names(self) -> list[str]:
        """Runs of the queue, then those that somebody else started."""
        return list(
            dict.fromkeys([*self.queue.queued(), *(name for name in self.templates.runs.names() if "/" not in name)])
        )

    def _watch(self, name: str | None, seen: Value) -> Updates:
        """Update the queue and the chosen run if anything has changed."""
        queue, names = self.queue.queued(), self._names()
        if not names:
            return {
                self.view: pages.render_placeholder("No runs yet", "Choose the settings, then press Start."),
                self.seen: None,
            }
        # A name that is still valid is not sent back: the user may have chosen another one in the meantime.
        choice = gr.Dropdown(names) if name in names else gr.Dropdown(names, value=names[0])
        name = name if name in names else names[0]
        try:
            run = self.templates.runs.open(name) if name in self.templates.runs.names() else None
            output = self.queue.output(name)
            latest = [sample.id for sample in run.latest[1]] if run else []
            signature = (names, queue, run and run.signature, latest, output)
            if signature == seen:
                return {self.seen: gr.skip()}
            return {self.job: choice, self.view: pages.render_training(name, queue, run, output), self.seen: signature}
        except Exception as error:  # one broken folder must not hide the queue
            return {self.job: choice, self.view: pages.render_error(error)}
