"""Fill in the settings that a configuration leaves open: those that are absent or `auto`."""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Mapping
from typing import TypeVar

from raftdiff.core.fields import BaseConfig

from .schema import RunConfig, find_inapplicable_settings

_OPEN = object()
_ConfigT = TypeVar("_ConfigT", bound=BaseConfig)

GPU_SETTINGS = (
    "model.quantization",
    "model.offload",
    "model.gradient_checkpointing",
    "model.vae_slicing",
    "sampling.batch_size",
    "training.micro_batch_size",
)
"""The settings that a run chooses for its GPU, if they are open."""
BASE_MODEL_SETTINGS = {"model.quantization", "model.offload"}
"""Those that a quantized run keeps. They make another base model, since offloaded text encoders stay unquantized."""


def fill_open_settings(config: RunConfig, values: Mapping[str, object]) -> RunConfig:
    """Give each open setting its value in `values`, by dotted key, unless it does not apply to the run."""
    skipped_keys = _find_overruled_settings(config) | find_inapplicable_settings(config).keys()
    for key, value in values.items():
        if key not in skipped_keys and is_open(config, key):
            config = _replace_setting(config, key, value)
    return config


def is_open(section: BaseConfig, key: str) -> bool:
    """Return whether a configuration leaves the setting with this dotted key open."""
    name, _, inner_key = key.partition(".")
    value = getattr(section, name)
    if isinstance(value, dict):  # the options of the algorithm
        return inner_key not in value
    if inner_key:
        return is_open(value, inner_key)
    # Where the default is `auto`, None is a choice, as in `per_round: null` for all prompts.
    return value in (None, "auto") and value == type(section).model_fields[name].default


def list_open_gpu_settings(config: RunConfig) -> set[str]:
    """Return those of the `GPU_SETTINGS` that a configuration leaves open."""
    return {key for key in GPU_SETTINGS if is_open(config, key)}


def replace_settings(config: RunConfig, values: Mapping[str, object]) -> RunConfig:
    """Set values by dotted key, without validating them."""
    for key, value in values.items():
        config = _replace_setting(config, key, value)
    return config


def reopen_settings(config: RunConfig, keys: Iterable[str]) -> RunConfig:
    """Undo `fill_open_settings` for some dotted keys."""
    return replace_settings(config, dict.fromkeys(keys, _OPEN))


def _replace_setting(section: _ConfigT, key: str, value: object) -> _ConfigT:
    """Copy a configuration with one change. `_OPEN` removes an option, and resets other settings to their default."""
    name, _, inner_key = key.partition(".")
    old = getattr(section, name)
    new: object
    if isinstance(old, dict):
        new = {option: item for option, item in (old | {inner_key: value}).items() if item is not _OPEN}
    elif inner_key:
        new = _replace_setting(old, inner_key, value)
    else:
        new = type(section).model_fields[name].default if value is _OPEN else value
    return section.model_copy(update={name: new})


def list_default_options(algorithm_class: type) -> dict[str, object]:
    """Return the defaults of an algorithm's options by dotted key, if YAML can hold them."""
    defaults: dict[str, object] = {}
    for name, parameter in inspect.signature(algorithm_class).parameters.items():
        default = parameter.default
        if isinstance(default, tuple) and all(_is_scalar(item) for item in default):
            defaults[f"algorithm.options.{name}"] = list(default)
        elif _is_scalar(default):
            defaults[f"algorithm.options.{name}"] = default
    return defaults


def _is_scalar(value: object) -> bool:
    return math.isfinite(value) if isinstance(value, float) else isinstance(value, int | str | None)


def _find_overruled_settings(config: RunConfig) -> set[str]:
    """Return the keys that must stay absent, because another setting decides in their place."""
    keys = set()
    if config.adapter.init_from or config.adapter.method == "full":
        keys |= {"adapter.targets", "adapter.rank", "adapter.alpha"}
    if config.training.steps:
        keys.add("training.epochs")
    if config.training.epochs:
        keys.add("training.steps")
    return keys
