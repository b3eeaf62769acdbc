"""Find the run that the caller of a workflow refers to."""

from __future__ import annotations

from pathlib import Path

from raftdiff.config.loading import keep_default_rounds
from raftdiff.config.overrides import read_run_config
from raftdiff.config.paths import expand_path
from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RELATIVE_PATHS, RunPaths
from raftdiff.storage.run_status import find_comfyui_lora

RunLike = str | Path | RunConfig
"""A run folder, a LoRA in it, or the configuration of a run."""


def find_enclosing_run(path: str | Path) -> Path:
    """Return the run folder that a LoRA or another file lies in, or the path itself if there is none."""
    path = expand_path(path)
    for parent in path.parents[:2]:  # a checkpoint has the config.yaml and the metrics of its run
        if parent.name == RELATIVE_PATHS.checkpoints.name and RunPaths(parent.parent).metrics.is_file():
            return parent.parent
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


def resolve_run_folder(run: RunLike) -> Path:
    """Find the folder of a run, for a command that works on the whole run. A path outside of any is returned as it is.

    Raises:
        ConfigError: the path names a part of a run, such as one round. Its exported LoRA and its report name the run.
    """
    if isinstance(run, RunConfig):
        return run.folder
    path = expand_path(run)
    folder = find_enclosing_run(path)
    if not (names_whole_run(path, folder) or names_exported_lora(path, folder)):
        raise ConfigError(f"{path} is not a run, and this takes a whole run: give {format_command(folder)}")
    return folder


def resolve_run_config(run: RunLike) -> RunConfig:
    """Read the settings of the run that `resolve_run_folder` finds, or fill in the `auto` rounds of a configuration.

    Raises:
        DataError: the path does not belong to a run.
        ConfigError: the path names a part of a run, or the saved configuration is invalid.
    """
    if isinstance(run, RunConfig):
        return fill_rounds(keep_default_rounds(run))
    return read_run_config(resolve_run_folder(run))


def names_whole_run(path: Path, folder: Path) -> bool:
    """Return whether a path is the run folder `folder`, or one of its files that describe the whole run."""
    paths = RunPaths(folder)
    return path in (folder, paths.config, paths.given_config, paths.metrics, paths.result, paths.report)


def names_exported_lora(path: Path, folder: Path) -> bool:
    """Return whether a path is the LoRA that the run in `folder` exports, in any format."""
    return RunPaths(folder).lora in (path, path.parent) or path == find_comfyui_lora(folder)
