"""Read configurations from YAML files and presets, write them as YAML, and compare them."""

from __future__ import annotations

import re
from collections.abc import Callable
from importlib import resources
from pathlib import Path
from typing import get_args

from pydantic import TypeAdapter, ValidationError
from pydantic.fields import FieldInfo

from raftdiff.core.errors import ConfigError, mask_passwords, short_repr, truncate
from raftdiff.core.registry import find_closest_name, suggest_name
from raftdiff.core.renames import describe_old_run, find_new_name

from .schema import RunConfig
from .sections import BaseConfig, Kind, ServerConfig
from .yaml_io import dump_yaml, parse_yaml, read_yaml

PRESETS_DIR = resources.files("raftdiff") / "presets"
MAX_REPORTED_ERRORS = 20  # in one message


def load_config(path: Path | str) -> RunConfig:
    """Load a configuration from a YAML file.

    Raises:
        ConfigError: the file or one of its settings is invalid. The message names the file, the key and the nearest
            known name.
    """
    return parse_config(_read_mapping(path), where=str(path))


def load_saved_config(path: Path) -> RunConfig:
    """Load the config.yaml that a run wrote.

    Raises:
        ConfigError: as in `load_config`, or the run is from before the settings and stored names were renamed.
    """
    values = _read_mapping(path)
    if "copy_to" in values:  # a run saves every setting, so all old runs have this one
        raise ConfigError(describe_old_run(path, "copy_to", "remote_uri"))
    return parse_config(values, where=str(path))


def _read_mapping(path: Path | str) -> dict[str, object]:
    values = read_yaml(path, if_missing="`raftdiff show-config --preset demo > run.yaml` writes one")
    if not isinstance(values, dict):
        raise ConfigError(f"{path}: expected a mapping of settings, found {type(values).__name__}")
    return values


def parse_config(values: object, *, where: str) -> RunConfig:
    """Validate the settings of a run. `where` names their source in errors."""
    return validate_settings(RunConfig, values, where=where)


def validate_settings(kind: type[Kind], values: object, *, where: str, key: str = "") -> Kind:
    """Validate settings as a `kind`. `where` names their source in errors.

    Args:
        key: the dotted key of the setting that the values are for, if they are not a whole configuration.

    Raises:
        ConfigError: some settings are invalid. One line gives key, reason and value of the first mistakes, and the
            nearest known names.
    """
    try:
        return TypeAdapter(kind).validate_python(values)
    except ValidationError as error:
        mistakes = error.errors(include_url=False, include_context=False)
    whole = RunConfig if key else kind
    lines = [
        _describe(whole, ".".join(map(str, [*filter(None, [key]), *m["loc"]])), m["type"], m["msg"], m["input"])
        for m in mistakes[:MAX_REPORTED_ERRORS]
    ]
    if len(mistakes) > MAX_REPORTED_ERRORS:
        lines.append(f"and {len(mistakes) - MAX_REPORTED_ERRORS} more")
    raise ConfigError(f"{where}: {'; '.join(lines)}")


def _describe(kind: type[BaseConfig], key: str, problem: str, message: str, value: object) -> str:
    if problem == "extra_forbidden":
        section = normalize_list_indices(key).rpartition(".")[0]
        near = suggest_keys(kind, key, lambda other: repr(other.removeprefix(f"{section}.")))
        return truncate(f"unknown key {key!r}{near}")
    message = message.removeprefix("Value error, ")
    # Without a key, these are all conflicts between settings.
    return truncate(f"{key}: {message}, found {short_repr(value)}") if key else truncate(message, most=2000)


def suggest_keys(kind: type[BaseConfig], key: str, show: Callable[[str], str] = repr) -> str:
    """Suggest the keys that an unknown one may mean, as the end of an error message: the one in the same section, or
    else those in the outermost sections.

    >>> suggest_keys(RunConfig, "batch_sise")
    "; did you mean 'sampling.batch_size' or 'training.batch_size'?"
    """
    section, dot, name = normalize_list_indices(key).rpartition(".")
    everywhere = {known: known.rpartition(".")[2] for known in list_settings(kind)}
    beside = {known: last for known, last in everywhere.items() if known == section + dot + last}
    if new_name := find_new_name(name, beside.values()):
        return f"; it was renamed to {show(section + dot + new_name)}"
    for names in (beside, everywhere):
        if found := find_closest_name(name, names.values()):
            same = [known for known, last in names.items() if last == found]
            outermost = min(known.count(".") for known in same)
            return f"; did you mean {' or '.join(show(known) for known in same if known.count('.') == outermost)}?"
    return ""


def normalize_list_indices(key: str) -> str:
    """Replace each position in a list by 0, as in `list_settings`."""
    return re.sub(r"\.\d+\b", ".0", key)


def list_settings(kind: type[BaseConfig], section: str = "") -> dict[str, FieldInfo]:
    """All settings and sections by their dotted keys. A list of sections has those of its first item."""
    found = {}
    for name, field in kind.model_fields.items():
        found[section + name] = field
        if inner := get_section_class(field.annotation):
            found |= list_settings(inner, f"{section}{name}.{'0.' if isinstance(field.default, list) else ''}")
    return found


def get_section_class(annotation: object) -> type[BaseConfig] | None:
    """The class of settings that a type names, alone, in a list or beside None."""
    if isinstance(annotation, type) and issubclass(annotation, BaseConfig):
        return annotation
    return next((found for part in get_args(annotation) if (found := get_section_class(part))), None)


def list_presets() -> list[str]:
    """Names of the built-in configurations."""
    return sorted(file.name.removesuffix(".yaml") for file in PRESETS_DIR.iterdir() if file.name.endswith(".yaml"))


def load_preset(name: str) -> RunConfig:
    """Load a built-in configuration.

    Raises:
        ConfigError: there is no preset of this name.
    """
    if name not in list_presets():
        raise ConfigError(
            f"unknown preset {name!r}{suggest_name(name, list_presets())} (choose from {', '.join(list_presets())})"
        )
    text = (PRESETS_DIR / f"{name}.yaml").read_text(encoding="utf-8")
    return parse_config(parse_yaml(text, where=f"preset {name}"), where=f"preset {name}")


def dump_config(config: RunConfig) -> str:
    """Return the configuration as YAML, with the value of every field."""
    return dump_yaml(config.model_dump(mode="json"))


# -- resuming ---------------------------------------------------------------------------------------------------------

# Settings that a resumed run must keep, and exceptions among them. The base model is evaluated only once, when the run
# starts, so they include everything that its evaluation depends on.
IMMUTABLE_SETTINGS = (
    "seed",
    "model",
    "adapter",
    "prompts",
    "rewards",
    "combine",
    "algorithm",
    "data",
    "sampling.num_inference_steps",
    "sampling.trajectory_steps",
    "sampling.trajectory_sampler",
    "sampling.guidance_scale",
    "sampling.sizes",
    "sampling.temperature",
    "sampling.top_p",
    "sampling.max_new_tokens",
    "sampling.stop",
    "evaluation.prompts",
    "evaluation.seeds_per_prompt",
    "evaluation.held_out_rewards",
    "evaluation.lpips",
    "evaluation.guidance_scales",
    "training.optimizer",
)
MUTABLE_SETTINGS = (
    *(f"model.{n}" for n in ("device", "attention", "gradient_checkpointing", "offload", "vae_slicing")),
    *("model.channels_last", "model.compile"),
    "model.revision",  # to return to a model that has changed on the Hub; resuming compares the weights
    "prompts.writer.batch_size",
    "algorithm.options.clip",  # a run finds out only in its first round that rounding exceeds it
    *(f"algorithm.server.{n}" for n in ServerConfig.model_fields if n not in ("model", "extra")),
)


def is_immutable(key: str) -> bool:
    """Whether a resumed run must keep the value of this dotted key."""
    if key in MUTABLE_SETTINGS:
        return False
    return any(key == fixed or key.startswith(f"{fixed}.") for fixed in IMMUTABLE_SETTINGS)


def diff_configs(old: RunConfig, new: RunConfig) -> dict[str, tuple[object, object]]:
    """Map the dotted key of each setting that differs to its (old, new) values."""
    a, b = _flatten(old.model_dump(mode="json")), _flatten(new.model_dump(mode="json"))
    return {key: (a.get(key), b.get(key)) for key in sorted(a.keys() | b.keys()) if a.get(key) != b.get(key)}


def find_url_with_password(values: object, key: str = "") -> str | None:
    """The dotted key of the first setting that is an address with a password, or None.

    >>> find_url_with_password({"remote_uri": "sftp://me@host", "rewards": [{"url": "https://me:secret@host"}]})
    'rewards.0.url'
    """
    if isinstance(values, str):
        return key if re.match(r"[\w+.:-]+://", values) and mask_passwords(values) != values else None
    parts = values.items() if isinstance(values, dict) else enumerate(values) if isinstance(values, list) else ()
    return next(
        filter(None, (find_url_with_password(value, f"{key}.{name}".lstrip(".")) for name, value in parts)), None
    )


def _flatten(values: object, prefix: str = "") -> dict[str, object]:
    if isinstance(values, dict) and values:
        return {k: v for name, value in values.items() for k, v in _flatten(value, f"{prefix}{name}.").items()}
    return {prefix.rstrip("."): values}
