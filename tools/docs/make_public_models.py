"""Writes the tables of public models in docs/results.md from the results in docs/results/.

    .venv/bin/python -m tools.docs.make_public_models [runs]

With a folder, it first takes the results.json of each experiment that has finished there. `make docs-check` fails while
the tables are not what this writes.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from raftdiff.core.types import Interval, JsonObject
from raftdiff.reporting.comparison import RESULTS_FILE
from raftdiff.reporting.formatting import MISSING_VALUE, format_interval

PAGE = Path(__file__).parents[2] / "docs" / "results.md"
RESULTS_DIR = Path(__file__).parents[2] / "docs" / "results"
TABLE_REGION = re.compile(r"(?s)(<!-- gains of (?P<name>[\w-]+): (?P<metrics>.*?) -->\n).*?(?=<!-- end -->)")


def page() -> str:
    """The page, with new tables between the lines `<!-- gains of NAME: METRIC; ... -->` and `<!-- end -->`."""

    def fill(region: re.Match[str]) -> str:
        lines = json.loads((RESULTS_DIR / f"{region['name']}.json").read_text(encoding="utf-8"))
        header, *rows = gains(lines, region["metrics"].split("; "))
        table = "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))
        return f"{region[1]}\n{table}\n\n"

    return TABLE_REGION.sub(fill, PAGE.read_text(encoding="utf-8"))


def gains(lines: Sequence[JsonObject], names: Sequence[str]) -> list[list[str]]:
    """The base model's means, and the gains of each method with their intervals. The last name is a cost."""
    *metrics, cost = names

    def gain(ends: Sequence[float | None]) -> str:
        mean, low, high = (float("nan") if value is None else value for value in ends)
        value, interval = format_interval(Interval(mean=mean, low=low, high=high, count=0))
        return value if interval == MISSING_VALUE else f"{value} ({interval})"

    def row(line: JsonObject) -> list[str]:
        gained = [gain(line["gains"][metric]) for metric in metrics]
        return [line["method"], str(line["seeds"]), *gained, f"{line['costs'][cost]:,.0f}"]

    base = ["base", "", *(f"{lines[0]['base'][metric]:.3g}" for metric in metrics), ""]
    return [["", "seeds", *names], base, *map(row, lines)]


if __name__ == "__main__":
    for folder in sys.argv[1:]:
        for name in {region["name"] for region in TABLE_REGION.finditer(PAGE.read_text(encoding="utf-8"))}:
            if (file := Path(folder, name, RESULTS_FILE)).is_file():
                shutil.copyfile(file, RESULTS_DIR / f"{name}.json")
    PAGE.write_text(page(), encoding="utf-8")
