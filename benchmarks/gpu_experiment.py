"""Does the default step size suit a real model, and does the gain come from the reward?

    make gpu-check EXPERIMENT=1

This downloads the models of the preset sd15-aesthetic. It trains at three step sizes and with random selection, in
about an hour of an RTX 4090, and writes gpu-experiment.zip. The same command resumes it. A check that fails on this GPU
is reported with its figure, together with what the run learned all the same.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any
from zipfile import ZIP_DEFLATED, ZipFile

from accelerate.utils.memory import clear_device_cache

import raftdiff
from raftdiff.assembly.prompts import build_prompts
from raftdiff.assembly.resolve import resolve
from raftdiff.config.comparison import CompareConfig, merge_settings
from raftdiff.config.loading import load_preset, parse_config
from raftdiff.core.errors import RaftdiffError, TrainingError
from raftdiff.core.types import Interval
from raftdiff.reporting.comparison import RESULTS_FILE, build_comparison_table
from raftdiff.reporting.outcomes import Comparison
from raftdiff.reporting.result import Result
from raftdiff.runtime.processes.programs import configure_logging, run_program

from .common import HelpFormatter, compute_gain, console
from .measure import describe_machine

COMMON_SETTINGS = {"strict_checks": False, "tracker": "none"}
TINY_SETTINGS = {  # for `--tiny`, which tests the code and learns nothing
    "rounds": 1,
    "prompts": {"source": ["a red circle", "a blue square"], "per_round": 2},
    "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2, "rollout_steps": 2, "batch_size": 4},
    "training": {"steps": 1},
    "evaluation": {"prompts": ["a green square", "a red cross"], "seeds_per_prompt": 1},
}

PRESET = "sd15-aesthetic"
TINY_PRESET = "shapes-aesthetic"
NUM_IMAGES = 2560  # that each run of the experiment trains on; the four take about an hour of an RTX 4090
NUM_TINY_IMAGES = 4
# Of the default `training.target_drift`. The drift grows with the square of the step size.
DRIFT_FACTORS = {"default-steps": 1.0, "half-steps": 0.25, "double-steps": 4.0}
CONTROL = "random-selection"
SUMMARY_FILE = "summary.json"
ARCHIVE = Path("gpu-experiment.zip")


def main() -> None:
    configure_logging()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=HelpFormatter)
    parser.add_argument("--output", type=Path, default=Path("runs"), help="where the runs are kept")
    parser.add_argument("--tiny", action="store_true", help="try the code on the toy model")
    args = parser.parse_args()
    machine = describe_machine()
    run_experiment(configure_experiment(args.output, tiny=args.tiny), machine, ARCHIVE)


def summarize_result(result: Result) -> dict[str, Any]:
    """Summarize a run without any message, because those may contain paths."""
    return {
        "dtype": result.config.model.dtype,
        "precision": result.config.training.precision,
        "verdict": result.verdict.kind,
        "exported_round": result.exported.round,
        "gains": {name: _dump_interval(gain) for name, gain in result.aligned[0].gains.items()},
        "rounds": [_replace_non_finite(report.training) for report in result.reports[1:]],
        "checks": [{"name": check.name, "outcome": check.outcome, "value": check.value} for check in result.checks],
    }


def _dump_interval(interval: Interval) -> dict[str, float | None]:
    return _replace_non_finite(asdict(interval))


def _replace_non_finite(values: Mapping[str, float]) -> dict[str, float | None]:
    """Replace NaN and infinity, which JSON does not have."""
    return {name: value if math.isfinite(value) else None for name, value in values.items()}


def configure_experiment(output: Path, *, tiny: bool = False) -> CompareConfig:
    """Configure the preset at three step sizes, and at its own with random selection."""
    preset = TINY_PRESET if tiny else PRESET
    base = merge_settings(COMMON_SETTINGS, TINY_SETTINGS if tiny else {})
    given = parse_config(merge_settings(load_preset(preset).model_dump(mode="json"), base), where=preset)
    config = resolve(given)
    num_prompts = min(len(build_prompts(config)[0]), config.prompts.per_round or math.inf)
    images_per_round = num_prompts * config.sampling.samples_per_prompt
    rounds = math.ceil((NUM_TINY_IMAGES if tiny else NUM_IMAGES) / images_per_round)
    # Going back after harm would change the step size, and the control would stop for lack of a gain.
    length = {"rounds": rounds, "evaluation": {"every": math.ceil(rounds / 2), "early_stopping": False}}

    drift = config.training.target_drift
    assert drift is not None
    methods: dict[str, dict[str, object]] = {}
    for name, factor in DRIFT_FACTORS.items():
        methods[name] = {"training": {"target_drift": factor * drift}}
    methods[CONTROL] = {"algorithm": {"options": given.algorithm.options | {"selection": "random"}}}
    return CompareConfig(
        name=f"gpu-experiment-{preset}",
        output=str(output),
        preset=preset,
        base=merge_settings(base, length),
        methods=methods,
        seeds=(0,),
        budget=None,
    )


def run_experiment(config: CompareConfig, machine: Mapping[str, Any], archive: Path) -> None:
    """Run or resume each method, and rewrite the archive after each, so that a failure loses no other result.

    Raises:
        TrainingError: after all methods, if any of them has failed.
    """
    finished: dict[str, dict[str, object]] = {}
    failures: dict[str, str] = {}
    comparison = None
    for method, settings in config.methods.items():
        so_far = config.model_copy(update={"methods": finished | {method: settings}})
        try:
            comparison = raftdiff.compare_methods(so_far, make_display=raftdiff.create_display)
            finished[method] = settings
        except RaftdiffError as error:
            console.print(f"{method} failed: {error}")
            failures[method] = type(error).__name__  # its message may contain paths and user names
        clear_device_cache(garbage_collection=True)  # the next run loads its own models
        summary = {"finished": len(finished) == len(config.methods), "machine": machine, "failures": failures}
        _write_archive(archive, summary, comparison)

    if comparison is not None:
        console.print(build_comparison_table(comparison.methods))
    console.print(f"\nwrote {archive}. Please attach it to an issue.")
    if failures:
        raise TrainingError(f"{', '.join(failures)} failed; the same command tries again, and keeps the finished runs")


def _write_archive(archive: Path, summary: Mapping[str, Any], comparison: Comparison | None) -> None:
    """Write the summary of each run beside the report and the figures of `raftdiff compare`."""
    runs = {} if comparison is None else _summarize_runs(comparison)
    with ZipFile(archive, "w", ZIP_DEFLATED) as files:
        files.writestr(SUMMARY_FILE, json.dumps({**summary, "runs": runs}, indent=1) + "\n")
        if comparison is not None:
            for path in (comparison.report_path, comparison.config.folder / RESULTS_FILE):
                files.write(path, path.name)


def _summarize_runs(comparison: Comparison) -> dict[str, dict[str, Any]]:
    control = [outcome for outcome in comparison.outcomes if outcome.method == CONTROL]
    runs = {}
    for outcome in comparison.outcomes:
        summary = summarize_result(raftdiff.rewrite_report(outcome.config.folder))
        summary["target_drift"] = outcome.config.training.target_drift
        if control and outcome.method != CONTROL:
            summary["last_reward_over_control"] = _dump_interval(compute_gain([outcome], "reward", over=control))
        runs[outcome.method] = summary
    return runs


if __name__ == "__main__":
    sys.exit(run_program(main))
