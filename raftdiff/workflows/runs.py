"""Find the run that the caller of a workflow refers to."""

from __future__ import annotations

from pathlib import Path

from raftdiff.config.loading import keep_default_rounds
from raftdiff.config.overrides import read_run_config
from raftdiff.config.paths import expand_path
from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.layout import RELATIVE_PATHS, RunPaths

RunLike = str | Path | RunConfig
"""A run folder, the LoRA in it, or the configuration of a run."""


def resolve_run_folder(run: RunLike) -> Path:
    """Find the folder of a run.

    Args:
        run: a run folder, a LoRA folder or file in it, or the configuration of a run.

    Returns:
        The run folder, or the path itself if it does not belong to a run.
    """
    if isinstance(run, RunConfig):
        return run.folder
    path = expand_path(run)
    if RunPaths(path).is_run:
        return path
    parents = [path.parent, path.parent.parent] if path.is_file() else [path.parent]
    if parents[-1].name == RELATIVE_PATHS.rounds.name:
        parents.append(parents[-1].parent)
    for parent in parents:
        # Any project can have a config.yaml, so a parent folder needs metrics too.
        if RunPaths(parent).is_run and RunPaths(parent).metrics.is_file():
            return parent
    return path


def resolve_run_config(run: RunLike) -> RunConfig:
    """Find the configuration of a run.

    Args:
        run: a run folder, a LoRA folder or file in it, or a configuration, whose `auto` rounds are filled in.

    Raises:
        DataError: the path does not belong to a run.
        ConfigError: the saved configuration is invalid.
    """
    if isinstance(run, RunConfig):
        return fill_rounds(keep_default_rounds(run))
    return read_run_config(resolve_run_folder(run))
