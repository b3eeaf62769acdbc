"""Continue a run of an earlier format: from its LoRA, with the settings that its user gave and the present recipe.

Nothing here writes. A run saves its migrated settings when it has passed all checks of resuming. Its earlier
checkpoints keep their format, and `restore_learner` migrates their state whenever it loads one.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

from raftdiff.config.formats import MIN_RESUMABLE_FORMAT
from raftdiff.config.loading import (
    diff_configs,
    has_earlier_format,
    list_dropped_settings,
    load_checkpoint_config,
    load_given_config,
)
from raftdiff.config.open_settings import is_open, reopen_settings
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ResumeError
from raftdiff.core.layout import RunPaths
from raftdiff.core.registry import parse_file_target
from raftdiff.core.types import JsonObject
from raftdiff.storage.manifests import read_meta

logger = logging.getLogger(__name__)

RECIPE_SETTINGS = (
    "training.optimizer",
    "training.epochs",
    "training.batch_size",
    "training.schedule",
    "training.ema_decay",
    "training.target_drift",
    "training.caption_dropout",
    "training.timesteps",
)
"""What the recipes of earlier formats have filled in, besides the options of the algorithm. The other values that they
chose stay, such as the LoRA's layers and the size of a round, because the run's weights and scores depend on them."""


def check_resumable(folder: Path) -> None:
    """Raise ResumeError if a folder, which need not exist, has a run of an earlier format that cannot be migrated."""
    paths = RunPaths(folder)
    if not has_earlier_format(paths):
        return
    advice = "To train its LoRA further, give it to a new run as adapter.init_from"
    if has_earlier_format(paths, than=MIN_RESUMABLE_FORMAT):
        raise ResumeError(f"{folder} is from raftdiff 0.6.0 or earlier, whose runs open but do not resume. {advice}")
    if dropped := list_dropped_settings(paths.config).get("prompts.writer"):  # prompts.source has only its inputs
        raise ResumeError(f"{folder} cannot resume without {dropped}. {advice}")


def migrate_config(config: RunConfig) -> RunConfig:
    """Open the settings that an earlier recipe has filled in, so that the present one chooses them.

    Args:
        config: the content of a run's config.yaml. Edits since its last checkpoint count as given.

    Returns:
        The settings to resume with, which are unchanged if the run has the present format.

    Raises:
        ConfigError: given.yaml is invalid.
    """
    paths = config.paths
    if not has_earlier_format(paths):
        return config
    given = load_given_config(paths)
    for dropped in list_dropped_settings(paths.config).values():
        logger.warning("%s resumes without %s", config.folder, dropped)
    options = [f"algorithm.options.{name}" for name in config.algorithm.options]
    keys = {key for key in (*RECIPE_SETTINGS, *options) if is_open(given, key)}
    edits = diff_configs(load_checkpoint_config(paths) or config, config)
    return reopen_settings(config, keys - edits.keys())


def is_recipe_setting(key: str) -> bool:
    """Return whether the migration of a run may change the setting with this dotted key."""
    return key in RECIPE_SETTINGS or key.startswith("algorithm.options")


def read_lora_meta(lora: Path) -> JsonObject:
    """Read the manifest entries of a run's LoRA. Up to 0.9.0, `mismatch` was called `check`."""
    return {"mismatch" if key == "check" else key: value for key, value in read_meta(lora).items()}


def has_private_entries(header: Mapping[str, str]) -> bool:
    """Return whether a LoRA's header has the settings, as up to 0.8.0, or the path of an algorithm, as in 0.9.0."""
    return "raftdiff.config" in header or parse_file_target(header.get("raftdiff.algorithm", "")) is not None
