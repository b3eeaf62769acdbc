"""The Arena tab: people vote on blind pairs of images."""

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

SECONDS = 2  # between updates of the line about training
QUESTION = "Which image is better for the prompt? Click, or use the arrow keys."
BUTTONS: tuple[tuple[str, str, Literal["primary", "secondary"]], ...] = (
    ("left", "← Left", "primary"),
    ("tie", "↑ Tie", "secondary"),
    ("bad", "↓ Both bad", "secondary"),
    ("right", "Right →", "primary"),
)


class ArenaTab:
    """The Arena tab.

    Args:
        folder: where exports are stored while the app runs.
        training: trains on the votes. None if nobody may start a run.
    """

    def __init__(self, arena: Arena, folder: Path, training: VoteTraining | None):
        self.arena, self.folder, self.training = arena, folder, training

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
            self.learning = create_html(id="rd-learning-status")
            train = gr.Button("Train on the votes", elem_id="rd-train-votes", min_width=200, scale=0)
        self.reveal = create_html(id="rd-reveal")
        self.leaderboard = create_html(self._leaderboard(), id="rd-leaderboard")
        with gr.Row(equal_height=True):
            export = gr.Button("Export votes as preferences for DPO", elem_id="rd-export")
            self.file = gr.File(
                label="Set data.path of raftdiff train to this file",
                interactive=False,
                visible=False,
                elem_id="rd-file",
            )

        self.requests = SessionRequests(page)
        working, state = progress_options(self.pair), [self.token, self.rater]
        shown = [self.token, self.pair, self.status, self.reveal, self.leaderboard]
        first = tab.select(self._open, state, shown, **working)
        votes = [
            button.click(self._vote, [gr.State(choice), *state], shown, **working) for choice, button in buttons.items()
        ]
        for event in (first, *votes):
            event.then(self.arena.prepare, None, None, **PRIVATE_EVENT)
        export.click(self._export, None, [self.file, self.status], **PRIVATE_EVENT)
        if self.training is not None:
            timer = gr.Timer(SECONDS, active=False)
            tab.select(lambda: gr.Timer(active=True), None, timer, **PRIVATE_EVENT)
            train.click(self._train, None, self.learning, **PRIVATE_EVENT)
            gr.on([tab.select, timer.tick], self._learning, None, self.learning, **PRIVATE_EVENT)

    def _leaderboard(self) -> str:
        reference = self.arena.models.identity(ModelVariant(name=BASE))
        return pages.render_leaderboard(self.arena.votes.all(), reference)

    def _open(self, token: str | None, rater: str, request: gr.Request) -> Iterator[Updates]:
        yield {self.leaderboard: self._leaderboard()}
        if token is None:
            yield from self._show_next(rater, request)

    def _vote(self, choice: str, token: str | None, rater: str, request: gr.Request) -> Iterator[Updates]:
        if token is not None:
            try:
                vote = self.arena.votes.record(token, choice, rater.strip())
                yield {
                    self.token: None,
                    self.reveal: pages.render_vote_result(vote),
                    self.leaderboard: self._leaderboard(),
                }
            except InvalidVoteError as error:  # the next pair may be fine
                gr.Warning(str(error))
                yield {self.token: None}
        yield from self._show_next(rater, request)

    def _show_next(self, rater: str, request: gr.Request) -> Iterator[Updates]:
        pair = self.arena.take(rater.strip())
        if pair is None:
            yield {
                self.pair: pages.render_placeholder(
                    "Generating the next pair", "If this fails, any button tries it again."
                )
            }
            try:
                pair = self.arena.draw(self.requests.new(request))
            except Cancelled:
                return
            except ConfigError as error:
                if not (self.training and (running := self.training.running)):
                    raise
                line = f"{running} is training, and there is no room for more images: {error}."
                yield {
                    self.pair: pages.render_placeholder(
                        "Waiting for the training", line, "When it is done, press any button."
                    )
                }
                return
        view = pages.render_pair(pair, self.arena.models.prompt(pair.prompt))
        yield {self.token: pair.token, self.pair: view, self.status: pages.render_status(QUESTION)}

    def _learning(self) -> str:
        assert self.training is not None
        return pages.render_status(self.training.status())

    def _train(self) -> str:
        assert self.training is not None
        self.training.start()
        return self._learning()

    def _export(self) -> Updates:
        path = self.folder / "preferences.parquet"
        text = f"Exported {self.arena.votes.export(path)} preferences. Download them below."
        return {self.file: gr.File(str(path), visible=True), self.status: pages.render_status(text, "done")}
