"""Keep a copy of the LoRA that a run starts from, whose source may be trained further, moved or deleted."""

from __future__ import annotations

import logging
import shutil
from pathlib import Path

from raftdiff.config.schema import RunConfig
from raftdiff.core.layout import RunPaths
from raftdiff.storage.checksums import sha256
from raftdiff.storage.manifests import is_intact, publish_folder

logger = logging.getLogger(__name__)

PEFT_CONFIG = "adapter_config.json"  # has the scale of the weights beside it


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
    return config.model_copy(update={"adapter": config.adapter.model_copy(update={"init_from": str(copy)})})


def _hash_lora(path: Path) -> list[str]:
    return [sha256(file) for file in _list_lora_files(path)]


def _list_lora_files(path: Path) -> list[Path]:
    if RunPaths(path).has_run:
        path = RunPaths(path).lora
    files = [*path.glob("*.safetensors"), path / PEFT_CONFIG] if path.is_dir() else [path, path.parent / PEFT_CONFIG]
    return [file for file in files if file.is_file()]
