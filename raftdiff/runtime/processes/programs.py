"""Logging, argument errors and exit codes for programs that own their process: the command line and scripts.

These change global state, so library code does not call them.
"""

from __future__ import annotations

import argparse
import io
import logging
import os
import sys
import time
import warnings
from collections.abc import Callable
from typing import Any, NoReturn

from raftdiff.core.errors import DISK_FULL_ERRNOS, ConfigError, RaftdiffError, StorageError, truncate
from raftdiff.runtime.network.downloads import warn_once_on_hub_outage

from .import_warnings import silence_import_warnings
from .interrupts import Interrupted, watch_stop_file
from .terminal import Console, LogHandler

LAUNCHER_TIMEOUT_S = 5.0  # a launcher ends the other processes within this time after one has failed
SIGINT_EXIT_CODE = 130


def get_rank() -> int:
    """Return the rank that torchrun or accelerate gave this process, or 0. This does not import torch."""
    return int(os.environ.get("RANK", "0"))


def configure_log_messages() -> None:
    """Send log messages to standard error, and silence diffusers and transformers if they are imported later."""
    silence_import_warnings()
    logging.basicConfig(level="WARNING", format="%(message)s", handlers=[LogHandler()])
    logging.getLogger("raftdiff").setLevel("INFO")
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")
    warnings.filterwarnings("ignore", category=FutureWarning)
    warnings.filterwarnings("ignore", "The `local_dir_use_symlinks` argument")  # diffusers passes it to the Hub client
    os.environ.setdefault("DIFFUSERS_VERBOSITY", "error")
    os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")
    from huggingface_hub.utils import logging as hub_logging

    hub_logging.set_verbosity_error()  # it logs each retry, and the error is raised in the end
    warn_once_on_hub_outage()


def configure_logging() -> None:
    """Call `configure_log_messages`, and hide all progress bars except those of downloads. This imports diffusers."""
    configure_log_messages()
    import diffusers.utils.logging
    import transformers.utils.logging
    from huggingface_hub.utils import enable_progress_bars

    for library in (diffusers.utils.logging, transformers.utils.logging):
        library.disable_progress_bar()
        library.set_verbosity_error()
    # transformers also disabled the bars of downloads. Enabling them warns if HF_HUB_DISABLE_PROGRESS_BARS is set.
    with warnings.catch_warnings(action="ignore"):
        enable_progress_bars()


def run_program(function: Callable[[], None]) -> int:
    """Call the main function of a program, and print expected errors in one line instead of a traceback.

    Returns:
        The exit code: 0 for success, 2 for a usage error, 1 for other errors, and 128 plus the number of the signal
        after SIGTERM or Ctrl-C.
    """
    _write_utf8_to_files()
    watch_stop_file()
    try:
        function()
    except RaftdiffError as error:
        _print_error(error)
        return error.exit_code
    except OSError as error:
        is_file_error = error.filename is not None or error.errno in DISK_FULL_ERRNOS  # a failed write has no filename
        if not is_file_error:
            raise
        path = truncate(str(error.filename or "the output or a temporary file"))
        _print_error(StorageError(f"cannot use {path}: {error.strerror}; check the path, its permissions and its disk"))
        return StorageError.exit_code
    except Interrupted as interrupted:
        if get_rank() == 0:
            Console(stderr=True).print(f"raftdiff: {interrupted}", soft_wrap=True)
        return interrupted.exit_code
    except KeyboardInterrupt:
        return SIGINT_EXIT_CODE
    return 0


def _write_utf8_to_files() -> None:
    """Use UTF-8 for redirected output. Windows would use a code page that lacks the characters of tables."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.encoding.lower() != "utf-8" and not stream.isatty():
            stream.reconfigure(encoding="utf-8", errors=stream.errors)


def _print_error(error: RaftdiffError) -> None:
    prefix = "raftdiff"
    if rank := get_rank():
        # If the main process fails with the same error, the launcher ends this one before it prints a duplicate.
        time.sleep(LAUNCHER_TIMEOUT_S)
        prefix += f", process {rank}"
    Console(stderr=True).print(f"{prefix}: {error}", style="red", soft_wrap=True)


class Parser(argparse.ArgumentParser):
    """An ArgumentParser that raises one-line errors, and rejects an option that is given twice."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.register("action", None, _StoreOnceAction)

    def error(self, message: str) -> NoReturn:
        """Raise ConfigError instead of printing the usage and exiting."""
        raise ConfigError(f"{message}; see `{self.prog} --help`")


class _StoreOnceAction(argparse.Action):
    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        given = vars(namespace).setdefault("given", set())
        if option_string and self.dest in given:
            raise ConfigError(f"{option_string} is given twice; remove one of them")
        given.add(self.dest)
        setattr(namespace, self.dest, values)
