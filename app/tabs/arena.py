"""The Arena tab: vote on blind pairs of images."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import gradio as gr

from raftdiff.app.arena.arena import Arena
from raftdiff.app.arena.votes import InvalidVoteError
from raftdiff.app.device import Cancelled, SessionRequests
from raftdiff.app.models import BASE, ModelVariant
from raftdiff.app.training.votes import VoteTraining
from raftdiff.core.errors import ConfigError

from . import pages
from .widgets import PRIVATE_EVENT, Updates, create_html, progress_options

REFRESH_INTERVAL_S = 2  # of the training status
QUESTION = "Which image is better for this prompt? Click a button or use the arrow keys."
BUTTONS: tuple[tuple[str, str, Literal["primary", "secondary"]], ...] = (
    ("left", "← Left", "primary"),
    ("tie", "↑ Tie", "secondary"),
    ("bad", "↓ Both bad", "secondary"),
    ("right", "Right →", "primary"),
)


class ArenaTab:
    """The Arena tab.

    Args:
        arena: generates the pairs and stores the votes.
        folder: a temporary folder for exports.
        training: trains on the votes, or None if training is disabled.
    """

    def __init__(self, arena: Arena, folder: Path, training: VoteTraining | None):
        self.arena = arena
        self.folder = folder
        self.training = training

    def build(self, page: gr.Blocks, tab: gr.Tab) -> None:
        """Add the tab's components and events to the page."""
        self.token = gr.State(None)
        with gr.Row(elem_id="rd-arena-top"):
            self.rater = gr.Textbox(
                label="Your name (optional)", elem_id="rd-rater", max_length=40, min_width=140, scale=0
            )
            self.status = create_html(pages.render_status(QUESTION), id="rd-arena-status")
        self.pair = create_html(id="rd-pair")
        with gr.Row(elem_id="rd-choices"):
            buttons = {
                choice: gr.Button(label, elem_id=f"rd-{choice}", min_width=76, variant=variant)
                for choice, label, variant in BUTTONS
            }
        with gr.Row(elem_id="rd-learning", visible=self.training is not None):
            self.training_status = create_html(id="rd-learning-status")
            train = gr.Button("Train on the votes", elem_id="rd-train-votes", min_width=200, scale=0)
        self.vote_result = create_html(id="rd-reveal")
        self.leaderboard = create_html(self._render_leaderboard(), id="rd-leaderboard")
        with gr.Row(equal_height=True):
            export = gr.Button("Export votes as a dataset", elem_id="rd-export")
            self.file = gr.File(
                label="Pass this file to raftdiff train as data.path",
                interactive=False,
                visible=False,
                elem_id="rd-file",
            )

        self.requests = SessionRequests(page)
        options = progress_options(self.pair)
        inputs = [self.token, self.rater]
        outputs = [self.token, self.pair, self.status, self.vote_result, self.leaderboard]
        events = [tab.select(self._open, inputs, outputs, **options)]
        for choice, button in buttons.items():
            events.append(button.click(self._vote, [gr.State(choice), *inputs], outputs, **options))
        for event in events:
            event.then(self.arena.prefetch, None, None, **PRIVATE_EVENT)
        export.click(self._export, None, [self.file, self.status], **PRIVATE_EVENT)
        if self.training is not None:
            timer = gr.Timer(REFRESH_INTERVAL_S, active=False)
            tab.select(lambda: gr.Timer(active=True), None, timer, **PRIVATE_EVENT)
            train.click(self._train, None, self.training_status, **PRIVATE_EVENT)
            gr.on([tab.select, timer.tick], self._poll_training, None, self.training_status, **PRIVATE_EVENT)

    def _render_leaderboard(self) -> str:
        reference = self.arena.models.compute_id(ModelVariant(name=BASE))
        return pages.render_leaderboard(self.arena.votes.all(), reference)

    def _open(self, token: str | None, rater: str, request: gr.Request) -> Iterator[Updates]:
        yield {self.leaderboard: self._render_leaderboard()}
        if token is None:
            yield from self._show_next(rater, request)

    def _vote(self, choice: str, token: str | None, rater: str, request: gr.Request) -> Iterator[Updates]:
        if token is not None:
            try:
                vote = self.arena.votes.record(token, choice, rater.strip())
                yield {
                    self.token: None,
                    self.vote_result: pages.render_vote_result(vote),
                    self.leaderboard: self._render_leaderboard(),
                }
            except InvalidVoteError as error:  # the next pair may be fine
                gr.Warning(str(error))
                yield {self.token: None}
        yield from self._show_next(rater, request)

    def _show_next(self, rater: str, request: gr.Request) -> Iterator[Updates]:
        pair = self.arena.next_pair(rater.strip())
        if pair is None:
            hint = "If generation fails, click any vote button to retry."
            yield {self.pair: pages.render_placeholder("Generating the next pair", hint)}
            try:
                pair = self.arena.generate_pair(self.requests.start(request))
            except Cancelled:
                return
            except ConfigError as error:  # typically out of memory, if a run shares the device
                active_run = self.training.active_run if self.training else None
                if active_run is None:
                    raise
                reason = f"Cannot generate images while {active_run} is training: {error}."
                hint = "When the run has finished, click any vote button to continue."
                yield {self.pair: pages.render_placeholder("Waiting for the training run", reason, hint)}
                return
        view = pages.render_pair(pair, self.arena.models.build_prompt(pair.prompt))
        yield {self.token: pair.token, self.pair: view, self.status: pages.render_status(QUESTION)}

    def _poll_training(self) -> str:
        assert self.training is not None
        return pages.render_status(self.training.poll())

    def _train(self) -> str:
        assert self.training is not None
        self.training.start()
        return self._poll_training()

    def _export(self) -> Updates:
        path = self.folder / "preferences.parquet"
        num_pairs = self.arena.votes.export(path)
        text = f"Exported {num_pairs} preference pairs. Download them below."
        return {self.file: gr.File(str(path), visible=True), self.status: pages.render_status(text, "done")}
