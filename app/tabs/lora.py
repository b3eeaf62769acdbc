"""The page of one LoRA: its progress while it trains, and then its result and its file."""

from __future__ import annotations

import time
from collections.abc import Collection

import gradio as gr

from raftdiff.app.messages import reword_advice
from raftdiff.app.runs import RunFolder, get_by_name, get_mtime
from raftdiff.app.training.queue import ACTIVE_STATUSES
from raftdiff.app.training.templates import get_goal
from raftdiff.app.voting import Voting
from raftdiff.app.workspace import Workspace
from raftdiff.assembly.resolve import resolve
from raftdiff.config.schema import AUTO
from raftdiff.core.errors import ConfigError
from raftdiff.loop.convergence import describe_convergence
from raftdiff.loop.folder.migration import check_resumable
from raftdiff.reporting.charts import draw_charts
from raftdiff.reporting.images import view_pair
from raftdiff.reporting.previews import MAX_ROWS, read_previews
from raftdiff.reporting.result import Result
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

NUM_PAIRS = 2


class LoraTab:
    """The page of the run that the URL names, or else of the newest one."""

    def __init__(self, workspace: Workspace, voting: Voting):
        self.workspace = workspace
        self.voting = voting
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
        links = pages.render("names", previews=previews, name=name)
        try:
            run = self._open(name)
            output = self.queue.read_output(name) if name in self.queue.list_runs() else ""
            updates: Updates = {
                self.names: links,
                self.summary: self._render_summary(name, run),
                self.log: pages.render("log", text=output),
            }
            is_training = self.queue.get_status(name) in ("training", "stopping")
            buttons = self._list_buttons(name)
            signature = (name, is_training, buttons, run and _get_version(run))
            if signature != last_signature:
                details = render_details(run, self._find_result(run), is_training, buttons) if run else ""
                updates |= {self.details: details, self.signature: signature}
            return updates
        except Exception as error:  # one broken folder must not hide the others
            cleared: Updates = {self.details: "", self.log: "", self.signature: None}
            return cleared | {self.names: links, self.summary: pages.render_error(error)}

    def _open(self, name: str) -> RunFolder | None:
        """Open a run, or return None if it has no folder yet."""
        get_by_name("run", name, dict.fromkeys(self.workspace.list_run_names()))
        return self.workspace.runs.open(name) if name in self.workspace.runs.names() else None

    def _list_buttons(self, name: str) -> list[str]:
        """List the ids of the buttons that change a run."""
        status = self.queue.get_status(name)
        if not (self.workspace.config.can_train and self.queue.accepts_name(name)):
            return []
        if status in ACTIVE_STATUSES:
            return ["stop"] if name in self.queue.list_active() and status != "stopping" else []
        return ["test", "improve"] if status == "finished" else ["resume"]

    def _list_earlier_ends(self, run: RunFolder) -> list[int]:
        """List the rounds after which "Keep improving" has added others."""
        return [round for round in self.queue.list_earlier_ends(run.name) if 0 < round < run.rounds_done]

    def _find_result(self, run: RunFolder) -> Result | None:
        """Return the result from when the run first exported its best round. Rounds that lose leave its figures."""
        if run.result is None:
            return None
        earlier_results = map(run.read_result_after, self._list_earlier_ends(run))
        return next((each for each in earlier_results if each.verdict.round == run.result.verdict.round), run.result)

    def _describe_further_rounds(self, run: RunFolder) -> str:
        """Say what the last "Keep improving" has changed, if there was one."""
        ends = self._list_earlier_ends(run)
        if not ends or run.result is None:
            return ""
        first = ends[-1] + 1
        rounds = f"Round {first}" if first == run.rounds_done else f"Rounds {first} to {run.rounds_done}"
        before = run.read_result_after(ends[-1]).verdict.round
        after = run.result.verdict.round
        if after == before:
            return f"{rounds} did not beat round {before}, so the file is unchanged."
        return f"{rounds} changed the file: it is now round {after} instead of round {before}. Download it again."

    def _render_summary(self, name: str, run: RunFolder | None) -> str:
        status = self.queue.get_status(name)
        is_queued = name in self.queue.list_active()
        blind_test = read_blind_test(run.paths) if run else None
        is_tested = blind_test and run and run.result and blind_test.round == run.result.verdict.round
        return pages.render(
            "lora",
            name=name,
            run=run,
            result=self._find_result(run) if run and status not in ACTIVE_STATUSES else None,
            change=self._describe_further_rounds(run) if run and status == "finished" else "",
            num_further_rounds=run and _count_further_rounds(run),
            status=status,
            is_active=status in ACTIVE_STATUSES,
            is_queued=is_queued,
            progress=self.queue.read_progress(name),
            now=time.time(),
            error=self.queue.read_output(name).strip().splitlines()[-3:] if status == "failed" else [],
            has_votes=run and get_goal(run.config) == "votes",
            is_decided=is_tested and blind_test and blind_test.outcome != "open",
            buttons=self._list_buttons(name),
        )

    def _on_click(self, event: gr.EventData) -> tuple[str, str]:
        """Stop, resume, test or improve a run. Returns its summary, and the link to follow."""
        name = get_event_value(event, "run")
        action = get_event_value(event, "id")
        run = self._open(name)
        if action == "stop":
            self.queue.stop(name)
        elif action in ("test", "improve") and run and get_goal(run.config) == "votes":
            project = self.voting.continue_from(run)
            return self._render_summary(name, run), make_link("vote", project=project.id)
        elif action == "improve" and run:
            self._check_can_improve(run)
            self.queue.extend(name, run.rounds_done, _count_further_rounds(run))
            self.workspace.make_room_for_training()
        elif action == "resume":
            self.queue.resume(name)
            self.workspace.make_room_for_training()
        else:
            raise ConfigError(f"{name} has no action {action!r}; reload the page")
        return self._render_summary(name, run), make_link("lora", run=name)

    def _check_can_improve(self, run: RunFolder) -> None:
        check_resumable(run.path)
        can_continue = run.config.minutes or self.queue.was_stopped(run.name)
        if run.rounds_done < run.config.rounds and not (can_continue or describe_convergence(run.config, run.reports)):
            raise ConfigError(f"{run.name} ended early, and would do so again; its log says why. Train a new LoRA")


def _count_further_rounds(run: RunFolder) -> int:
    """Return the number of rounds that a run began with, or the least that it would take."""
    given = run.given_config
    if given.rounds != AUTO:
        return given.rounds
    config = resolve(given)
    return config.min_rounds or config.rounds


def _get_version(run: RunFolder) -> object:
    """Return a value that changes with the images and figures of a run."""
    paths = run.paths
    files = (paths.lora, paths.blind_test, paths.report)  # an evaluation writes the report again
    return len(run.reports), len(run.evaluated), *map(get_mtime, files)


def _explain_chart(result: Result) -> str:
    """Say why the chart and the verdict give different gains for the exported round, if they do."""
    gains = [evaluations[0].gains.get("reward") for evaluations in (result.exported.evaluations, result.aligned)]
    in_chart, in_text = (f"{gain.mean:+.3g}" if gain else "" for gain in gains)
    if in_chart == in_text:
        return ""
    return (
        f"The chart shows the evaluations during training, in which round {result.exported.round} gained {in_chart}. "
        f"The verdict rests on the final evaluation, which generated other images and measured {in_text}."
    )


def render_details(run: RunFolder, result: Result | None, is_training: bool, buttons: Collection[str] = ()) -> str:
    """Render the pairs of before and after unless the run is training, its images by round, and its evaluation."""
    pairs = result.list_pairs(NUM_PAIRS) if result and not is_training else []
    previews = read_previews(run.paths, run.reports, result.verdict.round if result else 0)
    previewed_rounds = [row.round for row in previews.rows] if previews else []
    is_from_votes = get_goal(run.config) == "votes"
    return pages.render(
        "run",
        run=run,
        result=result,
        is_training=is_training,
        previews=previews,
        other_rounds=[round for round in run.paths.list_saved_rounds() if round not in previewed_rounds],
        pairs=[(before.prompt.text, view_pair(before, after)) for before, after in pairs],
        vote_reward=describe_vote_model(run.paths.reward) if run.paths.reward.exists() else "",
        chart=draw_charts(run.reports, run.config.trained_rewards)[0] if run.result else None,
        chart_note=_explain_chart(result) if result else "",
        advice=reword_advice(result.verdict.advice, is_from_votes=is_from_votes, buttons=buttons) if result else "",
        max_rows=MAX_ROWS,
    )
