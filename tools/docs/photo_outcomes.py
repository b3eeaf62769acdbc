"""The figures of the runs of `benchmarks.photos`, and their tables and plot."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import matplotlib.pyplot as plt
from pydantic import BaseModel

OUTCOME_FILE = "outcome.json"  # in the folder of a run
COLUMNS = ["class", "run", "seed", "images", "CPU min", "score", "SigLIP", "ViT", "RGB", "contrast", "diversity"]
COLUMNS += ["verdict"]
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
    def key(self) -> tuple[str, str, int]:
        """What tells the runs of a table apart, in the order of its rows."""
        return self.method, self.class_name, self.seed


def format_rows(outcomes: Sequence[Outcome]) -> list[list[str]]:
    """Return the cells of `COLUMNS` for each run."""
    rows = []
    for outcome in outcomes:
        counts = (outcome.siglip_counts, outcome.vit_counts)
        rows.append(
            [
                outcome.class_name,
                outcome.method,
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
            run = [outcome.class_name, outcome.method, str(outcome.seed), str(outcome.images[-1])]
            rows.append([*run, *(f"{fraction:.0%}" for fraction in fractions), str(own.count)])
    return rows


def plot(outcomes: Sequence[Outcome], path: Path) -> None:
    """Plot the score against images and against CPU time, with a column for each class."""
    classes = list(dict.fromkeys(outcome.class_name for outcome in outcomes))
    methods = list(dict.fromkeys(outcome.method for outcome in outcomes))
    size = (1 + 2.6 * len(classes), 5.2)
    figure, axes = plt.subplots(2, len(classes), figsize=size, sharex="row", sharey=True, squeeze=False)
    lines = {}
    for outcome in outcomes:
        by_images, by_time = axes[:, classes.index(outcome.class_name)]
        style = f"C{methods.index(outcome.method)}"
        [lines[outcome.method]] = by_images.plot(outcome.images, outcome.scores, style)
        by_time.plot(outcome.minutes, outcome.scores, style)
        by_images.set(xlabel="training images", title=outcome.class_name)
        by_time.set(xlabel="CPU minutes")
    figure.set_layout_engine("constrained")
    figure.supylabel("SigLIP's score", fontsize="medium")
    figure.legend([lines[method] for method in methods], methods, loc="outside lower center", ncols=len(methods))
    figure.savefig(path, dpi=90)
