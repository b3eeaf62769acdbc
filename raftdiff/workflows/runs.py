"""Find the run, or the LoRA in it, that the caller of a workflow refers to."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from raftdiff.config.loading import keep_default_rounds
from raftdiff.config.overrides import read_run_config
from raftdiff.config.paths import expand_path
from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.layout import RELATIVE_PATHS, RunPaths
from raftdiff.storage.run_status import find_comfyui_lora

RunLike = str | Path | RunConfig
"""A run folder, a LoRA in it, or the configuration of a run."""


@dataclass(frozen=True, kw_only=True)
class NamedLora:
    """Which LoRA of a run is meant. With the defaults, it is the one that the run exports."""

    round: int | None = None
    """The round whose saved LoRA it is."""
    path: Path | None = None
    """The file or folder, if the caller has named that and not the run."""
    is_other_file: bool = False
    """Whether it only lies in the run folder, like an export at another strength or the LoRA that started the run."""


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
    if not (_names_whole_run(path, folder) or _names_exported_lora(path, folder)):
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


def identify_lora(run: RunLike, round: int | None = None) -> NamedLora:
    """Find out which LoRA of its run a path names.

    Args:
        run: a run folder or its configuration, or a file or folder in it.
        round: the round that the caller has asked for besides.

    Raises:
        DataError: there is no such file in the run.
        ConfigError: the path names a LoRA that is not that of `round`.
    """
    if isinstance(run, RunConfig):
        return NamedLora(round=round)
    path = expand_path(run)
    folder = find_enclosing_run(path)
    if _names_whole_run(path, folder):
        return NamedLora(round=round)
    if _names_exported_lora(path, folder):
        return NamedLora(path=path) if round is None else NamedLora(round=round)
    if not path.exists():
        raise DataError(f"{path}: there is no such file or folder")
    paths = RunPaths(folder)
    saved_round = next((saved for saved in paths.list_saved_rounds() if _is_in(path, paths.round_lora(saved))), None)
    if round not in (None, saved_round):
        raise ConfigError(f"{path} is not the LoRA of round {round}: remove the round, or give {folder}")
    return NamedLora(round=saved_round, path=path, is_other_file=saved_round is None)


def _names_whole_run(path: Path, folder: Path) -> bool:
    paths = RunPaths(folder)
    return path in (folder, paths.config, paths.given_config, paths.metrics, paths.result, paths.report)


def _names_exported_lora(path: Path, folder: Path) -> bool:
    return _is_in(path, RunPaths(folder).lora) or path == find_comfyui_lora(folder)


def _is_in(path: Path, lora_folder: Path) -> bool:
    return lora_folder in (path, path.parent)
