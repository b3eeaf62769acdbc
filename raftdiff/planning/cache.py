"""Cache the steps of planning that import diffusers: tracing the model, and inspecting the pipeline and the rewards.

Entries are never invalidated. Instead, the name of an entry is a hash of everything that it depends on: the settings,
the model's configuration files, and the installed code. A corrupt or read-only cache only costs time.
"""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter

from raftdiff.assembly.checks import check_rewards
from raftdiff.assembly.prompt_check import reads_prompts
from raftdiff.assembly.prompts import PipelineSignature, inspect_pipeline, is_marked_distilled
from raftdiff.assembly.rewards import list_model_sizes
from raftdiff.config.schema import ModelConfig, RewardConfig, RunConfig
from raftdiff.core.errors import RaftdiffError
from raftdiff.core.registry import MODELS, REWARDS
from raftdiff.core.reward import ModelSize, Reward
from raftdiff.runtime.devices.xformers_setup import check_xformers_import
from raftdiff.runtime.network.downloads import find_cached_model_index
from raftdiff.storage.cache_paths import get_cache_path
from raftdiff.storage.files import write_file

from .profile import ModelProfile, ProfileSettings

T = TypeVar("T")

FOLDER = "plans"  # in the user's cache
MAX_ENTRIES = 200  # a profile takes about 0.2 MB
SOURCE_PACKAGES = ("raftdiff", "raftdiff.pipelines", "raftdiff.reward_models", "diffusers", "transformers", "peft")
"""Packages that are compared file by file, because an editable install changes without a new version."""


def load_profile(settings: ProfileSettings) -> ModelProfile | None:
    """Return the result of `trace_model(settings)`, from the cache if possible."""

    def trace() -> ModelProfile | None:
        from .tracing import trace_model

        return trace_model(settings)

    return _load_or_compute(("profile", settings), ModelProfile, trace, settings.model)


def inspect_pipeline_cached(model: ModelConfig, pipeline: object) -> PipelineSignature | None:
    """Return the result of `inspect_pipeline`, from the cache if possible."""
    if pipeline is not None or model.path in MODELS.names():
        return inspect_pipeline(model, pipeline)

    def is_known_architecture() -> bool:
        """These take only text, so they can be planned without a signature until they are downloaded."""
        from .architecture import get_known_architecture

        return get_known_architecture(model.path) is not None

    key = ("signature", model.path, model.revision)
    inspect = partial(inspect_pipeline, model, None)
    return _load_or_compute(key, PipelineSignature | None, inspect, model, keeps_none=is_known_architecture)


def is_marked_distilled_cached(config: RunConfig, pipeline: object) -> bool:
    """Return the result of `is_marked_distilled`, from the cache if possible."""
    model = config.model
    if pipeline is not None or model.path in MODELS.names():
        return is_marked_distilled(config, pipeline)
    key = ("distilled", model.path, model.revision, model.scheduler, config.sampling.guidance_scale is not None)
    return bool(_load_or_compute(key, bool, partial(is_marked_distilled, config, None), model))


def check_rewards_cached(
    config: RunConfig, reward_objects: Mapping[str, Reward], *, needs_gradients: bool, allow_code: bool
) -> None:
    """Call `check_rewards`, unless the same built-in rewards with the same options have passed it before."""
    held_out = config.evaluation.held_out_rewards
    entry = _get_entry_path("rewards", config.rewards, held_out, needs_gradients)
    # The code of plugins is not part of the hash.
    is_cacheable = not reward_objects and all(
        REWARDS.is_builtin(reward.name) for reward in (*config.rewards, *held_out)
    )
    if is_cacheable and os.path.exists(entry):
        return
    check_xformers_import()  # after any change to the installation, this precedes the first import of diffusers
    check_rewards(config, reward_objects, needs_gradients=needs_gradients, allow_code=allow_code)
    if is_cacheable:
        _write_entry(entry, b"")


def list_model_sizes_cached(reward: RewardConfig) -> list[ModelSize]:
    """Return the result of `list_model_sizes`, from the cache if the reward is built in."""
    if not REWARDS.is_builtin(reward.name):
        return list_model_sizes(reward)
    key = ("sizes", reward.name, reward.options)
    return _load_or_compute(key, list[ModelSize], partial(list_model_sizes, reward)) or []


def reads_prompts_cached(reward: RewardConfig) -> bool:
    """Return `reads_prompts` of a built-in reward, from the cache if possible. False for other rewards."""
    if not REWARDS.is_builtin(reward.name):
        return False
    return bool(
        _load_or_compute(("reads-prompts", reward.name), bool, lambda: reads_prompts(REWARDS.load(reward.name)))
    )


def _load_or_compute(
    key: tuple[Any, ...],
    result_type: Any,
    compute: Callable[[], T],
    model: ModelConfig | None = None,
    *,
    keeps_none: Callable[[], bool] = lambda: False,
) -> T | None:
    """Return a cached result, or compute and cache it.

    Args:
        key: the prefix of the entry's name, and the settings that the result depends on.
        result_type: its type, for pydantic.
        compute: returns the result.
        model: the model whose configuration files it depends on. If they cannot be read, the result is None.
        keeps_none: tells whether None is worth caching.
    """
    try:
        model_files = _read_model_files(model) if model else {}
    except (RaftdiffError, OSError, ValueError):  # the last: neither a path nor a valid hub id
        return None
    entry = _get_entry_path(*key, model_files)
    serializer: TypeAdapter[T] = TypeAdapter(result_type)
    with suppress(OSError, ValueError):  # missing or corrupt
        return serializer.validate_json(entry.read_bytes())
    result = compute()
    # Computing may have downloaded files, and then the entry's name does not describe the result.
    if (result is not None or keeps_none()) and (model is None or _read_model_files(model) == model_files):
        _write_entry(entry, serializer.dump_json(result))
    return result


def _read_model_files(model: ModelConfig) -> dict[str, bytes]:
    """Read the configuration files of a pipeline that are on this machine, by their paths."""
    source = os.path.expanduser(model.path)
    if model.config or source.endswith(".safetensors") or os.path.isfile(source):
        from raftdiff.pipelines.diffusion.loading import resolve_config_path

        source = resolve_config_path(model)
    folder = Path(source)
    if not folder.is_dir():
        model_index = find_cached_model_index(source, model.revision)
        if model_index is None:
            return {}
        folder = model_index.parent
    files = [
        *sorted(folder.glob("*model_index.json")),
        *sorted(folder.glob("*/config.json")),
        *sorted(folder.glob("*/scheduler_config.json")),
    ]
    return {str(file): file.read_bytes() for file in files}


@cache
def _hash_installed_code() -> str:
    """Hash the versions of all installed distributions, and the sizes and times of the files of `SOURCE_PACKAGES`."""
    files: set[str] = set()
    for folder in sys.path:
        files.update(str(path) for path in Path(folder).absolute().glob("*.dist-info"))
    for package in SOURCE_PACKAGES:
        spec = find_spec(package)
        assert spec is not None and spec.origin is not None, package
        for folder, _, names in os.walk(os.path.dirname(spec.origin)):
            files.update(os.path.join(folder, name) for name in names if name.endswith((".py", ".yaml")))

    digest = hashlib.sha256()
    for file in sorted(files):
        with suppress(FileNotFoundError):  # a dangling link, such as an editor's lock file
            status = os.stat(file)
            digest.update(repr((file, status.st_size, status.st_mtime_ns)).encode())
    return digest.hexdigest()


def _get_entry_path(prefix: str, *inputs: object) -> Path:
    key = repr((_hash_installed_code(), inputs))
    return get_cache_path(FOLDER) / f"{prefix}-{hashlib.sha256(key.encode()).hexdigest()}"


def _write_entry(entry: Path, content: bytes) -> None:
    """Write an entry atomically, and delete the oldest ones beyond `MAX_ENTRIES`."""
    with suppress(OSError):  # a read-only or full disk, or another process that is deleting entries
        write_file(entry, content, durable=False)
        entries = sorted(entry.parent.iterdir(), key=os.path.getmtime)
        for old_entry in entries[:-MAX_ENTRIES]:
            old_entry.unlink()
