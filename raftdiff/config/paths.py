"""Find the files that the relative paths of a saved run meant, from any working directory."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path, PurePosixPath, PureWindowsPath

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
    "references.path",
    "references.disliked",
    "algorithm.teacher",
    "sampling.vllm.adapter_folder",
    "evaluation.prompts",
    "evaluation.other_prompts",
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


def find_unused_name(output: str | Path, name: str) -> str:
    """Return the first of `name`, `name-2`, `name-3`, ... that does not exist in `output`."""
    folder = Path(os.path.expanduser(output))
    candidate = name
    number = 1
    while os.path.lexists(folder / candidate):
        number += 1
        candidate = f"{name}-{number}"
    return candidate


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

    def convert(key: str, value: str) -> str:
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
    converted = _map_strings(convert, "", values)
    return config if converted == values else parse_config(converted, where=str(config.paths.config))


def list_paths(config: RunConfig) -> list[str]:
    """List the values of all settings that may name a file or folder, and the files of the plugins."""
    paths = []

    def collect(key: str, value: str) -> str:
        if normalize_list_indices(key) in PLUGIN_SETTINGS and (file_target := parse_file_target(value)):
            paths.append(file_target[0])
        elif _is_path_setting(key) or (".options." in key and key.rpartition(".")[2] in PATH_OPTIONS):
            paths.append(value)
        return value

    _map_strings(collect, "", config.model_dump(mode="json"))
    return paths


def differs_only_in_paths(key: str, old: object, new: object) -> bool:
    """Return whether two values of a setting, as from `diff_configs`, are equal apart from where their inputs are.

    >>> differs_only_in_paths("model.loras", [{"path": "/a", "weight": 1}], [{"path": "/b", "weight": 1}])
    True
    >>> differs_only_in_paths("model.loras", [{"path": "/a", "weight": 1}], [{"path": "/b", "weight": 2}])
    False
    """

    def remove_path(key: str, value: str) -> str:
        if normalize_list_indices(key) in PLUGIN_SETTINGS and (file_target := parse_file_target(value)):
            return f":{file_target[1]}"
        is_absolute = PurePosixPath(value).is_absolute() or PureWindowsPath(value).is_absolute()
        is_path_option = ".options." in key and (is_absolute or os.path.exists(value))  # others may be any text
        return "" if _is_path_setting(key) or is_path_option else value

    return _map_strings(remove_path, key, old) == _map_strings(remove_path, key, new)


def _map_strings(convert: Callable[[str, str], str], key: str, value: object) -> object:
    """Apply `convert` to the dotted key and the value of each string in nested settings."""
    if isinstance(value, dict):
        return {name: _map_strings(convert, f"{key}.{name}".lstrip("."), item) for name, item in value.items()}
    if isinstance(value, list):
        return [_map_strings(convert, f"{key}.{index}", item) for index, item in enumerate(value)]
    return convert(key, value) if isinstance(value, str) else value


def _is_path_setting(key: str) -> bool:
    return normalize_list_indices(key) in PATH_SETTINGS or key.startswith("model.text_encoders.")


def _may_be_relative_path(key: str, value: str) -> bool:
    section, _, name = key.rpartition(".")
    path = Path(value)
    if ".options." in key:
        is_path = name in PATH_OPTIONS or len(path.parts) > 1 or bool(path.suffix)
    else:
        is_path = _is_path_setting(key)
    if not is_path or not value or path.is_absolute():
        return False
    # The name of a packaged model takes precedence over a folder.
    takes_model = section not in ("data", "references") and name not in ("references", "disliked")
    return not (takes_model and value in MODELS.names())
