"""Read configurations from YAML files and presets, write them as YAML, and compare them."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import resources
from operator import attrgetter
from pathlib import Path
from typing import Any, TypeVar, get_args

from pydantic import TypeAdapter, ValidationError
from pydantic.fields import FieldInfo

from raftdiff.core.errors import ConfigError, InvalidSettingsError, mask_passwords, short_repr, truncate
from raftdiff.core.fields import BaseConfig
from raftdiff.core.layout import RELATIVE_PATHS, RunPaths
from raftdiff.core.suggestions import find_closest_name, suggest_name

from .formats import (
    MIN_RESUMABLE_FORMAT,
    RUN_FORMAT,
    keep_earlier_inputs,
    migrate_given_optimizer,
    migrate_settings,
    pop_format,
)
from .key_hosts import check_backup_confirmed
from .open_settings import fill_open_settings
from .recipes import ROUND_SETTINGS, fill_rounds
from .schema import AUTO, RunConfig, ServerConfig, get_field_modality
from .triggers import close_triggers
from .yaml_io import dump_yaml, parse_yaml, read_yaml

logger = logging.getLogger(__name__)

PRESETS_DIR = resources.files("raftdiff") / "presets"
MAX_REPORTED_ERRORS = 20  # in one message

_ConfigT = TypeVar("_ConfigT", bound=BaseConfig)


def load_config(path: Path | str) -> RunConfig:
    """Load a configuration from a YAML file.

    Args:
        path: the file, which may be the config.yaml of a run. Settings that it omits have their defaults.

    Returns:
        The validated configuration.

    Raises:
        ConfigError: the file or one of its settings is invalid. The message names the file, the key and the nearest
            known name. Or the file has a `remote_uri` that `RAFTDIFF_REMOTE_URI` does not confirm.
    """
    config = read_config_file(path)
    check_backup_confirmed(config.remote_uri, path)
    return config


def read_config_file(path: Path | str) -> RunConfig:
    """Do what `load_config` does, for a caller that uploads nothing or checks `remote_uri` itself."""
    values = _read_mapping(path)
    if "format" in values or Path(path).name == RELATIVE_PATHS.given_config.name:
        for dropped in migrate_settings(values, pop_format(values, path)).values():
            logger.warning("%s is from an earlier version: ignoring %s", path, dropped)
    return parse_config(values, where=str(path))


def load_saved_config(path: Path) -> RunConfig:
    """Load the config.yaml that a run wrote, with this version or an earlier one.

    Args:
        path: the file.

    Returns:
        The validated configuration.

    Raises:
        ConfigError: as in `load_config`, or the run is too old or from a later version.
    """
    values = _read_mapping(path)
    number = pop_format(values, path)
    migrate_settings(values, number)
    keep_earlier_inputs(values, number)
    if number >= MIN_RESUMABLE_FORMAT:
        return fill_rounds(parse_config(values, where=str(path)))
    match values:
        case {"training": {"target_drift": _}}:  # saved since 0.4.0
            return fill_rounds(close_triggers(parse_config(values, where=str(path))))
    raise ConfigError(
        f"{path} is from raftdiff 0.3.0 or earlier, whose runs this version cannot open. Its LoRA files still load: "
        "in diffusers or peft, as adapter.init_from, and with --lora if you copy them out of the run folder"
    )


def load_given_config(paths: RunPaths) -> RunConfig:
    """Load the settings that a run was started with, before they were resolved.

    Args:
        paths: the run folder. A `Run` that was constructed by hand has only config.yaml.

    Raises:
        ConfigError: as in `load_saved_config`.
    """
    path = paths.given_config
    if not path.is_file():
        return load_saved_config(paths.config)
    values = _read_mapping(path)
    number = pop_format(values, path)
    migrate_settings(values, number)
    if number < RUN_FORMAT and paths.has_run:
        migrate_given_optimizer(values, load_saved_config(paths.config).training)
    return parse_config(values, where=str(path))


def load_checkpoint_config(paths: RunPaths) -> RunConfig | None:
    """Load the settings that a run last trained with, before any edit of its config.yaml. None without a checkpoint."""
    for checkpoint in sorted(paths.checkpoints.glob("round-*"), reverse=True):
        with suppress(ConfigError):  # resuming reports corrupt checkpoints
            return load_saved_config(RunPaths(checkpoint).config)
    return None


def load_default_rounds(paths: RunPaths) -> dict[str, object]:
    """Return the values with which a run last trained, for the `ROUND_SETTINGS` that it was not given.

    Raises:
        ConfigError: as in `load_saved_config`.
    """
    given = load_given_config(paths)
    used = load_checkpoint_config(paths) or load_saved_config(paths.config)
    keys = [key for key in ROUND_SETTINGS if attrgetter(key)(given) == AUTO]
    if "sampling.batch_size" in keys and has_open_batch_size(paths):
        keys.remove("sampling.batch_size")
    return {key: attrgetter(key)(used) for key in keys}


def has_open_batch_size(paths: RunPaths) -> bool:
    """Return whether config.yaml leaves `sampling.batch_size` to the GPU. `load_saved_config` fills in the default."""
    match _read_mapping(paths.config):
        case {"sampling": {"batch_size": "auto"}}:
            return True
    return False


def keep_default_rounds(config: RunConfig) -> RunConfig:
    """Give the rounds that are `auto` the values that the run in `config.folder` has chosen, if there is one."""
    with suppress(ConfigError):  # resuming reports corrupt settings
        defaults = load_default_rounds(config.paths)
        return fill_open_settings(config, defaults if config.rounds == AUTO else defaults | {"min_rounds": None})
    return config


def has_earlier_format(paths: RunPaths, *, than: int = RUN_FORMAT) -> bool:
    """Return whether a run or a checkpoint has an earlier format. False if its config.yaml cannot be read."""
    with suppress(ConfigError):
        values = _read_mapping(paths.config) if paths.has_run else {}
        return "training" in values and pop_format(values, paths.config) < than
    return False


def list_dropped_settings(path: Path) -> dict[str, str]:
    """Describe the values that are ignored in a run's config.yaml. See `migrate_settings`."""
    values = _read_mapping(path)
    return migrate_settings(values, pop_format(values, path))


def _read_mapping(path: Path | str) -> dict[str, Any]:
    values = read_yaml(path, if_missing="`raftdiff show-config --preset demo > run.yaml` writes one")
    if not isinstance(values, dict):
        raise ConfigError(f"{path}: expected a mapping of settings, found {type(values).__name__}")
    return values


def parse_config(values: object, *, where: str) -> RunConfig:
    """Validate the settings of a run, given as nested mappings. Error messages name `where` as their source.

    Raises:
        ConfigError: as in `validate_settings`.
    """
    return validate_settings(RunConfig, values, where=where)


def validate_settings(schema: type[_ConfigT], values: object, *, where: str, key: str = "") -> _ConfigT:
    """Validate settings with pydantic, and report all errors in one line.

    Args:
        schema: the class of the settings or, with `key`, the type of that setting.
        values: the values to validate.
        where: their source, for error messages.
        key: if the values are for one setting of `RunConfig`, its dotted key.

    Raises:
        ConfigError: settings are invalid. For the first `MAX_REPORTED_ERRORS` of them, the message has the key, the
            reason and the value, or the most similar known keys.
    """
    try:
        return TypeAdapter(schema).validate_python(values)
    except ValidationError as error:
        errors = error.errors(include_url=False)
    root_schema = RunConfig if key else schema
    messages = [_format_error(details, root_schema, key) for details in errors[:MAX_REPORTED_ERRORS]]
    if len(errors) > MAX_REPORTED_ERRORS:
        messages.append(f"and {len(errors) - MAX_REPORTED_ERRORS} more")
    causes = [{"type": each["type"], "loc": each["loc"], "ctx": each.get("ctx", {})} for each in errors]
    raise InvalidSettingsError(f"{where}: {'; '.join(messages)}", causes)


def _format_error(details: Mapping[str, Any], root_schema: type[BaseConfig], parent_key: str) -> str:
    """Format one pydantic error, whose location is relative to `parent_key` in `root_schema`."""
    location = tuple(name for name in (parent_key, *details["loc"]) if name != "")
    key = ".".join(str(name) for name in location)
    if details["type"] == "extra_forbidden":
        section = normalize_list_indices(key).rpartition(".")[0]
        suggestion = suggest_keys(root_schema, key, lambda known: repr(known.removeprefix(f"{section}.")))
        return truncate(f"unknown key {key!r}{suggestion}")
    message = details["msg"].removeprefix("Value error, ")
    if not key:  # one error holds all conflicts between settings
        return truncate(message, max_length=2000)
    return truncate(f"{key}: {message}, found {short_repr(details['input'])}")


def suggest_keys(schema: type[BaseConfig], key: str, format_key: Callable[[str], str] = repr) -> str:
    """Suggest valid keys in place of an unknown one.

    A similar key in the same section is preferred. Otherwise the least nested of the similar keys are suggested.

    >>> suggest_keys(RunConfig, "batch_sise")
    "; did you mean 'sampling.batch_size' or 'training.batch_size'?"

    Returns:
        A suffix for an error message, or "" if no key is similar.
    """
    section, dot, name = normalize_list_indices(key).rpartition(".")
    prefix = section + dot
    # Both map a dotted key to its last name.
    all_names = {known: known.rpartition(".")[2] for known in list_settings(schema)}
    sibling_names = {known: last for known, last in all_names.items() if known == prefix + last}
    for candidates in (sibling_names, all_names):
        closest = find_closest_name(name, candidates.values())
        if closest:
            matches = [known for known, last in candidates.items() if last == closest]
            min_depth = min(match.count(".") for match in matches)
            suggestions = [format_key(match) for match in matches if match.count(".") == min_depth]
            return f"; did you mean {' or '.join(suggestions)}?"
    return ""


def normalize_list_indices(key: str) -> str:
    """Return a key with each list index replaced by 0, as in `list_settings`."""
    return re.sub(r"\.\d+\b", ".0", key)


def list_settings(schema: type[BaseConfig], prefix: str = "") -> dict[str, FieldInfo]:
    """List all settings and sections recursively.

    Returns:
        The pydantic fields by dotted key. A list of sections has the keys of its first item, such as `rewards.0.name`.
    """
    fields = {}
    for name, field in schema.model_fields.items():
        key = prefix + name
        fields[key] = field
        section_class = get_section_class(field.annotation)
        if section_class is not None:
            section_prefix = f"{key}.0." if isinstance(field.default, list) else f"{key}."
            fields |= list_settings(section_class, section_prefix)
    return fields


def describe_setting(field: FieldInfo) -> str:
    """Return the help text of a setting: the modality that it is restricted to, if any, and its docstring.

    >>> describe_setting(list_settings(RunConfig)["sampling.max_new_tokens"])
    'Text models only. Maximum number of tokens in a completion.'
    """
    description = field.description or ""
    modality = get_field_modality(field)
    return f"{modality.capitalize()} models only. {description}" if modality else description


def get_section_class(annotation: object) -> type[BaseConfig] | None:
    """Return the `BaseConfig` subclass in a type annotation, or None if it has none."""
    if isinstance(annotation, type) and issubclass(annotation, BaseConfig):
        return annotation
    for argument in get_args(annotation):
        section_class = get_section_class(argument)
        if section_class is not None:
            return section_class
    return None


def list_presets() -> list[str]:
    """Return the sorted names of the built-in configurations."""
    return sorted(file.name.removesuffix(".yaml") for file in PRESETS_DIR.iterdir() if file.name.endswith(".yaml"))


def load_preset(name: str) -> RunConfig:
    """Load and validate a built-in configuration, one of `list_presets()`.

    Raises:
        ConfigError: there is no preset of this name.
    """
    presets = list_presets()
    if name not in presets:
        raise ConfigError(f"unknown preset {name!r}{suggest_name(name, presets)} (choose from {', '.join(presets)})")
    text = (PRESETS_DIR / f"{name}.yaml").read_text(encoding="utf-8")
    where = f"preset {name}"
    return parse_config(parse_yaml(text, where=where), where=where)


def dump_config(config: RunConfig) -> str:
    """Return a configuration as YAML that `load_config` reads."""
    return dump_yaml(config.model_dump(mode="json"))


def dump_saved_config(config: RunConfig, *, exclude_defaults: bool = False) -> str:
    """Return a configuration as YAML for a run folder, with the format number first."""
    return dump_yaml({"format": RUN_FORMAT} | config.model_dump(mode="json", exclude_defaults=exclude_defaults))


# -- resuming ---------------------------------------------------------------------------------------------------------

# Settings that a resumed run must keep, and exceptions among them. The base model is evaluated only once, when the run
# starts, so they include everything that its evaluation depends on.
IMMUTABLE_SETTINGS = (
    "seed",
    "model",
    "adapter",
    "prompts",
    "references",
    "rewards",
    "combine",
    "algorithm",
    "data",
    "sampling.num_inference_steps",
    "sampling.rollout_steps",
    "sampling.trajectory_sampler",
    "sampling.guidance_scale",
    "sampling.sizes",
    "sampling.temperature",
    "sampling.top_p",
    "sampling.max_new_tokens",
    "sampling.stop",
    "evaluation.prompts",
    "evaluation.seeds_per_prompt",
    "evaluation.num_interim_prompts",
    "evaluation.other_prompts",
    "evaluation.accepted_losses",
    "evaluation.held_out_rewards",
    "evaluation.guidance_scales",
    "evaluation.full_size",
    "training.optimizer",
)
MUTABLE_SETTINGS = (
    "model.device",
    "model.attention",
    "model.gradient_checkpointing",
    "model.offload",
    "model.vae_slicing",
    "model.channels_last",
    "model.compile",
    "model.revision",  # to return to a model that has changed on the Hub; resuming compares the weights
    "adapter.triggers",  # resuming compares the prompts and captions
    "references.path",  # the folders may move; resuming compares the images
    "references.disliked",
    "algorithm.options.clip",  # a run finds out only in its first round that rounding exceeds it
    *(f"algorithm.server.{name}" for name in ServerConfig.model_fields if name not in ("model", "extra")),
)


def is_immutable(key: str) -> bool:
    """Return whether a resumed run must keep the value of the setting with this dotted key."""
    if key in MUTABLE_SETTINGS:
        return False
    return any(key == immutable or key.startswith(f"{immutable}.") for immutable in IMMUTABLE_SETTINGS)


def diff_configs(old: RunConfig, new: RunConfig) -> dict[str, tuple[object, object]]:
    """Find the settings that differ between two configurations. Lists are compared as a whole.

    Returns:
        The old and the new value of each of these settings, by dotted key, sorted. A missing value is None.
    """
    old_values = _flatten(old.model_dump(mode="json"))
    new_values = _flatten(new.model_dump(mode="json"))
    differences = {}
    for key in sorted(old_values.keys() | new_values.keys()):
        old_value = old_values.get(key)
        new_value = new_values.get(key)
        if old_value != new_value:
            differences[key] = (old_value, new_value)
    return differences


def _flatten(values: object, prefix: str = "") -> dict[str, object]:
    """Convert nested mappings to one mapping by dotted key. An empty mapping counts as a value."""
    if not isinstance(values, dict) or not values:
        return {prefix.rstrip("."): values}
    flat: dict[str, object] = {}
    for name, value in values.items():
        flat |= _flatten(value, f"{prefix}{name}.")
    return flat


def find_url_with_password(values: object, key: str = "") -> str | None:
    """Find a setting whose value is a URL with a password.

    >>> find_url_with_password({"remote_uri": "sftp://me@host", "rewards": [{"url": "https://me:secret@host"}]})
    'rewards.0.url'
    """
    if isinstance(values, str):
        is_url = re.match(r"[\w+.:-]+://", values) is not None
        return key if is_url and mask_passwords(values) != values else None
    if isinstance(values, list):
        values = dict(enumerate(values))
    if isinstance(values, dict):
        for name, value in values.items():
            found = find_url_with_password(value, f"{key}.{name}".lstrip("."))
            if found:
                return found
    return None
