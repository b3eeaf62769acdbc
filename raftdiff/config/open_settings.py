"""Fill in the settings that a configuration leaves open: those that are absent or `auto`."""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Mapping

from .schema import RunConfig, find_inapplicable_settings

_OPEN = object()


def fill_open_settings(config: RunConfig, values: Mapping[str, object]) -> RunConfig:
    """Give each open setting its value in `values`, by dotted key, unless it does not apply to the run."""
    skipped_keys = _find_overruled_settings(config) | find_inapplicable_settings(config).keys()
    for key, value in values.items():
        section_name, _, name = key.partition(".")
        section = getattr(config, section_name)
        if name.startswith("options."):
            is_open = name.removeprefix("options.") not in section.options
        else:
            is_open = key not in skipped_keys and getattr(section, name) in (None, "auto")
        if is_open:
            config = _replace_setting(config, key, value)
    return config


def reopen_settings(config: RunConfig, keys: Iterable[str]) -> RunConfig:
    """Undo `fill_open_settings` for some dotted keys."""
    for key in keys:
        config = _replace_setting(config, key, _OPEN)
    return config


def _replace_setting(config: RunConfig, key: str, value: object) -> RunConfig:
    """Copy a configuration with one change. `_OPEN` removes an option, and resets other settings to their default."""
    section_name, _, name = key.partition(".")
    section = getattr(config, section_name)
    if name.startswith("options."):
        option = name.removeprefix("options.")
        options = {**section.options, option: value}
        if value is _OPEN:
            del options[option]
        changes: dict[str, object] = {"options": options}
    else:
        changes = {name: type(section).model_fields[name].default if value is _OPEN else value}
    return config.model_copy(update={section_name: section.model_copy(update=changes)})


def close_triggers(config: RunConfig) -> RunConfig:
    """Record that a run has found no triggers in its images and LoRAs, so that it does not look again on resuming."""
    has_sources = config.algorithm.name == "sft" or config.references or config.adapter.init_from or config.model.loras
    return fill_open_settings(config, {"adapter.triggers": []}) if has_sources else config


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
