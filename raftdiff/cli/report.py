"""`raftdiff report`. Unlike the commands in `runs.py`, it does not import diffusers."""

from __future__ import annotations

from argparse import Namespace

from raftdiff.runtime.processes.terminal import Console
from raftdiff.workflows.report import rewrite_report


def run(args: Namespace, console: Console) -> None:
    """Write the report of a run again, and print its path."""
    result = rewrite_report(args.folder)
    for note in result.notes:
        console.print(note, soft_wrap=True)
    console.print(f"report  {result.report_path}")
