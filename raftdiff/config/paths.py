"""Find the files that the relative paths of a saved run meant, from any working directory."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from raftdiff.core.layout import RunPaths
from raftdiff.core.registry import MODELS, parse_file_target

from .loading import normalize_list_indices, parse_config
from .schema import RunConfig

PATH_SETTINGS = (
    "model.path",
    "model.config",
    "model.vae",
    "model.loras.0.path",
    "model.training_adapter",
    "model.embeddings.0.path",
    "model.scheduler",
    "adapter.init_from",
    "prompts.source",
    "prompts.writer.path",
    "prompts.writer.lora",
    "references.path",
    "references.disliked",
    "algorithm.teacher",
    "sampling.vllm.adapter_folder",
    "evaluation.prompts",
    "evaluation.lpips",
    "data.path",
    "remote_uri",
)
"""The settings that may name a local file or folder, apart from `output` and `model.text_encoders`."""

PLUGIN_SETTINGS = ("rewards.0.name", "evaluation.held_out_rewards.0.name", "algorithm.name")
"""The settings that may have the form `file.py:name`."""

PATH_OPTIONS = (
    "base",
    "cache",
    "checkpoint",
    "detector",
    "disliked",
    "head",
    "model",
    "path",
    "pretrained",
    "principle",
    "processor",
    "question",
    "references",
    "tokenizer",
    "weights",
)
"""The options of built-in rewards and judges that may name one. Other options do if they have a folder or a suffix."""


def expand_path(path: str | Path) -> Path:
    """Expand a leading `~`. Unlike `Path.expanduser`, this accepts a name such as `~draft` that is not a user's."""
    return Path(os.path.expanduser(path))


def list_working_directories(folder: Path, saved: RunConfig) -> list[Path]:
    """List the directories that the relative paths of a run may start from, the most likely first.

    Args:
        folder: where the run is now.
        saved: its settings as they were saved.

    Returns:
        The directory from which a relative `output` leads to `folder`, which is right even if the whole project has
        moved; the one in which the run started; and the current one.
    """
    directories = []
    depth = len(saved.folder.parts)
    for path in (folder.absolute(), folder.resolve()):
        if not saved.folder.is_absolute() and path.parts[-depth:] == saved.folder.parts:
            directories.append(path.parents[depth - 1])
    record = RunPaths(folder).working_directory
    if record.is_file():
        directories.append(Path(os.fsdecode(record.read_bytes())))
    return [*directories, Path.cwd()]


def relocate_paths(config: RunConfig, directories: Sequence[Path]) -> RunConfig:
    """Call `make_paths_absolute`, unless all paths mean the same files in the current directory."""
    absolute = make_paths_absolute(config, directories)
    return config if absolute == make_paths_absolute(config, [Path.cwd()]) else absolute


def make_paths_absolute(config: RunConfig, directories: Sequence[Path]) -> RunConfig:
    """Copy a configuration, with each relative path joined to the first of `directories` in which it exists.

    Values that exist in none, such as Hub ids, are kept.
    """

    def convert(value: object, key: str) -> object:
        if isinstance(value, dict):
            return {name: convert(item, f"{key}.{name}".lstrip(".")) for name, item in value.items()}
        if isinstance(value, list):
            return [convert(item, f"{key}.{index}") for index, item in enumerate(value)]
        if not isinstance(value, str):
            return value
        if normalize_list_indices(key) in PLUGIN_SETTINGS and (file_target := parse_file_target(value)):
            file, attribute = file_target
            return f"{locate(file)}:{attribute}"
        return locate(value) if _may_be_relative_path(key, value) else value

    def locate(path: str) -> str:
        for directory in directories:
            if os.path.exists(directory / path):  # unlike `Path.exists`, it accepts any text
                return str(directory.resolve() / path)
        return path

    values = config.model_dump(mode="json")
    converted = convert(values, "")
    return config if converted == values else parse_config(converted, where=str(config.paths.config))


def _may_be_relative_path(key: str, value: str) -> bool:
    section, _, name = key.rpartition(".")
    path = Path(value)
    if ".options." in key:
        is_path = name in PATH_OPTIONS or len(path.parts) > 1 or bool(path.suffix)
    else:
        is_path = normalize_list_indices(key) in PATH_SETTINGS or section == "model.text_encoders"
    if not is_path or not value or path.is_absolute():
        return False
    # The name of a packaged model takes precedence over a folder.
    takes_model = section not in ("data", "references") and name not in ("references", "disliked")
    return not (takes_model and value in MODELS.names())
