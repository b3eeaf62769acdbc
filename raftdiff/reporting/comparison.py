"""The results of a comparison of methods: as a table, and as a small file."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from raftdiff.core.types import Interval, Json
from raftdiff.functional.intervals import seeds_interval
from raftdiff.runtime.terminal import Table
from raftdiff.storage.files import write_file

from .tables import MISSING_VALUE, format_interval

MetricValues = Mapping[str, Sequence[float]]
"""The values of each metric for the held-out samples of one model, ordered by prompt, then seed."""
RESULTS_FILE = "results.json"
DIGITS = 4  # significant ones, in the file


@dataclass(frozen=True, kw_only=True)
class MethodResult:
    """A method in a comparison. Its numbers are means over its training seeds."""

    method: str
    seeds: int
    base: Mapping[str, float]
    """The base model's mean of each metric."""
    gains: Mapping[str, Interval]
    costs: Mapping[str, float] = field(default_factory=dict)
    """Such as `passes` and `seconds`, without evaluations."""
    curve: Sequence[Mapping[str, float]] = ()
    """The passes so far and the mean of each metric, at each evaluation."""
    unscored: Mapping[str, int] = field(default_factory=dict)
    """Held-out samples without a score, summed over seeds: `base` before training, `aligned` after. `of` counts all."""

    @classmethod
    def of(
        cls, method: str, before: Sequence[MetricValues], after: Sequence[MetricValues], *, prompts: int, **others: Json
    ) -> MethodResult:
        """Compare the base model with a method, sample by sample. The intervals are those of `seeds_interval`.

        Args:
            before, after: one for each training seed.
            prompts: the number of held-out prompts.
        """
        base, gains = {}, {}
        for metric in after[0]:
            before_SN, after_SN = (np.array([run[metric] for run in side], dtype=float) for side in (before, after))
            count = after_SN.shape[1]
            base[metric] = round(float(np.ma.masked_invalid(before_SN).mean()), 6) + 0.0  # never 1e-17 or -0
            gains[metric] = seeds_interval(after_SN - before_SN, [str(i * prompts // count) for i in range(count)])
        return cls(method=method, seeds=len(after), base=base, gains=gains, **others)


def build_comparison_table(lines: Sequence[MethodResult]) -> Table:
    """Build a table of the gains and the costs of each method."""
    shown = Table("gain in", header_style="bold")
    for title in ("base", *(line.method for line in lines)):
        shown.add_column(title, justify="right")
    for metric, base in lines[0].base.items():
        gains = [
            "\n".join(format_interval(line.gains[metric])) if metric in line.gains else MISSING_VALUE for line in lines
        ]
        shown.add_row(metric, f"{base:.3g}", *gains)
    for cost in lines[0].costs:
        shown.add_row(
            cost, "", *(f"{line.costs[cost]:,.0f}" if cost in line.costs else MISSING_VALUE for line in lines)
        )
    return shown


def format_interval_note(lines: Sequence[MethodResult]) -> str:
    """Return a note on how to read the intervals, with the number of samples that have no score."""
    unscored = (
        f" For {line.method}, {count['aligned']} of {count['of']} held-out samples have no score after training and "
        f"{count['base']} before. The table leaves them out."
        for line in lines
        if (count := line.unscored) and (count["base"] or count["aligned"])
    )
    return _seeds_note(lines) + "".join(unscored)


def _seeds_note(lines: Sequence[MethodResult]) -> str:
    if (most := max(line.seeds for line in lines)) > 1:
        fewer = ", ".join(f"{line.method} has {line.seeds}" for line in lines if line.seeds < most)
        return f"Intervals (95%) are over {most} training seeds{f' ({fewer})' if fewer else ''}, then prompts."
    return (
        "Intervals (95%) are over prompts only: with one training seed, they do not show how much two runs of the same "
        "method differ."
    )


def write_results(folder: Path, lines: Sequence[MethodResult]) -> None:
    """Write results.json: a list with a row for each method, whose gains are a mean and the ends of its interval.

    Raises:
        StorageError: the file cannot be written.
    """
    rows = [json.dumps(_rounded(vars(line)), ensure_ascii=False) for line in lines]
    write_file(folder / RESULTS_FILE, ("[\n" + ",\n".join(rows) + "\n]\n").encode())


def _rounded(value: Json) -> Json:
    if isinstance(value, Interval):
        return _rounded([value.mean, value.low, value.high])
    if isinstance(value, Mapping):
        return {name: _rounded(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_rounded, value)]
    if isinstance(value, float):
        return float(f"{value:.{DIGITS}g}") if math.isfinite(value) else None
    return value
