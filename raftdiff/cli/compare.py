"""`raftdiff compare`: train several methods with the same budget, and compare them."""

from __future__ import annotations

from argparse import Namespace
from functools import partial

from raftdiff.reporting.comparison import build_comparison_table, format_interval_note
from raftdiff.reporting.display import TerminalDisplay
from raftdiff.reporting.outcomes import Comparison
from raftdiff.runtime.processes.terminal import Console
from raftdiff.workflows.compare import compare_methods


def run(args: Namespace, console: Console) -> None:
    """Run or resume the comparison in a YAML file."""
    comparison = compare_methods(args.file, allow_code=args.allow_code, make_display=partial(TerminalDisplay, console))
    print_comparison(comparison, console)


def print_comparison(comparison: Comparison, console: Console) -> None:
    """Print the gains and costs of each method, and the path of the report."""
    console.print()
    console.print(build_comparison_table(comparison.methods))
    console.print(format_interval_note(comparison.methods))
    console.print(f"report  {comparison.report_path}")
