"""Prepare the settings of a saved run for resuming, after the user may have edited them."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from raftdiff.config.loading import load_given_config, load_saved_config
from raftdiff.config.paths import list_working_directories, make_paths_absolute
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths
from raftdiff.loop.initial_lora import restore_initial_lora

from .resolve import resolve


def prepare_resume(config: RunConfig, *, allow_code: bool = False) -> RunConfig:
    """Return the settings with which to `build` a run that resumes.

    It keeps the LoRA that it started from.

    Args:
        config: the settings to resume with, such as those of the run's config.yaml.
        allow_code: whether names like `module:Class` may be imported.
    """
    if not config.paths.has_run:  # resuming reports that
        return config
    previous = _load_previous_config(config.paths, allow_code)
    if not _names_other_lora(config, previous):  # resuming compares that with the original
        config = restore_initial_lora(config)
    return config


def _load_previous_config(paths: RunPaths, allow_code: bool) -> RunConfig:
    """Load the settings that the run last trained with."""
    for checkpoint in sorted(paths.checkpoints.glob("round-*"), reverse=True):
        with suppress(ConfigError):  # resuming reports corrupt checkpoints
            return load_saved_config(RunPaths(checkpoint).config)
    return resolve(load_given_config(paths), allow_code=allow_code)


def _names_other_lora(config: RunConfig, previous: RunConfig) -> bool:
    """Return whether the user has changed `adapter.init_from` to another existing path."""
    source = config.adapter.init_from
    if not source or not Path(source).exists():
        return False
    if previous.adapter.init_from == str(previous.paths.initial_lora):  # `align` is called with the original again
        previous = load_given_config(config.paths)
    absolute = make_paths_absolute(previous, list_working_directories(config.folder, previous))
    return source not in (previous.adapter.init_from, absolute.adapter.init_from)
