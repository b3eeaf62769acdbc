"""How long does this version take for the gain of version 0.2.0?

Both versions train on the same model, prompts and rewards, and end with the same evaluation. Each run is a new process
with one thread and an empty cache. The old version comes from this repository's history. "Rounds" is the CPU time
without the start-up and without the first and the last evaluation.

    python -m benchmarks.time_to_gain
    python -m benchmarks.time_to_gain --cases demo --seeds 0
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

from .common import parse_args, print_table

OLD_COMMIT = "c863694"
OLD_VERSION = "0.2.0"
REPOSITORY = Path(__file__).parents[1]
METRICS = {"demo": ["reward", "shapes-rating", "shapes-oracle"], "photos": ["siglip", "vit-car-or-truck", "sharpness"]}
METHODS: dict[str, dict[str, dict[str, Any]]] = {
    "demo": {
        "raft": {"prompts": {"per_round": 24}, "sampling": {"samples_per_prompt": 4}},
        "reward-gradient": {"prompts": {"per_round": 32}, "sampling": {"samples_per_prompt": 2}},
    },
    "photos": {
        "raft": {
            "rounds": 2,
            "algorithm": {"options": {"keep": 2}},
            "sampling": {"samples_per_prompt": 24, "draft": {"steps": 6, "keep": 4}},
        },
        "reward-gradient": {"rounds": 2, "sampling": {"samples_per_prompt": 16}},
    },
}
"""The size of the rounds of each algorithm. Everything else is the default recipe."""


def install_old_version(output: Path) -> Path:
    """Install `OLD_COMMIT` without its dependencies, and return the folder to put on PYTHONPATH."""
    target = output / OLD_COMMIT
    if not target.exists():
        requirement = f"git+{REPOSITORY.as_uri()}@{OLD_COMMIT}"
        pip = [sys.executable, "-m", "pip", "install", "--quiet"]
        subprocess.run([*pip, "--no-deps", "--target", target, requirement], check=True)
    return target


def merge(base: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """Return `base` with `changes`, section by section."""
    merged = dict(base)
    for key, value in changes.items():
        merged[key] = merge(base.get(key, {}), value) if isinstance(value, dict) else value
    return merged


def read_old_settings(case: str, old_version: Path) -> dict[str, Any]:
    """Return the settings with which the old version ran a case."""
    presets = old_version / "raftdiff" / "presets"
    if case == "demo":
        return dict(yaml.safe_load((presets / "demo.yaml").read_text(encoding="utf-8")))
    photos = yaml.safe_load((presets / "demos" / "photos.yaml").read_text(encoding="utf-8"))
    return merge(photos["base"], photos["methods"]["raft"])


def make_new_settings(old_settings: dict[str, Any], case: str, algorithm: str) -> dict[str, Any]:
    """Keep the task and the evaluation of the old settings, and replace their recipe."""
    task = {key: old_settings[key] for key in ("model", "prompts", "rewards", "evaluation")}
    task["sampling"] = {key: value for key, value in old_settings["sampling"].items() if key != "pruning"}
    settings = merge(task, {"algorithm": {"name": algorithm}, "rounds": 4})
    settings = merge(settings, METHODS[case][algorithm])
    return merge(settings, {"evaluation": {"every": settings["rounds"]}})


def time_run(settings: dict[str, Any], folder: Path, python_path: Path | None) -> dict[str, float]:
    """Train in a new process, unless `folder` has the result, and return the CPU seconds, the passes and the gains."""
    result_path = folder / "result.json"
    if result_path.exists():
        return dict(json.loads(result_path.read_text(encoding="utf-8")))
    shutil.rmtree(folder, ignore_errors=True)  # a resumed run could not be timed
    folder.mkdir(parents=True)
    (folder / "run.yaml").write_text(yaml.safe_dump(settings | {"name": "run", "tracker": "none"}), encoding="utf-8")
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    if python_path:
        environment["PYTHONPATH"] = str(python_path)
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
    """Return the cells of a table row for the seeds of one method."""
    cells = []
    for key in ("rounds", "command"):
        seconds = mean(result[key] for result in results)
        cells.append(f"{seconds:.0f} s ({seconds / mean(result[key] for result in old_results):.2f})")
    cells.append(f"{mean(result['passes'] for result in results):,.0f}")
    return cells + [", ".join(f"{result[name]:+.3g}" for result in results) for name in metrics]


def main() -> None:
    args = parse_args(__doc__ or "", cases=list(METHODS), seeds=[0, 1, 2])
    output = Path(args.output).absolute() / "time-to-gain"
    old_version = install_old_version(output)
    for case in args.cases:
        old_settings = read_old_settings(case, old_version)
        methods = {OLD_VERSION: old_settings}
        methods |= {algorithm: make_new_settings(old_settings, case, algorithm) for algorithm in METHODS[case]}
        results: dict[str, list[dict[str, float]]] = {name: [] for name in methods}
        for seed in args.seeds:  # the methods take turns, in case the machine's speed changes
            for name, settings in methods.items():
                python_path = old_version if name == OLD_VERSION else None
                results[name].append(time_run(settings | {"seed": seed}, output / f"{case}-{name}-{seed}", python_path))
        rows = [[name, *summarize(results[name], results[OLD_VERSION], METRICS[case])] for name in methods]
        columns = ["method", "rounds", "whole command", "passes in the rounds", *METRICS[case]]
        print_table(f"\n{case}: mean CPU time, and the gains of the last round by seed", columns, rows)


if __name__ == "__main__":
    main()
