"""Render the app's HTML from Jinja templates with autoescaping."""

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
CSS = TEMPLATES / "app.css"
JS = TEMPLATES / "app.js"
# How the keys of the Train tab's charts begin, besides those of the evaluated rewards.
TRAINING_CHART_KEYS = ("held-out/diversity", "samples/", "training/drift", "training/loss")
CHOICE_LABELS = {"left": "left is better", "right": "right is better", "tie": "a tie", "bad": "both are bad"}


def render(template: str, **values: object) -> str:
    """Render a template.

    Args:
        template: a file name in `TEMPLATES`, without `.html.jinja`.
        **values: the template's variables.
    """
    jinja_template = create_environment(TEMPLATES).get_template(f"{template}.html.jinja")
    return jinja_template.render(view_sample=view_sample, inputs=view_input_images, totals=sum_stage_costs, **values)


def render_status(text: str, kind: str = "") -> str:
    """Render a status line. `kind` is `error`, `done` or empty."""
    return render("status", text=text, kind=kind)


def render_error(error: Exception) -> str:
    """Render `error` as a status line, and log its traceback if it is unexpected."""
    if not isinstance(error, RaftdiffError):
        logger.exception("failed to render the page")
    return render_status(format_error(error), "error")


def render_placeholder(title: str, *lines: str) -> str:
    """Render an empty state, with `title` as its heading and one paragraph for each of `lines`."""
    return render("empty", title=title, lines=lines)


def render_gallery_image(image: GalleryImage, png: bytes, problem: str | None = None) -> str:
    """Render the details of a gallery image.

    Args:
        image: its metadata.
        png: the full-size image.
        problem: why its settings cannot be restored, or None if they can.
    """
    return render("gallery_image", image=image, view=_view_full_size(png), problem=problem)


def render_pair(pair: Pair, prompt: Prompt) -> str:
    """Render `pair` without model names, below the text and input images of `prompt`."""
    return render(
        "pair", prompt=prompt, sides={"Left": _view_full_size(pair.left.png), "Right": _view_full_size(pair.right.png)}
    )


def render_vote_result(vote: Vote) -> str:
    """Render `vote`, revealing the model and the scores of each side."""
    best = find_best_by_reward({"left": vote.left_scores, "right": vote.right_scores})
    names = get_display_names([vote.left, vote.right])
    return render("reveal", vote=vote, verdict=CHOICE_LABELS[vote.choice], names=names, best=best)


def render_leaderboard(votes: Sequence[Vote], reference: str | None) -> str:
    """Render the leaderboard and the agreement tables.

    Args:
        votes: all votes.
        reference: the id of the model with 0 points (see `compute_standings`).
    """
    standings = compute_standings(votes, reference)
    for standing in standings:
        if standing.low == standing.high == 0:  # another model is the reference if the requested one has no votes
            reference = standing.model
    return render(
        "leaderboard",
        standings=standings,
        reference=reference,
        names=get_display_names([standing.model for standing in standings]),
        agreements=compute_agreements(votes),
        raters=compute_consensus(votes),
    )


def render_runs(runs: Sequence[RunFolder], prompt: str | None, round: int | None) -> str:
    """Render the verdicts, charts, samples and costs of runs.

    Args:
        runs: one run, or two to plot in the same charts.
        prompt: show only the samples of this prompt, or None for all prompts.
        round: the round whose best and worst samples are shown, or None for the last.
    """
    prompts = [prompt] if prompt else []
    grids = []
    extremes = []
    for run in runs:
        suffix = f" ({run.name})" if len(runs) > 1 else ""
        rounds, rows = run.list_samples_by_round(prompts)
        grids.append({"title": f"Samples by round, with fixed seeds{suffix}", "rounds": rounds, "rows": rows})
        if run.rounds:
            selected_round = round if round in run.rounds else run.rounds[-1]
            title = f"Best and worst sample per prompt, round {selected_round}{suffix}"
            extremes.append({"title": title, "rows": run.find_best_and_worst(selected_round, prompts)})
    return render("run", runs=runs, grids=grids, extremes=extremes, charts=draw_run_charts(runs))


def render_training(name: str, queue: Mapping[str, QueuedRun], run: RunFolder | None, output: str) -> str:
    """Render the queue and the progress of one run.

    Args:
        name: the name of the selected run.
        queue: the result of `TrainingQueue.list_runs`.
        run: the selected run, or None if it has no folder yet.
        output: its console output.
    """
    caption, samples = run.latest_batch if run else ("", [])
    all_charts = draw_run_charts([run]) if run else []
    roles = ("trained", "judged by")
    charts = [chart for chart in all_charts if chart.role in roles or chart.key.startswith(TRAINING_CHART_KEYS)]
    return render(
        "training",
        name=name,
        queue=queue,
        queued=queue.get(name),
        run=run,
        output=output,
        caption=caption,
        samples=samples,
        charts=charts,
    )


def _view_full_size(png: bytes) -> SampleView:
    """Wrap PNG bytes for a template, without downscaling."""
    with Image.open(io.BytesIO(png), formats=["PNG"]) as image:
        return SampleView(data_url=to_data_url(png), small=max(image.size) <= SMALL_SIDE)
