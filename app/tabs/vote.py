"""The Vote tab: vote on blind pairs of images, and train on the votes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import gradio as gr

from raftdiff.app.arena.arena import Arena
from raftdiff.app.arena.votes import Pair
from raftdiff.app.device import Cancelled, SessionRequests
from raftdiff.app.models import BASE, ModelVariant
from raftdiff.app.training.templates import ConfigTemplates
from raftdiff.app.training.votes import describe_blind_test, save_blind_test, start_vote_run
from raftdiff.app.workspace import DeviceBusyError, Workspace
from raftdiff.core.errors import ConfigError
from raftdiff.reward_models.preferences.votes import MIN_VOTES

from . import pages
from .widgets import PRIVATE_EVENT, Updates, create_action, create_html, finish_action, make_link, progress_options

BUTTONS = {"left": "← Left", "tie": "↑ Tie", "bad": "↓ Both bad", "right": "Right →"}


class VoteTab:
    """The Vote tab. `folder` takes its temporary exports."""

    def __init__(self, workspace: Workspace, templates: ConfigTemplates, folder: Path):
        self.workspace = workspace
        self.templates = templates
        self.folder = folder

    def build(self, page: gr.Blocks, opener: gr.Button) -> None:
        """Add the tab's components and events to the page."""
        can_train = self.workspace.config.can_train
        self.pair = create_html(pages.render_placeholder("Loading the model"), id="rd-pair")
        buttons = {}
        with gr.Row(elem_id="rd-choices"):
            for choice, label in BUTTONS.items():
                variant = "primary" if choice in ("left", "right") else "secondary"
                buttons[choice] = create_action(label, id=f"rd-{choice}", variant=variant)
        with gr.Row(elem_id="rd-learning"):
            self.progress = create_html(id="rd-vote-progress")
            self.undo = create_action("Undo", id="rd-undo", interactive=False)
            self.train = create_action("Train on the votes", id="rd-train-votes", visible=can_train, interactive=False)
        with gr.Accordion("Results, raters and export", open=False, elem_id="rd-vote-details"):
            self.results = create_html(id="rd-leaderboard")
            name = gr.Textbox(label="Your name, if several people vote", elem_id="rd-rater", max_length=40)
            export = create_action("Export votes as a dataset", id="rd-export")
            file = gr.File(label="For data.path of raftdiff train", interactive=False, visible=False, elem_id="rd-file")

        # The browser keeps these through a reload.
        self.token = gr.BrowserState("")
        self.voted_token = gr.BrowserState("")
        rater = gr.BrowserState("")
        name.input(None, name, rater, js="(name) => name")
        opener.click(None, rater, name, js="(name) => name")

        self.requests = SessionRequests(page)
        options = progress_options(self.pair)
        outputs = [self.token, self.voted_token, self.pair, self.progress, self.results, self.undo, self.train]
        events = [
            opener.click(self._open, [self.token, self.voted_token, rater], outputs, **options),
            self.undo.click(self._undo, [self.voted_token, name], outputs, **options),
        ]
        for choice, button in buttons.items():
            events.append(
                button.click(self._vote, [gr.State(choice), self.token, self.voted_token, name], outputs, **options)
            )
        for event in events:
            finish_action(event)
            event.then(self._save_blind_test, None, None, trigger_mode="multiple", **PRIVATE_EVENT)
            event.success(self._prefetch, None, None, **PRIVATE_EVENT)
        finish_action(export.click(self._export, None, file, **PRIVATE_EVENT))
        if can_train:
            link = gr.Textbox(visible=False)
            finish_action(self.train.click(self._train, None, link, concurrency_limit=1, **PRIVATE_EVENT), link)

    def _open(self, token: str, voted_token: str, rater: str, request: gr.Request) -> Iterator[Updates]:
        yield {self.pair: pages.render_placeholder("Loading the model")}
        try:
            arena = self.workspace.refresh()
        except DeviceBusyError as error:
            yield {self.pair: pages.render_placeholder(str(error))}
            return
        pair = arena.votes.find_open_pair(token, rater.strip()) if token in arena.issued_tokens else None
        yield from self._show_pair(arena, pair, voted_token, rater, request)

    def _save_blind_test(self) -> None:
        with suppress(DeviceBusyError):
            save_blind_test(self.workspace.load())

    def _prefetch(self) -> None:
        with suppress(DeviceBusyError):
            self.workspace.load().prefetch()

    def _vote(self, choice: str, token: str, voted_token: str, rater: str, request: gr.Request) -> Iterator[Updates]:
        arena = self.workspace.load()
        # Without an open pair, as after a failed generation, a click only asks for the next one.
        if arena.votes.find_open_pair(token, rater.strip()):
            arena.votes.record(token, choice, rater.strip())
            voted_token = token
        yield from self._show_pair(arena, None, voted_token, rater, request)

    def _undo(self, token: str, rater: str, request: gr.Request) -> Iterator[Updates]:
        arena = self.workspace.load()
        arena.votes.undo(token, rater.strip())
        yield from self._show_pair(arena, arena.votes.find_open_pair(token, rater.strip()), token, rater, request)

    def _show_progress(self, arena: Arena, voted_token: str, rater: str) -> Updates:
        votes = arena.votes.all()
        last_vote = next((vote for vote in votes if (vote.token, vote.rater) == (voted_token, rater.strip())), None)
        if arena.is_blind_test:
            results = pages.render_status("The results are hidden until the blind test ends.")
        else:
            results = pages.render_vote_result(last_vote, arena.models.penalties) if last_vote else ""
            base_id = arena.models.compute_id(ModelVariant(name=BASE))
            results += pages.render_leaderboard(votes, base_id, arena.models.penalties)
        count = len(arena.list_new_votes())
        is_ready = count >= MIN_VOTES
        return {
            self.progress: pages.render("votes", count=count, needed=MIN_VOTES, blind_test=describe_blind_test(arena)),
            self.voted_token: voted_token,
            self.results: results,
            self.undo: gr.Button(interactive=last_vote is not None),
            self.train: gr.Button(interactive=is_ready, variant="primary" if is_ready else "secondary"),
        }

    def _show_pair(
        self, arena: Arena, pair: Pair | None, voted_token: str, rater: str, request: gr.Request
    ) -> Iterator[Updates]:
        """Show `pair`, or else the next one."""
        # Every step repeats this, because Gradio can lose the properties of a step that another follows at once.
        progress = self._show_progress(arena, voted_token, rater)
        pair = pair or arena.next_pair(rater.strip())
        if pair is None:
            hint = "If generation fails, click any vote button to retry."
            yield progress | {self.token: "", self.pair: pages.render_placeholder("Generating the next pair", hint)}
            try:
                pair = arena.generate_pair(self.requests.start(request))
            except Cancelled:
                return
            except ConfigError as error:  # typically out of memory, if a run shares the device
                if not self.workspace.queue.list_active():
                    raise
                hint = "When the run has finished, click any vote button to continue."
                yield progress | {self.pair: pages.render_placeholder("Waiting for the training run", str(error), hint)}
                return
        yield progress | {
            self.token: pair.token,
            self.pair: pages.render_pair(pair, arena.models.build_prompt(pair.prompt)),
        }

    def _train(self) -> str:
        name = start_vote_run(self.workspace.refresh(), self.templates, self.workspace.queue, self.workspace.vote_name)
        self.workspace.vote_on(None, self.workspace.load().prompts)
        self.workspace.make_room_for_training()
        return make_link("lora", run=name)

    def _export(self) -> gr.File:
        path = self.folder / "preferences.parquet"
        self.workspace.load().votes.export(path)
        return gr.File(str(path), visible=True)
