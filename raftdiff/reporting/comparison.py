"""Summarize a comparison of methods as a table and as a JSON file."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from raftdiff.core.types import Interval, Json
from raftdiff.functional.intervals import seeds_interval
from raftdiff.runtime.processes.terminal import Table
from raftdiff.storage.files import write_file

from .formatting import MISSING_VALUE, format_interval, format_number

MetricValues = Mapping[str, Sequence[float]]
"""The values of each metric for the held-out samples of one model, ordered by prompt, then seed."""
RESULTS_FILE = "results.json"
SIGNIFICANT_DIGITS = 4  # in the results file


@dataclass(frozen=True, kw_only=True)
class MethodResult:
    """A method in a comparison. Its numbers are means over its training seeds."""

    method: str
    seeds: int
    """The number of training seeds."""
    base: Mapping[str, float]
    """The base model's mean of each metric."""
    gains: Mapping[str, Interval]
    costs: Mapping[str, float] = field(default_factory=dict)
    """Costs such as `passes` and `seconds`, without evaluations."""
    curve: Sequence[Mapping[str, float]] = ()
    """The passes so far and the mean of each metric, at each evaluation."""
    unscored: Mapping[str, int] = field(default_factory=dict)
    """Held-out samples without a score, summed over seeds: `base` before training, `aligned` after. `of` counts all."""

    @classmethod
    def from_values(
        cls, method: str, before: Sequence[MetricValues], after: Sequence[MetricValues], *, prompts: int, **fields: Json
    ) -> MethodResult:
        """Compute the paired gains of a method over the base model.

        Args:
            method: the name of the method.
            before: the base model's values, one entry for each training seed.
            after: the trained model's values, in the same order.
            prompts: the number of held-out prompts.
            **fields: `costs`, `curve` and `unscored`.

        Returns:
            The result, with 95% intervals from `seeds_interval`.
        """
        base = {}
        gains = {}
        for metric in after[0]:
            before_SN = np.array([values[metric] for values in before], dtype=float)
            after_SN = np.array([values[metric] for values in after], dtype=float)
            base_mean = float(np.ma.masked_invalid(before_SN).mean())
            base[metric] = round(base_mean, 6) + 0.0  # avoids 1e-17 and -0.0
            num_samples = after_SN.shape[1]
            prompt_labels = [str(index * prompts // num_samples) for index in range(num_samples)]
            gains[metric] = seeds_interval(after_SN - before_SN, prompt_labels)
        return cls(method=method, seeds=len(after), base=base, gains=gains, **fields)


def build_comparison_table(results: Sequence[MethodResult]) -> Table:
    """Build a table of gains and costs. The first result determines the rows and the base values."""
    table = Table("gain in", header_style="bold")
    table.add_column("base", justify="right")
    for result in results:
        table.add_column(result.method, justify="right")
    for metric, base_mean in results[0].base.items():
        gains = [result.gains.get(metric) for result in results]
        cells = ["\n".join(format_interval(gain)) if gain else MISSING_VALUE for gain in gains]
        table.add_row(metric, f"{base_mean:.3g}", *cells)
    for name in results[0].costs:
        cells = [format_number(result.costs.get(name, math.nan), 0) for result in results]
        table.add_row(name, "", *cells)
    return table


def format_interval_note(results: Sequence[MethodResult]) -> str:
    """Write the footnote of a comparison table."""
    sentences = [_format_seeds_note(results)]
    for result in results:
        counts = result.unscored
        if counts and (counts["base"] or counts["aligned"]):
            sentences.append(
                f"For {result.method}, {counts['aligned']} of {counts['of']} held-out samples have no score after "
                f"training and {counts['base']} before. They count as the worst sample."
            )
    return " ".join(sentences)


def _format_seeds_note(results: Sequence[MethodResult]) -> str:
    max_seeds = max(result.seeds for result in results)
    if max_seeds > 1:
        exceptions = [f"{result.method} has {result.seeds}" for result in results if result.seeds < max_seeds]
        remark = f" ({', '.join(exceptions)})" if exceptions else ""
        return f"Intervals (95%) are over {max_seeds} training seeds{remark}, then prompts."
    return (
        "Intervals (95%) are over prompts only: with one training seed, they do not show how much two runs of the same "
        "method differ."
    )


def write_results(folder: Path, results: Sequence[MethodResult]) -> None:
    """Write results.json: a list with one object for each method, in which gains are `[mean, low, high]`.

    Raises:
        StorageError: the file cannot be written.
    """
    rows = [json.dumps(_to_rounded_json(vars(result)), ensure_ascii=False) for result in results]
    write_file(folder / RESULTS_FILE, ("[\n" + ",\n".join(rows) + "\n]\n").encode())


def _to_rounded_json(value: Json) -> Json:
    if isinstance(value, Interval):
        return _to_rounded_json([value.mean, value.low, value.high])
    if isinstance(value, Mapping):
        return {name: _to_rounded_json(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_rounded_json(item) for item in value]
    if isinstance(value, float):
        return float(f"{value:.{SIGNIFICANT_DIGITS}g}") if math.isfinite(value) else None
    return value
