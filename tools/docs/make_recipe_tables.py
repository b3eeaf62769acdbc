"""Write the tables of the toy models in docs/results.md from docs/results/recipe.json.

    python -m tools.docs.make_recipe_tables [runs/benchmarks]

With the `--output` of `benchmarks.recipe`, it first takes the rows that were measured there with the default settings.
`make docs-check` fails while the tables are not what this writes.
"""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
PAGE = DOCS / "results.md"
RESULTS = DOCS / "results" / "recipe.json"
TABLE_REGION = re.compile(r"(?s)(<!-- cases: (?P<cases>.*?) -->\n).*?(?=<!-- end -->)")
COLUMNS = ["case", "algorithm", "gain, by seed", "judge", "right", "base, best of 8", "diversity", "rounds", "verdicts"]


def page() -> str:
    """Return the page with new tables between the lines `<!-- cases: CASE; ... -->` and `<!-- end -->`."""
    results = json.loads(RESULTS.read_bytes())

    def fill(region: re.Match[str]) -> str:
        shown = [row for case in region["cases"].split("; ") for row in results if row["case"] == case]
        columns = [column for column in COLUMNS if any(row.get(column) for row in shown)]
        rows = [columns, ["---"] * len(columns), *([row.get(column, "") for column in columns] for row in shown)]
        table = "\n".join(f"| {' | '.join(row)} |" for row in rows)
        return f"{region[1]}\n{table}\n\n"

    return TABLE_REGION.sub(fill, PAGE.read_text(encoding="utf-8"))


def take_rows(output: Path) -> None:
    """Add the rows in a folder to the results, in place of earlier ones for the same case and algorithm."""
    rows = json.loads(RESULTS.read_bytes())
    rows += [json.loads(path.read_bytes()) for path in sorted(output.glob("recipe/*.row.json"))]
    by_key = {(row["case"], row["algorithm"]): row for row in rows}
    lines = ",\n".join(json.dumps(row) for row in by_key.values())
    RESULTS.write_text(f"[\n{lines}\n]\n", encoding="utf-8")


if __name__ == "__main__":
    for folder in sys.argv[1:]:
        take_rows(Path(folder))
    PAGE.write_text(page(), encoding="utf-8")
