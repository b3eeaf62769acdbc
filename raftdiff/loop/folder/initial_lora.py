"""Keep a copy of the LoRA that a run starts from, whose source may be trained further, moved or deleted."""

from __future__ import annotations

import logging
import shutil
from pathlib import Path

from raftdiff.config.open_settings import replace_settings
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import WeightsError
from raftdiff.storage.checksums import sha256
from raftdiff.storage.manifests import is_intact, publish_folder

logger = logging.getLogger(__name__)


def keep_initial_lora(config: RunConfig) -> None:
    """Copy `adapter.init_from` to the run folder, unless it is there already."""
    copy = config.paths.initial_lora
    if config.adapter.init_from and not is_intact(copy):
        with publish_folder(copy) as staging:
            for file in _list_lora_files(Path(config.adapter.init_from)):
                shutil.copyfile(file, staging / file.name)


def restore_initial_lora(config: RunConfig) -> RunConfig:
    """Point `adapter.init_from` of a saved run to the run's copy, if the source has changed or is gone."""
    source = config.adapter.init_from
    copy = config.paths.initial_lora
    if not source or not is_intact(copy) or _hash_lora(Path(source)) == _hash_lora(copy):
        return config
    logger.warning("%s is no longer the LoRA that the run started from; using the copy in %s", source, copy)
    return replace_settings(config, {"adapter.init_from": str(copy)})


def _hash_lora(path: Path) -> list[str]:
    """Hash the files that decide what a LoRA computes. Its trigger is in the settings of the run."""
    from raftdiff.pipelines.lora.companions import TRIGGER_SUFFIXES

    files = _list_lora_files(path)
    return [sha256(file) for file in files if file not in map(files[0].with_suffix, TRIGGER_SUFFIXES)]


def _list_lora_files(path: Path) -> list[Path]:
    """List the weights of a LoRA, and then what lies beside them. Empty if it is gone or corrupt."""
    from raftdiff.pipelines.lora.companions import list_companions
    from raftdiff.pipelines.lora.files import find_lora_file

    try:
        file = find_lora_file(path)
    except WeightsError:
        return []
    return [file, *list_companions(file)]
