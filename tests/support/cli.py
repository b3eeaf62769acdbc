"""Call commands as a user does, and capture what they print."""

from __future__ import annotations

import io
import logging
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from types import SimpleNamespace

from raftdiff.cli.main import main
from raftdiff.runtime.processes.terminal import Console


@contextmanager
def quiet_logging() -> Iterator[None]:
    """Restore the handlers of the root logger, which the command line replaces."""
    root = logging.getLogger()
    before = root.handlers[:]
    try:
        yield
    finally:
        root.handlers[:] = before


def run_cli(*arguments: object) -> SimpleNamespace:
    """Run one command; return its exit code, standard output and standard error."""
    out, err = io.StringIO(), io.StringIO()
    with redirect_stdout(out), redirect_stderr(err), quiet_logging():
        try:
            code = main([str(argument) for argument in arguments], Console(file=out, width=200))
        except SystemExit as stopped:  # raised by argparse after the help
            code = stopped.code or 0
    return SimpleNamespace(code=code, out=out.getvalue(), err=err.getvalue())


def run_cli_failing(*arguments: object, code: int = 2) -> str:
    """Run a command that fails, and return the line that it prints."""
    result = run_cli(*arguments)
    assert result.code == code, (result.out, result.err)
    (line,) = result.err.strip().split("\n")
    assert line.startswith("raftdiff: ")
    return line
