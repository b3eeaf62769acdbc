"""Build the configuration of a command from a file, a preset or a run folder, with overrides from the command line."""

from __future__ import annotations

import os
import re
import shutil
import textwrap
from argparse import ArgumentParser, Namespace
from collections.abc import Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import TypeAdapter

from raftdiff.config.key_hosts import check_backup_confirmed
from raftdiff.config.loading import (
    describe_setting,
    get_section_class,
    list_settings,
    load_preset,
    load_saved_config,
    normalize_list_indices,
    read_config_file,
    suggest_keys,
    validate_settings,
)
from raftdiff.config.paths import list_working_directories, relocate_paths
from raftdiff.config.schema import (
    ModalityRestriction,
    RewardConfig,
    RunConfig,
    ShorthandConfig,
    find_inapplicable_settings,
)
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.core.commands import advise_download
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.fields import PathString, Phrase
from raftdiff.core.layout import RunPaths

_STRING_TYPES = (str, str | None, PathString, PathString | None, Phrase | None)

# The settings that determine what a model generates, apart from its weights.
GENERATION_SETTINGS = {
    "model": (
        "scheduler",
        "height",
        "width",
        "negative_prompt",
        "call_kwargs",
        "chat_template",
        "vae_slicing",
        "vae_tiling",
    ),
    "sampling": ("num_inference_steps", "guidance_scale", "temperature", "top_p", "max_new_tokens", "stop"),
}


def parse_config_arguments(arguments: Sequence[str], args: Namespace, *, parser: ArgumentParser) -> RunConfig:
    """Build the configuration that a command line describes.

    Raises:
        ConfigError: a file, preset or setting does not exist, or a value is invalid.
        SystemExit: help was printed.
    """
    if args.help is not None:
        if args.help:
            print(_format_settings_help(args.help))
        else:
            print(f"{parser.format_help()}\n{_format_settings_overview()}")
        parser.exit()
    # The file has to come first: after an option it could be the value of that option.
    file = arguments[0] if arguments and not arguments[0].startswith("-") else None
    values = load_base_config(file, args.preset).model_dump(mode="json")
    overrides = _parse_overrides(arguments[1:] if file else arguments)
    if file and args.command == "train" and "remote_uri" not in overrides:
        check_backup_confirmed(values["remote_uri"], file)
    if overrides.get("model.path"):
        _prepare_model_replacement(values["model"], overrides["model.path"][0])
    for key in sorted(overrides, key=lambda key: key.count(".")):  # whole sections before the settings in them
        _apply_override(values, key, overrides[key])
    return validate_settings(RunConfig, values, where="command line")


def load_base_config(file: str | None, preset: str | None) -> RunConfig:
    """Load the configuration that overrides are applied to: a YAML file, a preset, or else the defaults.

    Raises:
        ConfigError: both are given, or the one that is given cannot be loaded.
    """
    if file and preset:
        raise ConfigError("give a file or a --preset, not both")
    if file:
        return read_config_file(file)
    if preset:
        return load_preset(preset)
    return RunConfig()


def _prepare_model_replacement(model: dict, new_path: str) -> None:
    """Update, in place, the settings that belong to the model that `--model.path` replaces.

    A single file takes its configuration and its missing components from the replaced model, unless that is a packaged
    model or a single file too.
    """
    old_path = model["path"]
    if not is_single_file_name(new_path):
        model |= {"config": None, "variant": None, "revision": None}
    elif ("/" in old_path or os.sep in old_path) and not is_single_file_name(old_path):
        model["config"] = old_path


def is_single_file_name(path: str) -> bool:
    """Return whether a path or URL names a checkpoint in one file."""
    return Path(path).suffix in (".safetensors", ".gguf")


def _parse_overrides(arguments: Sequence[str]) -> dict[str, list[str]]:
    """Map the dotted key of each option to its values, from `--key=value` or `--key value ...`."""
    overrides: dict[str, list[str]] = {}
    remaining = list(arguments)
    while remaining:
        option, equals, text = remaining.pop(0).partition("=")
        if not option.startswith("--"):
            raise ConfigError(f"{option!r} is not an option: give the file first, then settings as --name=value")
        key = option.removeprefix("--").replace("-", "_")
        if key in overrides:
            raise ConfigError(f"{option} is given twice; remove one of them")
        if equals:
            overrides[key] = [text]
            continue
        overrides[key] = []
        while remaining and not remaining[0].startswith("--"):
            overrides[key].append(remaining.pop(0))
    return overrides


def _apply_override(values: dict, key: str, texts: Sequence[str]) -> None:
    """Parse the values of one option and store them in `values`, at a dotted key such as `training.learning_rate`."""
    section, dot, name = key.rpartition(".")
    is_negated = not texts and name.startswith("no_")  # a flag such as --model.no-channels-last
    if is_negated:
        key = section + dot + name.removeprefix("no_")
    option = _format_option(key)
    annotation = _get_annotation(key)

    parsed: object
    if not texts:
        if annotation not in (bool, bool | None):
            raise ConfigError(f"{option} needs a value: {option}=...")
        parsed = not is_negated
    elif len(texts) == 1:
        parsed = _parse_value(texts[0], annotation, option)
    else:
        parsed = [_parse_value(text, annotation, option) for text in texts]
    set_setting(values, key, validate_settings(annotation, parsed, where="command line", key=key))


def set_setting(values: dict, key: str, value: object) -> None:
    """Store a value in a dumped configuration, at a dotted key. Raises ConfigError if its section does not exist."""
    *parents, last = [int(name) if name.isdecimal() else name for name in key.split(".")]
    container = values
    try:
        for parent in parents:
            if container[parent] is None:  # an optional section, such as `data`
                container[parent] = {}
            container = container[parent]
        container[last] = TypeAdapter(object).dump_python(value, mode="json")
    except (LookupError, TypeError):
        raise ConfigError(f"{_format_option(key)}: there is no {key.rpartition('.')[0]} to change") from None


def _get_annotation(key: str) -> Any:
    """Return the type of a setting with its constraints, or `object` for a key inside a free-form mapping."""
    fields = list_settings(RunConfig)
    normalized_key = normalize_list_indices(key)
    if field := fields.get(normalized_key):
        # Callers compare the result with plain types such as `bool`, so leave out what does not validate the value.
        constraints = [item for item in field.metadata if not isinstance(item, ModalityRestriction)]
        return Annotated[field.annotation, *constraints] if constraints else field.annotation

    parent_key = normalized_key
    while parent_key and parent_key not in fields:
        parent_key = parent_key.rpartition(".")[0]
    if parent_key and not get_section_class(fields[parent_key].annotation):  # such as `model.call_kwargs`
        return object
    raise ConfigError(f"there is no setting {_format_option(key)}{suggest_keys(RunConfig, key, _format_option)}")


def _parse_value(text: str, annotation: object, option: str) -> object:
    """Parse mappings, lists and values of unknown type as YAML. Other text is left for pydantic to convert."""
    if text in ("null", "None"):
        return None
    if annotation in _STRING_TYPES:
        return text
    if annotation is not object and not text.startswith(("{", "[")):
        return text
    value = parse_yaml(text, where=option)
    # YAML reads `{name:value}`, which is what a shell leaves of unquoted JSON, as one key without a value.
    if isinstance(value, dict) and any(":" in str(key) and item is None for key, item in value.items()):
        raise ConfigError(f"{option}: put it in quotes, with a space after each colon: {option}='{{name: value}}'")
    return value


def _format_option(key: str) -> str:
    return f"--{key.replace('_', '-')}"


# -- help -------------------------------------------------------------------------------------------------------------


def _format_settings_overview() -> str:
    """List the options of all settings, with a paragraph for each section."""
    sections = {}  # by dotted key; "" for the top level
    for key, field in list_settings(RunConfig).items():
        if ".0." in key:  # inside a list
            continue
        section_class = None if isinstance(field.default, list) else get_section_class(field.annotation)
        if section_class is None:
            sections[key] = key.partition(".")[0] if "." in key else ""
        elif issubclass(section_class, ShorthandConfig):  # it takes a value itself, as in --references FOLDER
            sections[key] = key.partition(".")[0]

    lines = ["settings (mappings and sections are YAML: --model.call-kwargs='{clip_skip: 1}'):"]
    for _, section_keys in groupby(sections, key=sections.get):
        options = " ".join(_format_option(key) for key in section_keys)
        lines.append(_wrap(options, indent="  "))
    return "\n".join(lines)


def _format_settings_help(query: str) -> str:
    """Describe each setting whose dotted key contains `query`."""
    query = query.removeprefix("--").replace("-", "_")
    lines = []
    for key, field in list_settings(RunConfig).items():
        if query in key and field.description:
            lines.append(_format_option(key) + _format_choices(field.annotation))
            lines.append(_wrap(describe_setting(field), indent="      "))
    if not lines:
        raise ConfigError(f"there is no setting {query}{suggest_keys(RunConfig, query, _format_option)}")
    return "\n".join(lines)


def _format_choices(annotation: object) -> str:
    """Format the values of the first `Literal` in a type, as in `=fp32|bf16`. Empty if there is none."""
    if get_origin(annotation) is Literal:
        return "=" + "|".join(str(choice) for choice in get_args(annotation))
    for argument in get_args(annotation):
        if choices := _format_choices(argument):
            return choices
    return ""


def _wrap(text: str, indent: str) -> str:
    width = shutil.get_terminal_size().columns
    return textwrap.fill(text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)


# -- commands that take a run folder or only some settings ------------------------------------------------------------


def read_rewards(args: Namespace) -> list[RewardConfig]:
    """Read rewards from `--reward [LABEL=]NAME` and `--option REWARD.NAME=VALUE`, where REWARD is the label, if any.

    Raises:
        ConfigError: a reward is repeated, or an option is malformed or for another reward.
    """
    rewards: dict[str, dict[str, Any]] = {}
    for entry in args.reward:
        label, name = match.groups() if (match := re.fullmatch(r"([\w-]+)=(.+)", entry)) else (None, entry)
        if (label or name) in rewards:
            raise ConfigError(
                f"--reward {label or name} is given more than once; label each, as in --reward LABEL={name}"
            )
        rewards[label or name] = {"name": name, "label": label, "options": {}}
    for entry in args.option:
        key, equals, value = entry.partition("=")
        reward, dot, name = key.rpartition(".")  # `hpsv2.1` has a dot
        if not equals or not dot or reward not in rewards:
            raise ConfigError(f"--option {entry!r}: write REWARD.NAME=VALUE for one of the given rewards")
        rewards[reward]["options"][name] = parse_yaml(value, where=f"--option {key}")
    return [RewardConfig(**settings) for settings in rewards.values()]


def read_run_config(folder: Path) -> RunConfig:
    """Read the configuration of a run folder.

    Returns:
        The saved configuration. If the folder was moved, `output` and `name` point to where it is now. If its
        relative paths mean other files in the current directory, or none, they are made absolute.

    Raises:
        DataError: the folder has no config.yaml.
        ConfigError: as in `load_saved_config`.
    """
    path = RunPaths(folder).config
    if not path.is_file():
        raise DataError(f"{folder} is not a run folder: it has no config.yaml{advise_download(folder, 'model')}")
    config = load_saved_config(path)
    directories = list_working_directories(folder, config)
    resolved = folder.resolve()
    if resolved != config.folder.resolve():
        config = config.model_copy(update={"output": str(resolved.parent), "name": resolved.name})
    return relocate_paths(config, directories)


def override_config(config: RunConfig, where: str = "command line", **sections: Mapping[str, object]) -> RunConfig:
    """Copy a configuration with some settings changed.

    Args:
        config: the configuration to copy.
        where: the source of the changes, for error messages.
        **sections: the new values in each section, as in `sampling={"batch_size": 4}`. None keeps the old value.

    Raises:
        ConfigError: the result is invalid.
    """
    values = config.model_dump(mode="json")
    for section, settings in sections.items():
        values[section] |= {name: value for name, value in settings.items() if value is not None}
    return validate_settings(RunConfig, values, where=where)


def format_generation_settings(config: RunConfig) -> str:
    """Format the `GENERATION_SETTINGS` of a configuration in one line.

    Returns:
        `name: value` pairs, without the settings that are unset, turned off, or for the other modality.
    """
    inapplicable = find_inapplicable_settings(config)
    entries = []
    for section, names in GENERATION_SETTINGS.items():
        for name in names:
            value = getattr(getattr(config, section), name)
            if f"{section}.{name}" not in inapplicable and value not in (None, False, {}, []):
                entries.append(f"{name}: {value}")
    return ", ".join(entries)
