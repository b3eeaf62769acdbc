"""How long do the demos take, and what do they gain, side by side with those of an older version?

Each version runs its own presets. Those of `demo` differ in their prompts and their rewards, so their
gains start from other scores. Each run is a new process with one thread. The old version comes from this repository's
history. "Rounds" is the CPU time without the start-up and without the first and the last evaluation.

    python -m benchmarks.time_to_gain
    python -m benchmarks.time_to_gain --cases demo --seeds 0 --version 0.4.0
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from statistics import mean
from typing import Any

import yaml

from raftdiff.config.comparison import merge_settings

from .common import parse_args, print_table

OLD_COMMITS = {"0.4.0": "e7f89d7c", "0.5.0": "ca8fc9ae", "0.6.0": "ba3786eb", "0.7.0": "88494806", "0.8.0": "79517937"}
REPOSITORY = Path(__file__).parents[1]
METRICS = {"demo": ["reward", "shapes-rating", "shapes-oracle"], "photos": ["siglip", "siglip-car"]}


def install_old_version(version: str, output: Path) -> Path:
    """Install one of `OLD_COMMITS` without its dependencies, and return the folder to put on PYTHONPATH."""
    target = output / OLD_COMMITS[version]
    if not target.exists():
        requirement = f"git+{REPOSITORY.as_uri()}@{OLD_COMMITS[version]}"
        pip = [sys.executable, "-m", "pip", "install", "--quiet"]
        subprocess.run([*pip, "--no-deps", "--target", target, requirement], check=True)
    return target


def read_settings(case: str, root: Path) -> dict[str, Any]:
    """Return the settings with which the version in the folder `root` runs a demo."""
    presets = root / "raftdiff" / "presets"
    if case == "demo":
        return dict(yaml.safe_load((presets / "demo.yaml").read_text(encoding="utf-8")))
    photos = yaml.safe_load((presets / "demos" / "photos.yaml").read_text(encoding="utf-8"))
    return merge_settings(photos["base"], photos["methods"]["raft"])


def time_run(settings: dict[str, Any], folder: Path, root: Path) -> dict[str, float]:
    """Train in a new process, unless `folder` has the result, and return the CPU seconds, the passes and the gains."""
    result_path = folder / "result.json"
    if result_path.exists():
        return dict(json.loads(result_path.read_text(encoding="utf-8")))
    shutil.rmtree(folder, ignore_errors=True)  # a resumed run could not be timed
    folder.mkdir(parents=True)
    (folder / "run.yaml").write_text(yaml.safe_dump(settings | {"name": "run", "tracker": "none"}), encoding="utf-8")
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(root)}
    start = time.perf_counter()
    cpu_start = _get_children_cpu_seconds()
    subprocess.run([sys.executable, "-m", "raftdiff", "train", "run.yaml"], cwd=folder, env=environment, check=True)
    cpu_seconds = _get_children_cpu_seconds() - cpu_start
    cpu_fraction = cpu_seconds / (time.perf_counter() - start)  # a run records the wall-clock time of its stages

    lines = (folder / "runs" / "run" / "metrics.jsonl").read_text(encoding="utf-8").splitlines()
    base, *rounds, last = (json.loads(line) for line in lines)
    costs = [cost for report in rounds for cost in report["costs"]]
    costs += [cost for cost in last["costs"] if cost["stage"] != "evaluate"]
    result = {
        "command": cpu_seconds,
        "rounds": cpu_fraction * sum(cost["seconds"] for cost in costs),
        "passes": sum(cost["passes"] for cost in costs),
    }
    before = base["evaluations"][0]["metrics"]
    for name, interval in last["evaluations"][0]["metrics"].items():
        result[name] = interval["mean"] - before[name]["mean"]
    result_path.write_text(json.dumps(result), encoding="utf-8")
    return result


def _get_children_cpu_seconds() -> float:
    times = os.times()
    return times.children_user + times.children_system


def summarize(results: list[dict[str, float]], old_results: list[dict[str, float]], metrics: list[str]) -> list[str]:
    """Return the cells of a table row for the seeds of one version."""
    cells = []
    for key in ("rounds", "command"):
        seconds = mean(result[key] for result in results)
        cells.append(f"{seconds:.0f} s ({seconds / mean(result[key] for result in old_results):.2f})")
    cells.append(f"{mean(result['passes'] for result in results):,.0f}")
    return cells + [", ".join(f"{result[name]:+.3g}" for result in results) for name in metrics]


def main() -> None:
    args = parse_args(__doc__ or "", cases=list(METRICS), seeds=[0, 1, 2], version="0.5.0")
    output = Path(args.output).absolute() / "time-to-gain"
    roots = {args.version: install_old_version(args.version, output), "current": REPOSITORY}
    for case in args.cases:
        results: dict[str, list[dict[str, float]]] = {version: [] for version in roots}
        for seed in args.seeds:  # the versions take turns, in case the machine's speed changes
            for version, root in roots.items():
                settings = read_settings(case, root) | {"seed": seed}
                results[version].append(time_run(settings, output / f"{case}-{version}-{seed}", root))
        rows = [[version, *summarize(results[version], results[args.version], METRICS[case])] for version in roots]
        columns = ["version", "rounds", "whole command", "passes in the rounds", *METRICS[case]]
        print_table(f"\n{case}: mean CPU time, and the gains of the last round by seed", columns, rows)


if __name__ == "__main__":
    main()
