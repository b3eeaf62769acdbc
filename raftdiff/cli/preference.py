"""`raftdiff preference`: train preference models on the labels of a judge, and fit their weights."""

from __future__ import annotations

from argparse import Namespace

from raftdiff.config.overrides import read_run_config
from raftdiff.core.layout import RunPaths
from raftdiff.core.types import Interval
from raftdiff.reward_models.preferences.config import PreferenceTrainingConfig
from raftdiff.runtime.processes.programs import configure_log_messages
from raftdiff.runtime.processes.terminal import Console, Table
from raftdiff.workflows.preference_models import WEIGHTS_FILE, fit_principle_weights, train_preference_models

from .libraries import prepare_model_libraries


def run(args: Namespace, console: Console) -> None:
    """Run `raftdiff preference train` or `raftdiff preference weights`."""
    if args.action == "train":
        prepare_model_libraries()
        _train_models(args, console)
    else:
        configure_log_messages()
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
