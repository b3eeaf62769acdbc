"""The figures of the runs of `benchmarks.photos`, and their table and plot. The guide shows the same ones."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np
from pydantic import BaseModel

OUTCOME_FILE = "outcome.json"  # in the folder of a run
CURRENT = "current"
COLUMNS = ["class", "run", "seed", "images", "CPU min", "score", "SigLIP", "ViT", "RGB", "contrast", "diversity"]
COLUMNS += ["verdict"]
VERSION_COLUMN = "time to the older score"
BEST_OF = 8
OWN_COLUMNS = ["class", "run", "seed", "images", "SigLIP", "ViT", f"base, best of {BEST_OF}", "layout", "contrast"]
OWN_COLUMNS += ["own images"]


class OwnImages(BaseModel, frozen=True):
    """A run's images of its class, beside the base model's own. See `benchmarks.photo_pool`."""

    count: int
    """Of the base model's images of the class."""
    layout_ratio: float
    contrast_ratio: float
    best_of_n_fraction: float
    """How often the best of `BEST_OF` images of the base model is of the class."""


class Outcome(BaseModel, frozen=True):
    """A finished run. Its pairs are figures of the held-out images, before and after training."""

    version: str
    method: str
    class_name: str
    seed: int
    images: list[int]
    """The training images before each of `scores`."""
    minutes: list[float]
    """The CPU time before each of `scores`, without evaluations."""
    scores: list[float]
    """SigLIP's mean for the fresh images of each round, and then for the held-out images of the last."""
    held_out_scores: tuple[float, float]
    siglip_counts: tuple[dict[str, int], dict[str, int]]
    vit_counts: tuple[dict[str, int], dict[str, int]]
    color_change: list[float]
    """Of the mean of red, green and blue, out of 255."""
    contrast_ratio: float
    diversity_ratio: float
    verdict: str
    own_images: OwnImages | None = None

    @property
    def key(self) -> tuple[str, str, int, str]:
        """What tells the runs of a table apart, in the order of its rows."""
        return self.method, self.class_name, self.seed, self.version

    @property
    def label(self) -> str:
        """The method, and the version if it is an older one."""
        return self.method if self.version == CURRENT else f"{self.method}, {self.version}"


def find_minutes_to_score(outcome: Outcome, score: float) -> float:
    """Return the time at which a run first reached a score, interpolated between its rounds, or inf."""
    for index, reached in enumerate(outcome.scores):
        if reached >= score:
            span = slice(max(0, index - 1), index + 1)
            return float(np.interp(score, outcome.scores[span], outcome.minutes[span]))
    return math.inf


def format_time_ratio(outcome: Outcome, outcomes: Sequence[Outcome]) -> str:
    """Format the time until a run had the last score of its older version, over the time of that version."""
    older = [other for other in outcomes if other.key[:-1] == outcome.key[:-1] and other.version != CURRENT]
    if outcome.version != CURRENT or not older:
        return ""
    ratio = find_minutes_to_score(outcome, older[0].scores[-1]) / older[0].minutes[-1]
    return f"{ratio:.2f}" if ratio < math.inf else "not reached"


def format_rows(outcomes: Sequence[Outcome]) -> list[list[str]]:
    """Return the cells of `COLUMNS` for each run."""
    rows = []
    for outcome in outcomes:
        counts = (outcome.siglip_counts, outcome.vit_counts)
        rows.append(
            [
                outcome.class_name,
                outcome.label,
                str(outcome.seed),
                str(outcome.images[-1]),
                f"{outcome.minutes[-1]:.0f}",
                " → ".join(f"{score:.1f}" for score in outcome.held_out_scores),
                *(f"{before[outcome.class_name]} → {after[outcome.class_name]}" for before, after in counts),
                " ".join(f"{round(change):+}" for change in outcome.color_change),
                f"{outcome.contrast_ratio:.0%}",
                f"{outcome.diversity_ratio:.0%}",
                f"`{outcome.verdict}`",
            ]
        )
    return rows


def format_own_rows(outcomes: Sequence[Outcome]) -> list[list[str]]:
    """Return the cells of `OWN_COLUMNS` for each run that was compared with the base model's own images."""
    rows = []
    for outcome in outcomes:
        if own := outcome.own_images:
            counts = (outcome.siglip_counts[1], outcome.vit_counts[1])
            fractions = [count[outcome.class_name] / sum(count.values()) for count in counts]
            fractions += [own.best_of_n_fraction, own.layout_ratio, own.contrast_ratio]
            run = [outcome.class_name, outcome.label, str(outcome.seed), str(outcome.images[-1])]
            rows.append([*run, *(f"{fraction:.0%}" for fraction in fractions), str(own.count)])
    return rows


def plot(outcomes: Sequence[Outcome], path: Path) -> None:
    """Plot the score against images and against CPU time, with a column for each class."""
    classes = list(dict.fromkeys(outcome.class_name for outcome in outcomes))
    labels = list(dict.fromkeys(outcome.label for outcome in sorted(outcomes, key=lambda one: one.version != CURRENT)))
    size = (1 + 2.6 * len(classes), 5.2)
    figure, axes = plt.subplots(2, len(classes), figsize=size, sharex="row", sharey=True, squeeze=False)
    lines = {}
    for outcome in outcomes:
        by_images, by_time = axes[:, classes.index(outcome.class_name)]
        style = f"C{labels.index(outcome.label)}{'-' if outcome.version == CURRENT else '--'}"
        [lines[outcome.label]] = by_images.plot(outcome.images, outcome.scores, style)
        by_time.plot(outcome.minutes, outcome.scores, style)
        by_images.set(xlabel="training images", title=outcome.class_name)
        by_time.set(xlabel="CPU minutes")
    figure.set_layout_engine("constrained")
    figure.supylabel("SigLIP's score", fontsize="medium")
    figure.legend([lines[label] for label in labels], labels, loc="outside lower center", ncols=len(labels))
    figure.savefig(path, dpi=90)
