"""`raftdiff feedback` and `raftdiff preference`: label samples with a judge, and train preference models on them."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from dataclasses import asdict

from raftdiff.config.overrides import read_run_config
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Interval, Json
from raftdiff.reward_models.preferences.config import PreferenceTrainingConfig
from raftdiff.runtime.processes.terminal import Console, Table
from raftdiff.workflows.feedback import LabelCounts, label_run
from raftdiff.workflows.preference_models import (
    WEIGHTS_FILE,
    fit_principle_weights,
    train_preference_models,
)


def feedback(args: Namespace, console: Console) -> None:
    """Label pairs of a run's samples, and print the counts for each principle."""
    config = read_run_config(args.folder)
    status = console.status("")

    def show_progress(line: str) -> None:
        status.update(line)
        status.start()  # not before the judge is loaded: the spinner hides the progress bars of downloads

    try:
        summary = label_run(
            config,
            args.judge,
            args.principles,
            judge_options=_parse_judge_options(args.option),
            name=args.name,
            pairs_per_prompt=args.pairs_per_prompt,
            rounds=args.rounds,
            seed=args.seed,
            on_progress=show_progress,
        )
    finally:
        status.stop()
    console.print(build_label_counts_table(summary.counts))
    if summary.usage:
        console.print(", ".join(f"{name} {value:g}" for name, value in asdict(summary.usage).items()))
    console.print(f"labels  {summary.folder}")


def _parse_judge_options(entries: Sequence[str]) -> dict[str, Json]:
    options = {}
    for entry in entries:
        name, equals, value = entry.partition("=")
        if not name or not equals:
            raise ConfigError(f"--option {entry!r}: write NAME=VALUE for an option of the judge")
        options[name] = parse_yaml(value, where=f"--option {name}")
    return options


def build_label_counts_table(label_counts: Sequence[LabelCounts]) -> Table:
    """Tabulate the number of labels and the judge's consistency for each principle."""
    table = Table("principle", "pairs", "decided", "ties", "no answer", "consistent (chance: 50%)")
    for counts in label_counts:
        numbers = [str(number) for number in (counts.pairs, counts.decided, counts.ties, counts.missing)]
        consistency = "" if counts.consistency is None else f"{counts.consistency:.0%}"
        table.add_row(counts.principle, *numbers, consistency)
    return table


def preference(args: Namespace, console: Console) -> None:
    """Run `raftdiff preference train` or `raftdiff preference weights`."""
    if args.action == "train":
        _train_models(args, console)
    else:
        _fit_weights(args, console)


def _train_models(args: Namespace, console: Console) -> None:
    config = read_run_config(args.folder)
    settings = {name: getattr(args, name) for name in PreferenceTrainingConfig.model_fields}
    with console.status("training the preference models"):
        reports = train_preference_models(config, name=args.name, principles=args.principles, **settings)
    table = Table("principle", "trained on", "held-out accuracy", "measured on")
    for report in reports:
        table.add_row(report.principle.name, f"{report.pairs} pairs", *_format_accuracy(report.accuracy))
    console.print(table)
    console.print(f"models  {RunPaths(args.folder).preference_models}")


def _fit_weights(args: Namespace, console: Console) -> None:
    result = fit_principle_weights(args.folder, name=args.name, overall=args.overall)
    table = Table("model", "weight", "accuracy", "measured on")
    for weight in result.weights:
        interval = f"{weight.weight:+.2f} ({weight.low:+.2f} to {weight.high:+.2f})"
        table.add_row(weight.name, interval, *_format_accuracy(result.alone[weight.name]))
    table.add_row("all, by weight", "", *_format_accuracy(result.combined))
    if result.overall in result.alone:
        table.add_row(f"{result.overall}, alone", "", *_format_accuracy(result.alone[result.overall]))
    console.print(table)
    console.print(f"weights {RunPaths(args.folder).preference_models / WEIGHTS_FILE}")


def _format_accuracy(accuracy: Interval) -> tuple[str, str]:
    """Format two cells: the accuracy in percent with its interval, and the number of pairs."""
    percentages = f"{accuracy.mean:.1%} ({100 * accuracy.low:.1f} to {100 * accuracy.high:.1f})"
    return percentages, f"{accuracy.count} pairs"
