"""The HTML of the app, from templates that escape every value."""

from __future__ import annotations

import io
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path

from PIL import Image

from raftdiff.app.arena.leaderboard import compute_agreements, compute_consensus, compute_standings, get_display_names
from raftdiff.app.arena.votes import Pair, Vote
from raftdiff.app.comparison import find_best_by_reward, to_data_url
from raftdiff.app.gallery import GalleryImage
from raftdiff.app.runs import RunFolder, draw_run_charts
from raftdiff.app.training.queue import QueuedRun
from raftdiff.core.errors import RaftdiffError
from raftdiff.core.types import Prompt
from raftdiff.reporting.images import SMALL_SIDE, SampleView, view_input_images, view_sample
from raftdiff.reporting.pages import create_environment
from raftdiff.reporting.report import sum_stage_costs

from .widgets import format_error

logger = logging.getLogger(__name__)

TEMPLATES = Path(__file__).parents[1] / "templates"
CSS, JS = TEMPLATES / "app.css", TEMPLATES / "app.js"
MORE = ("diversity", "drift", "samples generated for training", "training: loss")  # charts of a run in training
VERDICTS = {"left": "left is better", "right": "right is better", "tie": "a tie", "bad": "both are bad"}


def render(template: str, **values: object) -> str:
    """Render a template of the app."""
    found = create_environment(TEMPLATES).get_template(f"{template}.html.jinja")
    return found.render(shown=view_sample, inputs=view_input_images, totals=sum_stage_costs, **values)


def render_status(text: str, kind: str = "") -> str:
    """Render a status line. `kind` is `error`, `done` or empty."""
    return render("status", text=text, kind=kind)


def render_error(error: Exception) -> str:
    """Render an error as a status line. An error of the app itself is also logged."""
    if not isinstance(error, RaftdiffError):
        logger.exception("the page cannot be shown")
    return render_status(format_error(error), "error")


def render_placeholder(title: str, *lines: str) -> str:
    """Render a placeholder that says what to do."""
    return render("empty", title=title, lines=lines)


def render_gallery_image(image: GalleryImage, png: bytes, problem: str | None = None) -> str:
    """Render one image of the gallery. `problem` says why its settings cannot be restored."""
    return render("kept", image=image, picture=_whole(png), problem=problem)


def render_pair(shown: Pair, prompt: Prompt) -> str:
    """Render two images without naming their models, below the pictures of their prompt."""
    return render("pair", prompt=prompt, sides={"Left": _whole(shown.left.png), "Right": _whole(shown.right.png)})


def render_vote_result(vote: Vote) -> str:
    best = find_best_by_reward({"left": vote.left_scores, "right": vote.right_scores})
    names = get_display_names([vote.left, vote.right])
    return render("reveal", vote=vote, verdict=VERDICTS[vote.choice], names=names, best=best)


def render_leaderboard(votes: Sequence[Vote], reference: str | None) -> str:
    ranked = compute_standings(votes, reference)
    return render(
        "leaderboard",
        standings=ranked,
        reference=next((s.model for s in ranked if s.points == s.low == s.high == 0), None),
        names=get_display_names([s.model for s in ranked]),
        agreements=compute_agreements(votes),
        raters=compute_consensus(votes),
    )


def render_runs(runs: Sequence[RunFolder], prompt: str | None, round: int | None) -> str:
    """Render one run, or two runs in the same charts."""
    prompts = [prompt] if prompt else []
    grids, extremes = [], []
    for run in runs:
        suffix = f" ({run.name})" if len(runs) > 1 else ""
        rounds, rows = run.grid(prompts)
        grids.append({"title": f"Same seeds, round by round{suffix}", "rounds": rounds, "rows": rows})
        if run.rounds:
            wanted = round if round in run.rounds else run.rounds[-1]
            title = f"Best and worst sample of each prompt, round {wanted}{suffix}"
            extremes.append({"title": title, "rows": run.extremes(wanted, prompts)})
    return render("run", runs=runs, grids=grids, extremes=extremes, charts=draw_run_charts(runs))


def render_training(name: str, queue: Mapping[str, QueuedRun], run: RunFolder | None, output: str) -> str:
    """Render the queue, and the progress of one run. `run` is None until it has a folder."""
    return render(
        "training",
        name=name,
        queue=queue,
        queued=queue.get(name),
        run=run,
        output=output,
        latest=run.latest if run else ("", []),
        charts=[
            chart for chart in (draw_run_charts([run]) if run else []) if chart.role == "trained" or chart.title in MORE
        ],
    )


def _whole(png: bytes) -> SampleView:
    """An image in its full size."""
    with Image.open(io.BytesIO(png), formats=["PNG"]) as image:
        return SampleView(data_url=to_data_url(png), small=max(image.size) <= SMALL_SIDE)
