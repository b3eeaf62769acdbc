"""Write the tables of docs/gpu.md: what fits in the dry run, and what `raftdiff plan` computes for the presets.

    .venv/bin/python -m tools.docs.make_plans

`make docs-check` fails while the tables are not what this writes. The simulated figures are those in
docs/results/dry-run.json, which `tools.simulated_gpu.dry_run --save` and `tools.simulated_gpu.dry_run.fits` write.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from raftdiff import RunConfig, plan_run
from raftdiff.config.loading import load_preset
from raftdiff.planning.gpus import find_gpu
from raftdiff.planning.plan import Plan
from raftdiff.reporting.formatting import format_estimate
from tools.simulated_gpu.dry_run.results import GPUS, RESULTS
from tools.simulated_gpu.dry_run.runner import large_presets, write_example_images, write_votes

PAGE = Path(__file__).parents[2] / "docs" / "gpu.md"
NUM_VOTES = 300


def page() -> str:
    """The page, with new tables between the lines `<!-- NAME: ... -->` and `<!-- end -->`."""
    text = PAGE.read_text(encoding="utf-8")
    results = json.loads(RESULTS.read_text(encoding="utf-8"))
    for name, table in (("fits", fits_table(results)), ("presets", presets_table(results))):
        text, found = re.subn(
            rf"(<!-- {name}: .*? -->\n).*?(?=<!-- end -->)",
            rf"\1\n{table}\n\n",
            text,
            flags=re.S,
        )
        assert found == 1, f"{PAGE} has no marker for the table {name}"
    return text


def fits_table(results: dict[str, Any]) -> str:
    """The quantization that training needs on a GPU, how many images fit at once, and the host memory."""
    sizes = [f"{find_gpu(gpu).memory / 1e9:.0f} GB" for gpu in GPUS]
    rows = [["Model", *sizes, "Host memory"]]
    for path, model in results["models"].items():
        runs = [model["gpus"][gpu] for gpu in GPUS]
        cells = [f"{run['weights']}, {run['batch_size']}" if run else "no" for run in runs]
        host_gb = max(run["host_gb"] for run in runs if run)
        rows.append([f"{path.partition('/')[2]}, {model['pixels']} pixels", *cells, f"up to {host_gb:.0f} GB"])
    return markdown_table(rows)


def complete_preset(name: str, folder: Path) -> RunConfig:
    """A preset with the votes or example images that it needs, which are written to a folder."""
    config = load_preset(name)
    if config.data:
        path = write_votes(folder, NUM_VOTES)
        config = config.model_copy(update={"data": config.data.model_copy(update={"path": str(path)})})
    if any(reward.uses_run_references for reward in config.rewards):
        config = RunConfig.model_validate(config.model_dump() | {"references": write_example_images(folder)})
    return config


def presets_table(results: dict[str, Any]) -> str:
    """The memory and the time of each preset, as `raftdiff plan --preset NAME --gpu GPU` computes them."""
    gpus = [*GPUS, "H200"]
    rows = [["Preset", "GPU memory", "Host memory", *gpus]]
    for name in large_presets():
        with TemporaryDirectory() as folder:
            config = complete_preset(name, Path(folder))
            first = gpus.index(results["presets"][name]["smallest_gpu"])
            plans = [plan_run(config, gpu=gpu) for gpu in gpus[first:]]

        speed = plans[0].speed
        assert speed is not None
        memory = [f"{speed.peak_bytes / 1e9:.0f} GB", f"{speed.host_bytes / 1e9:.0f} GB"]
        times = ["too small"] * first + [format_times(plan) for plan in plans]
        rows.append([f"`{name}`", *memory, *times])
    return markdown_table(rows)


def format_times(plan: Plan) -> str:
    """Format the time of a run, or its range if it stops once it has converged."""
    return " to ".join(dict.fromkeys(format_time(each.total_seconds) for each in (plan.shortest, plan)))


def format_time(seconds: float) -> str:
    """Format a time to the minute below three hours, where `plan` rounds to five."""
    return f"{seconds / 60:.0f} min" if seconds < 3 * 3600 else format_estimate(seconds)


def markdown_table(rows: list[list[str]]) -> str:
    header, *body = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([header, "|---" * len(rows[0]) + "|", *body])


def main() -> None:
    PAGE.write_text(page(), encoding="utf-8")
    print(f"wrote {PAGE}")


if __name__ == "__main__":
    main()
