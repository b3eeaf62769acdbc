"""Render the app's HTML from Jinja templates with autoescaping."""

from __future__ import annotations

import io
import logging
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from PIL import Image

from raftdiff.app.archive import to_data_url
from raftdiff.app.arena.agreement import compute_agreements, compute_consensus
from raftdiff.app.arena.leaderboard import compute_standings
from raftdiff.app.arena.votes import Pair, Vote
from raftdiff.app.comparison import find_best_by_reward
from raftdiff.app.messages import format_error, hide_paths, reword
from raftdiff.app.security import DOWNLOAD, EXPORT, MIX_DOWNLOAD, SIGN_OUT
from raftdiff.core.errors import RaftdiffError
from raftdiff.core.types import Prompt
from raftdiff.reporting.images import SMALL_SIDE, SampleView, view_input_images, view_sample
from raftdiff.reporting.pages import create_environment
from raftdiff.reporting.usage import get_public_name

from .widgets import make_link

logger = logging.getLogger(__name__)

TEMPLATES = Path(__file__).parents[1] / "templates"
CSS = TEMPLATES / "app.css"
JS = TEMPLATES / "app.js"
EXAMPLE = TEMPLATES / "example.png"
ROUTES = {"download": DOWNLOAD, "mix_download": MIX_DOWNLOAD, "export": EXPORT, "sign_out": SIGN_OUT}
CHOICE_LABELS = {"left": "left is better", "right": "right is better", "tie": "a tie", "bad": "both are bad"}


def render(template: str, **values: object) -> str:
    """Render a file in `TEMPLATES`, which is named without `.html.jinja`."""
    jinja_template = create_environment(TEMPLATES).get_template(f"{template}.html.jinja")
    functions = {"view_sample": view_sample, "view_png": _view_png, "inputs": view_input_images, "link": make_link}
    wording = {"public_name": get_public_name, "hide_paths": hide_paths, "reword": reword}
    urls = {name: f".{route}" for name, route in ROUTES.items()}  # relative, because a proxy may add a prefix
    return jinja_template.render(**functions, **wording, **urls, **values)


def render_status(text: str, kind: str = "") -> str:
    """Render a status line. `kind` is `error`, `done`, `busy` or empty."""
    return render("status", text=text, kind=kind)


def render_error(error: Exception) -> str:
    """Render `error` as a status line, and log its traceback if it is unexpected."""
    if not isinstance(error, RaftdiffError):
        logger.exception("failed to render the page")
    return render_status(format_error(error), "error")


def render_placeholder(title: str, *lines: str) -> str:
    """Render an empty state, with `title` as its heading and one paragraph for each of `lines`."""
    return render("empty", title=title, lines=lines)


def render_pair(pair: Pair, prompt: Prompt) -> str:
    """Render `pair` without model names, below the text and input images of `prompt`."""
    sides = {"Left": _view_png(pair.left.png), "Right": _view_png(pair.right.png)}
    return render("pair", token=pair.token, prompt=prompt, sides=sides)


def render_vote_result(vote: Vote, penalties: Sequence[str]) -> str:
    """Render `vote`, revealing the model and the scores of each side."""
    best = find_best_by_reward({"left": vote.left_scores, "right": vote.right_scores}, penalties)
    names = get_display_names([vote.left, vote.right])
    return render("reveal", vote=vote, verdict=CHOICE_LABELS[vote.choice], names=names, best=best)


def render_leaderboard(votes: Sequence[Vote], reference: str | None, penalties: Sequence[str]) -> str:
    """Render the leaderboard and the agreement tables. `reference` is the id of the model with 0 points."""
    standings = compute_standings(votes, reference)
    for standing in standings:
        if standing.low == standing.high == 0:  # another model is the reference if the requested one has no votes
            reference = standing.model
    return render(
        "leaderboard",
        standings=standings,
        reference=reference,
        names=get_display_names([standing.model for standing in standings]),
        agreements=compute_agreements(votes, penalties),
        raters=compute_consensus(votes),
    )


def get_display_names(models: Sequence[str]) -> dict[str, str]:
    """Strip the hash from ids of the form `name@hash`, unless that would make them ambiguous.

    Example:
        >>> get_display_names(["base@1f00fe3b", "demo@92d5b0dc", "demo@0a1b2c3d"])
        {'base@1f00fe3b': 'base', 'demo@92d5b0dc': 'demo@92d5b0dc', 'demo@0a1b2c3d': 'demo@0a1b2c3d'}
    """
    names = {model: model.rpartition("@")[0] or model for model in models}
    counts = Counter(names.values())
    return {model: name if counts[name] == 1 else model for model, name in names.items()}


def _view_png(png: bytes) -> SampleView:
    """Wrap PNG bytes for a template, without downscaling."""
    with Image.open(io.BytesIO(png), formats=["PNG"]) as image:
        return SampleView(data_url=to_data_url(png), small=max(image.size) <= SMALL_SIDE)
