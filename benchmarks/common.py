"""What the benchmarks share: runs that are saved and resumed, and paired comparisons of them."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import yaml

from raftdiff.assembly.build import build
from raftdiff.assembly.devices import build_accelerator, resolve_device, resolve_dtypes
from raftdiff.assembly.prompts import resolve_with_prompts
from raftdiff.assembly.resolve import resolve
from raftdiff.config.comparison import merge_settings
from raftdiff.config.loading import diff_configs, load_saved_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.reward import Reward
from raftdiff.core.types import Interval
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.comparison import MethodResult
from raftdiff.reporting.outcomes import RunOutcome
from raftdiff.reporting.result import Result
from raftdiff.runtime.processes.programs import configure_logging
from raftdiff.runtime.processes.terminal import Console, Table

from .cpu_time import TimingDisplay

console = Console(width=None if sys.stdout.isatty() else 180)  # tables in a log are not broken

TOY_CLIP: dict[str, Any] = {"name": "clip", "options": {"model": "shapes"}}
TOY_REWARDS: list[dict[str, Any]] = [
    {"name": "aesthetic", "weight": 1.0, "options": {"model": "shapes", "head": "shapes"}},
    TOY_CLIP | {"weight": 3.0},
]


def parse_args(description: str, **options: Any) -> argparse.Namespace:
    """Parse the command line of a benchmark: `--output`, and `options` with their defaults."""
    return build_parser(description, **options).parse_args()


def build_parser(description: str, **options: Any) -> argparse.ArgumentParser:
    """The parser of `parse_args`, for a benchmark that takes more."""
    configure_logging()
    parser = argparse.ArgumentParser(description=description, formatter_class=HelpFormatter)
    parser.add_argument("--output", default="runs/benchmarks", help="where the runs are kept; finished ones are reused")
    for name, default in options.items():
        multiple = {"nargs": "+", "type": type(default[0])} if isinstance(default, list) else {"type": type(default)}
        parser.add_argument(f"--{name.replace('_', '-')}", default=default, **multiple, help=" ")
    return parser


class HelpFormatter(argparse.ArgumentDefaultsHelpFormatter, argparse.RawDescriptionHelpFormatter):
    """Keeps the lines of the description, and names defaults."""


def apply_assignments(settings: dict[str, Any], assignments: Sequence[str]) -> dict[str, Any]:
    """Return settings with changes of the form `training.epochs=2`."""
    for assignment in assignments:
        key, _, text = assignment.partition("=")
        change = yaml.safe_load(text)
        for section in reversed(key.split(".")):
            change = {section: change}
        settings = merge_settings(settings, change)
    return settings


def run_or_resume(config: RunConfig, rewards: Mapping[str, Reward] | None = None) -> Result:
    """Train a run, or resume it from its folder. `rewards` are objects for names that are not registered."""
    config, _, _ = resolve_with_prompts(config)
    config = resolve_dtypes(
        config, resolve_device(config, build_accelerator(config)), reward_objects=rewards or {}, allow_code=True
    )
    begun = (config.folder / "config.yaml").exists()
    saved_config = resolve(load_saved_config(config.paths.config)) if begun else config
    extended = {"budget": config.budget, "rounds": max(config.rounds, saved_config.rounds)}  # as a run may resume
    if diff_configs(saved_config.model_copy(update=extended), config):
        raise SystemExit(f"{config.folder} holds a run with other settings; remove it, or choose another --output")
    with TimingDisplay(console, config) as display:
        display.log(f"{config.name}:")
        return run_rounds(build(config, rewards=rewards, display=display, allow_code=True), resume=begun)


def compute_gain(outcomes: Sequence[RunOutcome], metric: str, over: Sequence[RunOutcome] | None = None) -> Interval:
    """Compute the gain of a method, pairing samples by prompt and seed.

    Args:
        outcomes: the runs of the method, one for each training seed.
        metric: the name of the metric.
        over: the runs of another method with the same seeds. Defaults to the base model.

    Returns:
        The mean gain with its 95% interval over training seeds, then prompts (`seeds_interval`).
    """
    baselines = [run.last for run in over] if over else [run.base for run in outcomes]
    before = [evaluation.per_sample for evaluation in baselines]
    after = [{metric: run.last.per_sample[metric]} for run in outcomes]
    return MethodResult.from_values("", before, after, prompts=outcomes[0].num_prompts).gains[metric]


def format_interval(interval: Interval, digits: int = 3) -> str:
    return f"{interval.mean:+.{digits}f} ({interval.low:+.{digits}f} to {interval.high:+.{digits}f})"


def print_table(title: str, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table; rows may lack their last cells. In a file it is in Markdown, so that it can be copied into the
    documentation."""
    rows = [[*row, *[""] * (len(columns) - len(row))] for row in rows]
    if console.is_terminal:
        rich_table = Table(*columns, title=title)
        for row in rows:
            rich_table.add_row(*row)
        console.print(rich_table)
        return
    widths = [max(map(len, column)) for column in zip(columns, *rows, strict=True)]
    console.print(f"{title}\n")
    for row in (columns, ["-" * width for width in widths], *rows):
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        console.print(f"| {' | '.join(cells)} |", soft_wrap=True)


def print_verdict(claim: str, holds: bool, detail: str) -> None:
    """Print whether a benchmark has met its target."""
    message = f"{claim} {'holds' if holds else 'does not hold'}: {detail}"
    console.print(message, soft_wrap=True)
