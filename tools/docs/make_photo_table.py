"""Write the table of the photos in docs/results.md from docs/results/photos.json.

    python -m tools.docs.make_photo_table [runs/benchmarks]

With the `--output` of `benchmarks.photos`, it first takes the runs that have finished there.
`make docs-check` fails while the table is not what this writes.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from pydantic import TypeAdapter

from .photo_outcomes import OUTCOME_FILE, OWN_COLUMNS, Outcome, format_own_rows

DOCS = Path(__file__).parents[2] / "docs"
PAGE = DOCS / "results.md"
RESULTS = DOCS / "results" / "photos.json"
TABLE_REGION = re.compile(r"(?s)(<!-- photos: current -->\n).*?(?=<!-- end -->)")
OUTCOMES = TypeAdapter(list[Outcome])


def page() -> str:
    """Return the page with a new table between the lines `<!-- photos: current -->` and `<!-- end -->`."""
    rows = format_own_rows(OUTCOMES.validate_json(RESULTS.read_bytes()))
    table = "\n".join(f"| {' | '.join(row)} |" for row in (OWN_COLUMNS, ["---"] * len(OWN_COLUMNS), *rows))
    return TABLE_REGION.sub(lambda region: f"{region[1]}\n{table}\n\n", PAGE.read_text(encoding="utf-8"))


def take_runs(output: Path) -> None:
    """Add the runs in a folder to the results, in place of earlier ones with the same settings."""
    outcomes = OUTCOMES.validate_json(RESULTS.read_bytes())
    paths = output.glob(f"photos/current-*/{OUTCOME_FILE}")  # not those of `benchmarks.ablation`
    outcomes += [Outcome.model_validate_json(path.read_bytes()) for path in paths]
    by_key = {outcome.key: outcome for outcome in outcomes}
    outcomes = [by_key[key] for key in sorted(by_key)]
    lines = ",\n".join(outcome.model_dump_json() for outcome in outcomes)
    RESULTS.write_text(f"[\n{lines}\n]\n", encoding="utf-8")


if __name__ == "__main__":
    for folder in sys.argv[1:]:
        take_runs(Path(folder))
    PAGE.write_text(page(), encoding="utf-8")
