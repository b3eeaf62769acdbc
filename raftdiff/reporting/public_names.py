"""Keep the paths of this machine out of the files that people share."""

from __future__ import annotations

import json
import re
from pathlib import Path, PurePosixPath, PureWindowsPath

from raftdiff.config.paths import list_paths
from raftdiff.config.schema import RunConfig
from raftdiff.core.commands import format_command
from raftdiff.core.registry import parse_file_target
from raftdiff.core.types import Json

from .usage import get_public_name

SOURCE_SUFFIX = "name_or_path"  # of the keys in which diffusers, transformers and peft save what they have loaded
ABSOLUTE_FOLDERS = re.compile(r"""(?<![^\s'"`(\[=])(?:[A-Za-z]:|~)?(?:[/\\]+[^\s'"`/\\]+)+[/\\]+""")


def name_algorithm(config: RunConfig) -> str:
    """Return the name of a run's algorithm, without the file that defines it."""
    file_target = parse_file_target(config.algorithm.name)
    return file_target[1] if file_target else config.algorithm.name


def hide_local_paths(text: str, config: RunConfig, *, keep_relative: bool = False) -> str:
    """Remove the folders from each path in a message: from those of the settings, and from any absolute one.

    A report keeps relative paths, so that its commands can be pasted.

    >>> hide_local_paths("cannot read '/tmp/x1/lora.safetensors' in 2/3 runs", RunConfig())
    "cannot read 'lora.safetensors' in 2/3 runs"
    >>> hide_local_paths("load /model and runs/model-a", RunConfig(model="/model"), keep_relative=True)
    'load model and runs/model-a'
    """
    # Only the settings tell where a relative path, or one with spaces, begins and ends.
    paths = [*list_paths(config), str(config.folder), str(config.folder.absolute())]
    for path in sorted(paths, key=len, reverse=True):
        name = get_public_name(path)
        if name and (_is_absolute(path) or not keep_relative):
            # Python code doubles backslashes.
            for old, new in ((format_command(path), format_command(name)), (repr(path)[1:-1], name), (path, name)):
                text = new.join(re.split(rf"(?<![\w.-]){re.escape(old)}", text))
    return ABSOLUTE_FOLDERS.sub("", text)


def shorten_absolute_paths(value: Json) -> Json:
    """Replace each absolute path in nested settings with its last part."""
    if isinstance(value, dict):
        return {key: shorten_absolute_paths(item) for key, item in value.items()}
    if isinstance(value, list):
        return [shorten_absolute_paths(item) for item in value]
    if isinstance(value, str) and _is_absolute(value.removeprefix("file://")):
        return get_public_name(value) or value
    return value


def _is_absolute(path: str) -> bool:
    """Return whether a path is absolute on any system, because a run may have come from another one."""
    return PurePosixPath(path).is_absolute() or PureWindowsPath(path).is_absolute()


def hide_model_sources(folder: Path) -> None:
    """Shorten the paths that the configuration files of a saved model have of its base model."""
    for file in (*folder.rglob("*config.json"), *folder.glob("model_index.json")):
        values = json.loads(file.read_bytes())
        sources = {key: value for key, value in values.items() if key.endswith(SOURCE_SUFFIX) and value}
        public = values | {key: get_public_name(str(source)) for key, source in sources.items()}
        if public != values:
            file.write_text(json.dumps(public, indent=2), encoding="utf-8")
