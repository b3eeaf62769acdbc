"""`raftdiff feedback`: label pairs of a run's samples with a judge."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from dataclasses import asdict

from raftdiff.config.overrides import read_run_config
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Json
from raftdiff.runtime.processes.programs import configure_log_messages
from raftdiff.runtime.processes.terminal import Console, Table
from raftdiff.workflows.feedback import LabelCounts, label_run

from .libraries import prepare_model_libraries

JUDGES_WITHOUT_MODELS = ("endpoint", "oracle")


def feedback(args: Namespace, console: Console) -> None:
    """Label pairs of a run's samples, and print the counts for each principle."""
    configure_log_messages()
    if args.judge not in JUDGES_WITHOUT_MODELS:
        prepare_model_libraries()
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
