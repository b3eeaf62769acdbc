"""Folders that all processes of a run see."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from accelerate import Accelerator

from raftdiff.core.errors import ConfigError

from .distributed import all_gather, broadcast


def check_shared_folder(accelerator: Accelerator, folder: Path) -> None:
    """Raise ConfigError unless all processes see what the main one creates in a folder. All of them must call this."""
    if accelerator.num_processes > 1:
        with shared_temporary_directory(accelerator, folder):
            pass


@contextmanager
def shared_temporary_directory(accelerator: Accelerator, parent: Path) -> Iterator[str]:
    """Context manager that creates one temporary directory for all processes, and deletes it on exit.

    Args:
        accelerator: connects the processes. All of them must enter the context.
        parent: a directory that all processes see. A single process uses the system's temporary directory instead.

    Raises:
        ConfigError: some processes do not see the directory.
    """
    if accelerator.num_processes == 1:
        with TemporaryDirectory() as directory:
            yield directory
        return
    with ExitStack() as stack:
        name = ""
        if accelerator.is_main_process:
            parent.mkdir(parents=True, exist_ok=True)
            created = stack.enter_context(TemporaryDirectory(prefix=".raftdiff-", dir=parent))
            name = os.path.basename(created)
        rank = accelerator.process_index
        path = parent / broadcast(accelerator, name)
        is_visible = all_gather({rank: path.is_dir()})
        if not all(is_visible.values()):
            raise ConfigError(
                f"{parent} is not the same folder on all machines: run this command on one machine, or set `output` to "
                "a disk that all machines share"
            )
        yield str(path)
        accelerator.wait_for_everyone()  # the other processes may still be reading
