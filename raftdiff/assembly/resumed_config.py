"""Prepare the settings of a saved run for resuming, after the user may have edited them."""

from __future__ import annotations

import logging
from operator import attrgetter
from pathlib import Path

from raftdiff.config.formats import EARLIER_INPUT_SETTINGS
from raftdiff.config.loading import (
    diff_configs,
    is_immutable,
    keep_default_rounds,
    load_checkpoint_config,
    load_given_config,
)
from raftdiff.config.open_settings import fill_open_settings, reopen_settings, replace_settings
from raftdiff.config.paths import differs_only_in_paths, list_working_directories, make_paths_absolute
from raftdiff.config.recipes import ROUND_SETTINGS
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.loop.folder.initial_lora import restore_initial_lora
from raftdiff.loop.folder.migration import is_recipe_setting

from .resolve import resolve

logger = logging.getLogger(__name__)


def prepare_resume(config: RunConfig, *, allow_code: bool = False) -> RunConfig:
    """Return the settings with which to `build` a run that resumes.

    Values that the run has derived are open again, so that they follow an edit as they would in a new run. The run
    keeps its rounds, their steps, and the LoRA that it started from.
    """
    if not config.paths.has_run:  # resuming reports that
        return config
    config = keep_default_rounds(config)
    try:
        given = _relocate_algorithm(load_given_config(config.paths), config)
    except ConfigError as error:
        logger.warning("%s; the run resumes, but derived settings do not follow edits", error)
        given = config
    resolved = resolve(given, allow_code=allow_code)
    previous = _relocate_algorithm(load_checkpoint_config(config.paths) or resolved, config)

    chosen = {key for key, (old, _) in diff_configs(given, resolved).items() if old in (None, "auto")}
    added_options = resolved.algorithm.options.keys() - given.algorithm.options.keys()
    chosen |= {f"algorithm.options.{name}" for name in added_options}  # including those that are None
    derived = _filter_reproducible(previous, chosen - set(ROUND_SETTINGS), allow_code)
    edits = diff_configs(previous, config)
    config = reopen_settings(config, derived - edits.keys())
    # Another version has chosen these. They are open if the settings come from `align`, and not from config.yaml.
    kept = {key for key in chosen - derived if is_immutable(key) and not is_recipe_setting(key)}
    if config.data and previous.data:  # which `resolve` leaves open
        kept.add("data.eval_fraction")
    for key in EARLIER_INPUT_SETTINGS:
        section = key.partition(".")[0]
        if getattr(config, section) and getattr(previous, section):
            kept.add(key)
    config = fill_open_settings(config, {key: attrgetter(key)(previous) for key in kept})
    if "training.steps" in chosen:  # a recipe that divides its steps among the rounds would shorten further ones
        config = fill_open_settings(config, {"training.steps": previous.training.steps})

    if not _names_other_lora(config, previous, given):  # resuming compares that with the original
        config = restore_initial_lora(config)
    return config


def _relocate_algorithm(saved: RunConfig, config: RunConfig) -> RunConfig:
    """Give saved settings the present path of the file that defines their algorithm, so that they can be resolved."""
    name = config.algorithm.name
    if not differs_only_in_paths("algorithm.name", saved.algorithm.name, name):
        return saved
    return replace_settings(saved, {"algorithm.name": name})


def _filter_reproducible(config: RunConfig, keys: set[str], allow_code: bool) -> set[str]:
    """Keep the keys whose values `resolve` would choose again. Others are from an earlier edit or another version."""
    resolved = resolve(reopen_settings(config, keys), allow_code=allow_code)
    remaining = keys - diff_configs(config, resolved).keys()
    return keys if remaining == keys else _filter_reproducible(config, remaining, allow_code)


def _names_other_lora(config: RunConfig, previous: RunConfig, given: RunConfig) -> bool:
    """Return whether the user has changed `adapter.init_from` to another existing path."""
    source = config.adapter.init_from
    if not source or not Path(source).exists():
        return False
    if previous.adapter.init_from == str(previous.paths.initial_lora):  # `align` is called with the original again
        previous = given
    absolute = make_paths_absolute(previous, list_working_directories(config.folder, previous))
    return source not in (previous.adapter.init_from, absolute.adapter.init_from)
