"""Shared helpers for the experiments on public models: argument parsing, result tables and preference models."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import raftdiff
from raftdiff.principles import Principle
from raftdiff.reporting.comparison import MethodResult, build_comparison_table, format_interval_note
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.programs import configure_logging, run_program
from raftdiff.runtime.processes.terminal import Console

console = Console()


def run_experiment(main: Callable[[str, Sequence[int]], None], description: str) -> NoReturn:
    """Call `main` with the command-line arguments, and exit.

    Args:
        main: takes the output folder and the training seeds.
        description: the text of `--help`.
    """
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", default="runs", help="parent folder of the experiment (default: runs)")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0], help="training seeds, such as 0 1 2 (default: 0)")
    args = parser.parse_args()
    with block_hub_kernels():
        configure_logging()
        sys.exit(run_program(lambda: main(args.output, args.seeds)))


def print_results(methods: Sequence[MethodResult], report_path: Path) -> None:
    """Print the gains and costs of each method, and the path of the report."""
    console.print()
    console.print(build_comparison_table(methods))
    console.print(format_interval_note(methods))
    console.print(f"report  {report_path}")


def learn_preferences(
    config: raftdiff.RunConfig,
    principles: Sequence[Principle],
    judge: str,
    judge_options: Mapping[str, str],
    **training: Any,
) -> Path:
    """Sample from the base model, label the samples, and train preference models. Finished steps are skipped.

    Args:
        config: a run of one round, of which only the samples are used.
        principles: the principles to compare the samples by.
        judge: the name of the judge.
        judge_options: the judge's options.
        **training: settings of `raftdiff.train_preference_models`.

    Returns:
        The folder that contains a preference model for each principle.
    """
    if not (config.folder / "lora").exists():
        is_started = (config.folder / "config.yaml").exists()
        with raftdiff.create_display(config) as display:
            raftdiff.run_rounds(raftdiff.build(config, display=display), resume=is_started)

    models_dir = config.folder / "preference"
    if all((models_dir / principle.name).exists() for principle in principles):
        return models_dir
    with console.status("loading the judge") as status:
        summary = raftdiff.label_run(
            config, judge, principles, judge_options=judge_options, pairs_per_prompt=6, on_progress=status.update
        )
    for counts in summary.counts:
        console.print(f"{counts.principle}: {counts.decided} of {counts.pairs} pairs have a preference")
    for report in raftdiff.train_preference_models(config, **training):
        console.print(f"{report.principle.name}: {report.accuracy.mean:.1%} accuracy on held-out prompts")
    return models_dir
