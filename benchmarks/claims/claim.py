"""A claim of a paper, and the runs that check it on the toy models.

Claims are declared in the file of their paper. This one would be checked by `python -m benchmarks.claims r7`:

    R7 = Claim(
        source=f"{RAFT}, section 4",
        statement="twice the batch size gives no less reward",
        measure=Comparison(
            on=IMAGES,
            title="Batch sizes",
            arms={f"{size}": Arm(f"r7-batch{size}", {"training.batch_size": size}) for size in (32, 64)},
            judge=larger_batches_are_as_good,
        ),
    )

`judge` takes the finished runs by the names of their arms, and returns whether the claim holds with the numbers that
show it. A claim that is not about runs side by side has a function in place of the `Comparison`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common import compare_runs, configure_preset, format_interval, print_table, run_or_resume
from raftdiff.config.loading import load_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Evaluation, Interval
from raftdiff.functional.intervals import paired_interval
from raftdiff.reporting.outcomes import read_outcome
from raftdiff.reporting.result import Result

Judgment = tuple[bool, str]
"""Whether a claim holds, and the numbers that decide it."""


@dataclass(frozen=True, kw_only=True)
class Claim:
    """A claim. Its name is that of its variable."""

    source: str
    """The paper, with its section, table or figure."""
    statement: str
    measure: Callable[[str], Judgment]
    """Prints the measurements, and judges. Takes the folder of the runs; finished runs are reused from there."""
    group: str = ""
    """Claims in the same group use the same runs or data, so they are never checked at the same time."""


@dataclass(frozen=True)
class Arm:
    """One of the runs that a claim compares."""

    name: str
    """The run folder, after the prefix of the task."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """Dotted settings that differ from those of the task."""
    data: Callable[[str], Path] | None = None
    """Makes the data that the run trains on, in the folder of the runs, and returns its path."""


@dataclass(frozen=True, kw_only=True)
class Task:
    """Settings that the runs of many claims have in common."""

    preset: str
    settings: Mapping[str, Any]
    metrics: Sequence[str]
    """Columns of tables of gains."""
    prefix: str = ""

    def config(self, output: str, arm: Arm) -> RunConfig:
        data = {"data": {"path": str(arm.data(output)), "eval_fraction": 0}} if arm.data else {}
        return configure_preset(self.preset, output, self.prefix + arm.name, {**self.settings, **arm.settings, **data})

    def run(self, output: str, arm: Arm) -> Result:
        return run_or_resume(self.config(output, arm))


IMAGES = Task(
    preset="claims",
    settings={"seed": 1, "evaluation.every": 1},
    metrics=("reward", "shapes-oracle", "shapes-rating", "diversity"),
)


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """Measures a claim by runs side by side: prints how much each gained over the base, and judges."""

    on: Task
    title: str
    arms: Mapping[str, Arm]
    judge: Callable[[Mapping[str, Result]], Judgment]

    def __call__(self, output: str) -> Judgment:
        runs = {name: self.on.run(output, arm) for name, arm in self.arms.items()}
        print_gains(self.title, runs, self.on.metrics)
        return self.judge(runs)


def print_gains(title: str, runs: Mapping[str, Result], metrics: Sequence[str]) -> None:
    rows = [
        [name, *(format_interval(get_final_evaluation(result).gains[metric]) for metric in metrics)]
        for name, result in runs.items()
    ]
    print_table(f"\n{title}: gain over the base on held-out prompts, mean (95% interval)", ["", *metrics], rows)


def get_final_evaluation(result: Result) -> Evaluation:
    """The last evaluation of a run, at the first guidance scale."""
    return next(report.evaluations[0] for report in reversed(result.reports) if report.evaluations)


def seeds_per_prompt(result: Result) -> int:
    return load_config(result.folder / "config.yaml").evaluation.seeds_per_prompt


def paired_difference(left: Result, right: Result, metric: str) -> Interval:
    """Left minus right at the end of both runs, paired by prompt and seed."""
    return compare_runs([get_final_evaluation(left)], [get_final_evaluation(right)], metric, seeds_per_prompt(left))


def drift(result: Result) -> np.ndarray:
    """Distance of each held-out sample from that of the base with the same prompt and seed, [N]: for images the root
    mean square of pixels (0 to 1), for texts the fraction of bigrams that differ."""
    return np.array(read_outcome("", load_config(result.folder / "config.yaml")).distance)


def drift_difference(left: Result, right: Result) -> Interval:
    """Left minus right, paired by prompt and seed."""
    per_prompt = seeds_per_prompt(left)
    moved_N = drift(left) - drift(right)
    return paired_interval(moved_N, [str(i // per_prompt) for i in range(len(moved_N))])


def format_drift(runs: Mapping[str, Result]) -> str:
    return "drift: " + ", ".join(f"{name} {drift(result).mean():.4f}" for name, result in runs.items())


def format_percent(interval: Interval, *, sign: bool = False) -> str:
    spec = "+.1f" if sign else ".1f"
    return f"{100 * interval.mean:{spec}} ({100 * interval.low:{spec}} to {100 * interval.high:{spec}})"
