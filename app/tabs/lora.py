"""The page of one LoRA: its progress while it trains, and then its result and its file."""

from __future__ import annotations

import time

import gradio as gr

from raftdiff.app.runs import RunFolder, get_by_name, get_mtime
from raftdiff.app.security import DOWNLOAD_URL
from raftdiff.app.training.templates import get_goal
from raftdiff.app.workspace import Workspace
from raftdiff.assembly.resolve import resolve
from raftdiff.core.errors import ConfigError
from raftdiff.loop.folder.new_run_advice import check_run_format
from raftdiff.reporting.charts import draw_charts
from raftdiff.reporting.images import view_pair
from raftdiff.reward_models.preferences.votes import describe_vote_model
from raftdiff.storage.blind_votes import read_blind_test

from . import pages
from .widgets import (
    PRIVATE_EVENT,
    SELECT_JS,
    Updates,
    Value,
    create_html,
    finish_action,
    get_event_value,
    make_link,
    parse_link,
)

NUM_PAIRS = 4


class LoraTab:
    """The page of the run that the URL names, or else of the newest one."""

    def __init__(self, workspace: Workspace):
        self.workspace = workspace
        self.queue = workspace.queue

    def build(self, opener: gr.Button) -> None:
        """Add the tab's components and events to the page."""
        self.names = create_html(id="rd-names")
        self.summary = create_html(pages.render_status("Loading…"), id="rd-lora", js_on_load=SELECT_JS)
        self.details = create_html(id="rd-run")
        with gr.Accordion("Log", open=False, elem_id="rd-log-section"):
            self.log = create_html(id="rd-log")
        self.signature = gr.State(None)
        link = gr.Textbox(visible=False)
        opener.click(  # app.js repeats it while the tab is open
            self._refresh,
            [link, self.signature],
            [self.names, self.summary, self.details, self.log, self.signature],
            js="() => [location.search, null]",
            trigger_mode="always_last",
            **PRIVATE_EVENT,
        )
        if self.workspace.config.can_train:
            finish_action(self.summary.select(self._on_click, None, [self.summary, link], **PRIVATE_EVENT), link)

    def _refresh(self, link: str, last_signature: Value) -> Updates:
        """Update the page. Its images and charts are only rendered if they have changed."""
        params = parse_link(link)
        if params.get("tab") != "lora":
            return {self.signature: gr.skip()}
        names = self.workspace.list_run_names()
        if not names:
            return {self.summary: pages.render_placeholder("No LoRAs yet", "Train one under New LoRA.")}
        name = params.get("run", names[0])
        previews = {other: self.workspace.runs.get_preview_version(other) for other in names}
        links = pages.render("names", previews=previews, name=name, download=DOWNLOAD_URL)
        try:
            run = self._open(name)
            output = self.queue.read_output(name) if name in self.queue.list_runs() else ""
            updates: Updates = {
                self.names: links,
                self.summary: self._render_summary(name, run),
                self.log: pages.render("log", text=output),
            }
            is_training = self.queue.get_status(name) in ("training", "stopping")
            sample_ids = [sample.id for sample in run.latest_batch[1]] if run and is_training else None
            version = run and (len(run.reports), get_mtime(run.paths.lora), get_mtime(run.paths.blind_test))
            signature = (name, sample_ids, version)
            if signature != last_signature:
                updates |= {self.details: render_details(run, is_training) if run else "", self.signature: signature}
            return updates
        except Exception as error:  # one broken folder must not hide the others
            cleared: Updates = {self.details: "", self.log: "", self.signature: None}
            return cleared | {self.names: links, self.summary: pages.render_error(error)}

    def _open(self, name: str) -> RunFolder | None:
        """Open a run, or return None if it has no folder yet."""
        get_by_name("run", name, dict.fromkeys(self.workspace.list_run_names()))
        return self.workspace.runs.open(name) if name in self.workspace.runs.names() else None

    def _render_summary(self, name: str, run: RunFolder | None) -> str:
        status = self.queue.get_status(name)
        is_queued = name in self.queue.list_active()
        blind_test = read_blind_test(run.paths) if run else None
        is_tested = blind_test and run and run.result and blind_test.round == run.result.verdict.round
        return pages.render(
            "lora",
            name=name,
            run=run,
            status=status,
            is_queued=is_queued,
            progress=self.queue.read_progress(name),
            now=time.time(),
            error=self.queue.read_output(name).strip().splitlines()[-3:] if status == "failed" else [],
            has_votes=run and get_goal(run.config) == "votes",
            is_decided=is_tested and blind_test and blind_test.outcome != "open",
            can_train=self.workspace.config.can_train and self.queue.accepts_name(name),
            download=DOWNLOAD_URL,
        )

    def _on_click(self, event: gr.EventData) -> tuple[str, str]:
        """Stop, resume, test or improve a run. Returns its summary, and the link to follow."""
        name = get_event_value(event, "run")
        action = get_event_value(event, "id")
        run = self._open(name)
        if action == "stop":
            self.queue.stop(name)
        elif action in ("test", "improve") and run and get_goal(run.config) == "votes":
            self.workspace.select(run.config)
            self.workspace.vote_on(name)
            return self._render_summary(name, run), make_link("vote")
        else:
            self.queue.resume(name, self._extend_rounds(run) if run and action == "improve" else None)
            self.workspace.make_room_for_training()
        return self._render_summary(name, run), make_link("lora", run=name)

    def _extend_rounds(self, run: RunFolder) -> int:
        """Return the new total for a run that trains as many rounds again as it began with."""
        check_run_format(run.path)
        if run.rounds_done < run.config.rounds and not (run.config.minutes or self.queue.was_stopped(run.name)):
            raise ConfigError(f"{run.name} ended early, and would do so again; its log says why. Train a new LoRA")
        return run.rounds_done + resolve(run.given_config).rounds


def render_details(run: RunFolder, is_training: bool) -> str:
    """Render the newest images of a run, or its pairs of before and after, and then the chart of its reward."""
    pairs = run.result.list_pairs(NUM_PAIRS) if run.result and not is_training else []
    return pages.render(
        "run",
        run=run,
        pairs=[(before.prompt.text, view_pair(before, after)) for before, after in pairs],
        vote_reward=describe_vote_model(run.paths.reward) if run.paths.reward.exists() else "",
        chart=draw_charts(run.reports, run.config.trained_rewards)[0] if run.result else None,
        download=DOWNLOAD_URL,
    )
