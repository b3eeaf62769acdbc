"""Read configurations for commands: from a file or a preset, options that change its settings, or a run folder."""

from __future__ import annotations

import shutil
import textwrap
from argparse import ArgumentParser, Namespace
from collections.abc import Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import TypeAdapter

from raftdiff.config.loading import (
    get_section_class,
    list_settings,
    load_config,
    load_preset,
    load_saved_config,
    normalize_list_indices,
    suggest_keys,
    validate_settings,
)
from raftdiff.config.schema import RunConfig, find_inapplicable_settings
from raftdiff.config.sections import PathString, RewardConfig
from raftdiff.config.yaml_io import parse_yaml
from raftdiff.core.errors import ConfigError, DataError

# The settings that decide what a model generates, but for its weights.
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
    """Read the configuration that a command line describes.

    Args:
        arguments: a YAML file, which is optional, then settings: `["run.yaml", "--rounds", "8"]`.
        args: the options that `options.add_settings` defines.
        parser: the parser of the command, whose options appear in the help.

    Raises:
        ConfigError: a file, preset or setting does not exist, or a value does not fit.
        SystemExit: help was printed.
    """
    if args.help is not None:
        print(explain(args.help) if args.help else f"{parser.format_help()}\n{overview()}")
        parser.exit()
    # The file has to come first: after an option it could be the value of that option.
    file = arguments[0] if arguments and not arguments[0].startswith("-") else None
    values = load_base_config(file, args.preset).model_dump(mode="json")
    given = _pair(arguments[1:] if file else arguments)
    if given.get("model.path"):
        _replace_model(values["model"], given["model.path"][0])
    for key in sorted(given, key=lambda key: key.count(".")):  # sections as a whole come before the settings in them
        _change(values, key, given[key])
    return validate_settings(RunConfig, values, where="command line")


def _replace_model(model: dict, path: str) -> None:
    """Change what belongs to the model that a `path` on the command line replaces. A single file takes its
    configuration, and the parts that it lacks, from the model of a preset or file, unless that is a packaged one."""
    before = model["path"]
    if not _is_single_file(path):
        model |= {"config": None, "variant": None, "revision": None}
    elif "/" in before and not _is_single_file(before):
        model["config"] = before


def _is_single_file(path: str) -> bool:
    return Path(path).suffix in (".safetensors", ".gguf")


def load_base_config(file: str | None, preset: str | None) -> RunConfig:
    """Load a file or a preset, or the defaults if neither is given. Raises ConfigError if both are."""
    if file and preset:
        raise ConfigError("give a file or a --preset, not both")
    return load_config(file) if file else load_preset(preset) if preset else RunConfig()


def _pair(arguments: Sequence[str]) -> dict[str, list[str]]:
    """Map the key of each option to its values, which follow `=` or the option."""
    given: dict[str, list[str]] = {}
    waiting = list(arguments)
    while waiting:
        option, equals, text = waiting.pop(0).partition("=")
        if not option.startswith("--"):
            raise ConfigError(f"{option!r} is not an option: give the file first, then settings as --name=value")
        key = option.removeprefix("--").replace("-", "_")
        if key in given:
            raise ConfigError(f"{option} is given twice; remove one of them")
        given[key] = [text] if equals else []
        while not equals and waiting and not waiting[0].startswith("--"):
            given[key].append(waiting.pop(0))
    return given


def _change(values: dict, key: str, texts: Sequence[str]) -> None:
    """Set the value of a dotted key such as `training.learning_rate`."""
    section, dot, name = key.rpartition(".")
    if negated := not texts and name.startswith("no_"):
        key = section + dot + name.removeprefix("no_")
    option, kind = _option(key), _type_of(key)
    if not texts and kind is not bool:
        raise ConfigError(f"{option} needs a value: {option}=...")
    read = [_read(text, kind, option) for text in texts] or [not negated]
    value = validate_settings(kind, read if len(read) > 1 else read[0], where="command line", key=key)
    *outer, last = [int(part) if part.isdecimal() else part for part in key.split(".")]
    try:
        for part in outer:
            if values[part] is None:
                values[part] = {}
            values = values[part]
        values[last] = TypeAdapter(object).dump_python(value, mode="json")
    except (LookupError, TypeError):
        raise ConfigError(f"{option}: there is no {section} to change") from None


def _type_of(key: str) -> Any:
    """The type of a setting: `object` for a key of a mapping such as `model.call_kwargs`."""
    known, outer = list_settings(RunConfig), normalize_list_indices(key)
    if field := known.get(outer):
        return Annotated[field.annotation, *field.metadata] if field.metadata else field.annotation
    while outer and outer not in known:
        outer = outer.rpartition(".")[0]
    if outer and not get_section_class(known[outer].annotation):
        return object
    raise ConfigError(f"there is no setting {_option(key)}{suggest_keys(RunConfig, key, _option)}")


def _read(text: str, kind: object, option: str) -> object:
    """Read a mapping, a section or a list as YAML, and leave words for pydantic to convert."""
    if text in ("null", "None"):
        return None
    if kind is not object and (
        kind in (str, str | None, PathString, PathString | None) or not text.startswith(("{", "["))
    ):
        return text
    value = parse_yaml(text, where=option)
    if isinstance(value, dict) and any(":" in str(key) and held is None for key, held in value.items()):
        raise ConfigError(f"{option}: put it in quotes, with a space after each colon: {option}='{{name: value}}'")
    return value


def _option(key: str) -> str:
    return f"--{key.replace('_', '-')}"


def overview() -> str:
    """List all settings, with a paragraph for each section."""
    lists_and_values = [
        key
        for key, field in list_settings(RunConfig).items()
        if ".0." not in key and (isinstance(field.default, list) or not get_section_class(field.annotation))
    ]
    sections = groupby(lists_and_values, key=lambda key: key.partition(".")[0] if "." in key else "")
    lines = [_fill(" ".join(map(_option, section)), "  ") for _, section in sections]
    return "\n".join(["settings (mappings and sections are YAML: --model.call-kwargs='{clip_skip: 1}'):", *lines])


def explain(word: str) -> str:
    """Explain the settings whose names contain a word, in the words of the configuration."""
    word = word.removeprefix("--").replace("-", "_")
    found = {key: field for key, field in list_settings(RunConfig).items() if word in key and field.description}
    if not found:
        raise ConfigError(f"there is no setting {word}{suggest_keys(RunConfig, word, _option)}")
    return "\n".join(
        f"{_option(key)}{_choices(field.annotation)}\n{_fill(field.description or '', '      ')}"
        for key, field in found.items()
    )


def _choices(kind: object) -> str:
    """The named values of a type, as in `=fp32|bf16`."""
    if get_origin(kind) is Literal:
        return f"={'|'.join(map(str, get_args(kind)))}"
    return next(filter(None, map(_choices, get_args(kind))), "")


def _fill(text: str, indent: str) -> str:
    width = shutil.get_terminal_size().columns
    return textwrap.fill(text, width, initial_indent=indent, subsequent_indent=indent, break_on_hyphens=False)


# -- the configuration of a finished run, and parts of one


def read_rewards(args: Namespace) -> list[RewardConfig]:
    """Read the rewards and their options that `add_rewards` defines."""
    if code := [name for name in args.reward if ":" in name]:
        raise ConfigError(
            f"--reward {code[0]}: this command imports no code; register the class by a name (docs/extending.md)"
        )
    if repeated := [name for name in args.reward if args.reward.count(name) > 1]:
        raise ConfigError(f"--reward {repeated[0]} is given more than once; remove the others")
    options: dict[str, dict] = {name: {} for name in args.reward}
    for entry in args.option:
        key, equals, value = entry.partition("=")
        reward, dot, name = key.rpartition(".")  # `hpsv2.1` has a dot
        if not equals or not dot or reward not in options:
            raise ConfigError(f"--option {entry!r}: write REWARD.NAME=VALUE for one of the given rewards")
        options[reward][name] = parse_yaml(value, where=f"--option {key}")
    return [RewardConfig(name=name, options=options[name]) for name in args.reward]


def read_run_config(folder: Path) -> RunConfig:
    """Read the configuration of a run folder, even if the folder was moved after the run.

    Raises:
        DataError: the folder has no config.yaml.
    """
    if not (folder / "config.yaml").is_file():
        raise DataError(f"{folder} is not a run folder: it has no config.yaml")
    config = load_saved_config(folder / "config.yaml")
    if folder.resolve() == config.folder.resolve():
        return config
    return config.model_copy(update={"output": str(folder.resolve().parent), "name": folder.resolve().name})


def override_config(config: RunConfig, where: str = "command line", **sections: Mapping[str, object]) -> RunConfig:
    """Copy a configuration with other settings in some sections. None leaves a setting as it is.

    Raises:
        ConfigError: a setting does not fit. `where` names the source of the changes.
    """
    values = config.model_dump(mode="json")
    for section, settings in sections.items():
        values[section] |= {name: value for name, value in settings.items() if value is not None}
    return validate_settings(RunConfig, values, where=where)


def format_generation_settings(config: RunConfig) -> str:
    """The settings that decide what a model generates, in one line, without those that are left to the model."""
    unavailable = find_inapplicable_settings(config)
    found = {
        name: getattr(getattr(config, section), name)
        for section, names in GENERATION_SETTINGS.items()
        for name in names
        if f"{section}.{name}" not in unavailable
    }
    return ", ".join(f"{name}: {value}" for name, value in found.items() if value not in (None, False, {}, []))
