"""Print the figures of rounds, and compare them with those of the bare libraries."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from typing import Any

from benchmarks.common import console, print_table
from raftdiff.runtime.cost_tracker import UNBUDGETED_STAGES

Figures = Mapping[str, Any]

COLUMNS = {
    "seconds": "s",
    "planned_seconds": "planned s",
    "busy_percent": "GPU busy %",
    "peak_gb": "peak GB",
    "reserved_gb": "reserved GB",
    "planned_peak_gb": "planned GB",
    "passes": "passes",
}


def print_round(figures: Figures) -> None:
    """Print a row for each stage of a round, and one for the whole."""
    rows = []
    for name, stage in (figures["stages"] | {"all": figures}).items():
        cells = ["" if stage.get(key) is None else f"{round(stage[key], 1):g}" for key in COLUMNS]
        batches = ", ".join("{calls} x {rows} {pass}".format_map(batch) for batch in stage.get("batches", ()))
        rows.append([name, *cells, batches])
    title = f"\nround {figures['round']}: {figures['samples']} samples, trained on {figures['trained_on']}"
    print_table(title, ["stage", *COLUMNS.values(), "calls x rows"], rows)


def print_beside_bare(report: Mapping[str, Figures]) -> None:
    """Compare the last round of each `rounds` part with each `bare` part of the same model and image size."""
    rounds_parts = {name: part for name, part in report.items() if len(part.get("rounds", ())) > 1}
    bare_parts = [part for part in report.values() if "compiled training" in part.get("seconds_per_row", ())]
    for (name, part), bare in product(rounds_parts.items(), bare_parts):
        if bare["model"].items() <= part["settings"]["model"].items():
            seconds, bare_seconds = compare_with_bare(part["rounds"][-1], bare["seconds_per_row"])
            console.print(
                f"{name}: a round takes {seconds:.1f} s, {seconds / bare_seconds:.2f} times the {bare_seconds:.1f} s "
                "of its passes in bare, compiled diffusers",
                soft_wrap=True,
            )


def compare_with_bare(figures: Figures, seconds_per_row: Figures) -> tuple[float, float]:
    """Return the seconds of a round without evaluations and previews, and those of its passes and decodings alone."""
    seconds = 0.0
    bare_seconds = 0.0
    for name, stage in figures["stages"].items():
        if name in UNBUDGETED_STAGES:
            continue
        seconds += stage.get("seconds", 0)
        bare_seconds += stage.get("decodes", 0) * seconds_per_row["decoding"]
        for batch in stage.get("batches", ()):
            bare_seconds += batch["calls"] * batch["rows"] * seconds_per_row[f"compiled {batch['pass']}"]
    return seconds, bare_seconds
