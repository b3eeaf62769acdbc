"""Writes the settings and the options of algorithms into docs/reference.md, each with its type, default and docstring.

    .venv/bin/python -m tools.docs.make_configuration

`make docs-check` fails while the page is not what this writes.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
import types
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import annotated_types
import yaml
from pydantic_core import PydanticUndefined

from raftdiff.assembly.resolve import create_algorithm, resolve
from raftdiff.config.loading import (
    IMMUTABLE_SETTINGS,
    MUTABLE_SETTINGS,
    describe_setting,
    diff_configs,
    get_section_class,
)
from raftdiff.config.schema import RunConfig, find_inapplicable_settings
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.fields import BaseConfig
from raftdiff.core.policy import ImagePolicy, TextPolicy
from raftdiff.core.registry import ALGORITHMS

PAGE = Path(__file__).parents[2] / "docs" / "reference.md"
BEGIN = "<!-- settings: written by tools/docs/make_configuration.py from the schema and the algorithms -->\n"
END = "<!-- end of settings -->\n"


def page() -> str:
    """The whole page, with the settings as they are now."""
    before, rest = PAGE.read_text(encoding="utf-8").split(BEGIN)
    return before + BEGIN + "\n".join([*_settings(), *_algorithms()]) + "\n\n" + END + rest.split(END)[1]


def _settings() -> Iterator[str]:
    run = resolve(RunConfig())
    yield "The defaults are those of a run that sets nothing: `raft` on images."
    yield "Where they differ for another algorithm, [its options](#options-of-algorithms) list them."
    yield from _section("Run", RunConfig, run)
    for name, field in RunConfig.model_fields.items():
        section = get_section_class(field.annotation)
        if section is not None:
            yield from _section(f"`{name}`", section, getattr(run, name), describe_setting(field))
            for inner, within in _inner(section):
                yield from _section(f"`{inner}`", within, None, f"Of `{name}`.")
    yield from ["", "### What identifies a run", ""]
    yield (
        f"A resumed run must have the same {', '.join(f'`{key}`' for key in IMMUTABLE_SETTINGS[:-1])} and "
        f"`{IMMUTABLE_SETTINGS[-1]}`, but {', '.join(f'`{key}`' for key in MUTABLE_SETTINGS[:-1])} and "
        f"`{MUTABLE_SETTINGS[-1]}` may change. Other settings may change too, and the run reports which did. "
        "An input may have another path if its content is the same."
    )


def _algorithms() -> Iterator[str]:
    yield from ["", "## Options of algorithms", "", "Set these under `algorithm.options`."]
    for name in ALGORITHMS.names():
        cls = ALGORITHMS.load(name)
        meanings = {field: text for parent in reversed(cls.__mro__) for field, text in _docstrings(parent).items()}
        yield from ["", f"### `{name}`", "", ALGORITHMS.describe(name), ""]
        runs = _resolve_runs(name)
        if differences := _describe_differences(runs):
            yield from [differences, ""]
        if fields := cls.__pydantic_fields__:
            if bare := sorted(fields.keys() - meanings.keys()):
                raise SystemExit(f"{inspect.getfile(cls)}: write a docstring under the option {bare[0]!r}")
            algorithms = {modality: create_algorithm(run) for modality, run in runs.items()}
            yield from _table(
                (
                    field,
                    _format_option(algorithms, field),
                    _format_type(info.annotation, info.metadata),
                    meanings[field],
                )
                for field, info in fields.items()
            )


def _resolve_runs(algorithm: str) -> dict[str, RunConfig]:
    """The runs that set only this algorithm, for each modality that it supports."""
    runs = {}
    for modality, contract in (("image", ImagePolicy), ("text", TextPolicy)):
        run = resolve(RunConfig.model_validate({"model": {"modality": modality}, "algorithm": algorithm}))
        supported = create_algorithm(run).supported_policies
        if not supported or contract in supported:
            runs[modality] = run
    return runs


def _describe_differences(runs: dict[str, RunConfig]) -> str:
    """The settings in which these runs differ from the Default columns."""
    default_run = resolve(RunConfig())
    sentences = []
    for modality, run in runs.items():
        settings = [
            f"`{key}: {_format_value(value)}`"
            for key, (_, value) in diff_configs(default_run, run).items()
            if not key.startswith(("algorithm.", "model.")) and key not in find_inapplicable_settings(run)
        ]
        if settings:
            sentences.append(f"Its defaults for {modality}s: {', '.join(settings)}.")
    return " ".join(sentences)


def _format_option(algorithms: dict[str, Algorithm], option: str) -> str:
    """The default of an option, for each modality if they differ."""
    values = {modality: f"`{_format_value(getattr(algorithm, option))}`" for modality, algorithm in algorithms.items()}
    if len(set(values.values())) == 1:
        return values.popitem()[1]
    return ", ".join(f"{value} for {modality}s" for modality, value in values.items())


def _docstrings(cls: type) -> dict[str, str]:
    """The texts under the fields of a class."""
    if not cls.__module__.startswith("raftdiff."):
        return {}
    [definition] = ast.parse(textwrap.dedent(inspect.getsource(cls))).body
    assert isinstance(definition, ast.ClassDef)
    return {
        ast.unparse(field.target): str(text.value.value)
        for field, text in pairwise(definition.body)
        if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr) and isinstance(text.value, ast.Constant)
    }


def _section(title: str, model: type[BaseConfig], resolved: object, description: str | None = None) -> Iterator[str]:
    """A section with the values of `resolved`, or with the defaults of the schema if a default run lacks it."""
    yield from ["", f"### {title}", ""]
    if description:
        yield from [" ".join(description.split()), ""]
    outer = {get_section_class(field.annotation): name for name, field in RunConfig.model_fields.items()}
    type_names = {
        name: _format_type(field.annotation, field.metadata)
        if (section := get_section_class(field.annotation)) is None
        else f"{_format_section_type(field.annotation)}, [below](#{outer.get(section, name)})"
        for name, field in model.model_fields.items()
    }
    rows = []
    for name, field in model.model_fields.items():
        default = getattr(resolved, name) if isinstance(resolved, model) else field.default
        rows.append((name, _format_default(default), type_names[name], describe_setting(field)))
    yield from _table(rows)


def _table(rows: Iterable[tuple[str, str, str, str]]) -> Iterator[str]:
    """Rows of name, default, type in words, and description."""
    yield from ["| Key | Type | Default | |", "|---|---|---|---|"]
    for name, default, type_name, description in rows:
        meaning = " ".join(description.split()).replace("|", "\\|")
        meaning = re.sub(r"docs/([\w-]+)(\.md[\w#-]*)", r"[\1](\1\2)", meaning)
        yield f"| `{name}` | {type_name} | {default} | {meaning} |"


def _inner(model: type[BaseConfig]) -> Iterator[tuple[str, type[BaseConfig]]]:
    """The sections within a section, except those that are documented separately."""
    outer = {get_section_class(field.annotation) for field in RunConfig.model_fields.values()}
    for name, field in model.model_fields.items():
        section = get_section_class(field.annotation)
        if section is not None and section not in outer:
            yield name, section


def _format_section_type(annotation: Any) -> str:
    """A type with sections in words: a section, a list of them, or one of these beside names."""
    if get_origin(annotation) is Annotated:
        return _format_section_type(get_args(annotation)[0])
    if get_origin(annotation) in (Union, types.UnionType):
        return _either(
            [_format_section_type(member) for member in get_args(annotation) if member is not types.NoneType]
        )
    if get_origin(annotation) is Literal:
        return _format_type(annotation, [])
    return "list of sections" if get_origin(annotation) is list else "section"


def _format_type(annotation: Any, bounds: list[Any]) -> str:
    """A type in words."""
    if get_origin(annotation) is Literal:
        return _either([f"`{value}`" for value in get_args(annotation)])
    if get_origin(annotation) in (Union, types.UnionType):
        choices = [member for member in get_args(annotation) if get_origin(member) is Literal]
        others = [member for member in get_args(annotation) if get_origin(member) is not Literal]
        named = [f"`{value}`" for choice in choices for value in get_args(choice)]
        return _either(named + [_format_type(member, bounds) for member in others])
    if hasattr(annotation, "__metadata__"):  # Annotated
        return _format_type(get_args(annotation)[0], [*bounds, *_flat(annotation.__metadata__)])
    if get_origin(annotation) is list or get_args(annotation)[-1:] == (...,):
        return f"list of {_format_type(get_args(annotation)[0], [])}"
    if get_origin(annotation) is tuple:
        return " and ".join(_format_type(member, []) for member in get_args(annotation))
    if get_origin(annotation) is dict:
        return "mapping"
    words = {int: "whole number", float: "number", str: "text", bool: "`true` or `false`", type(None): "`null`"}
    return words[annotation] + (_bounds(_flat(bounds)) if annotation in (int, float) else "")


def _flat(bounds: Any) -> list[Any]:
    return [member for bound in bounds for member in (getattr(bound, "metadata", None) or [bound])]


def _bounds(bounds: list[Any]) -> str:
    low = next((b.ge for b in bounds if isinstance(b, annotated_types.Ge)), None)
    above = next((b.gt for b in bounds if isinstance(b, annotated_types.Gt)), None)
    high = next((b.le for b in bounds if isinstance(b, annotated_types.Le)), None)
    below = next((b.lt for b in bounds if isinstance(b, annotated_types.Lt)), None)
    if low is not None and high is not None:
        return f", {low} to {high}"
    if low is not None and below is not None:
        return f", {low} to below {below}"
    return f", at least {low}" if low is not None else f", above {above}" if above is not None else ""


def _either(parts: list[str]) -> str:
    return parts[0] if len(parts) == 1 else f"{', '.join(parts[:-1])} or {parts[-1]}"


def _format_default(value: Any) -> str:
    if value is PydanticUndefined:
        return "needed"
    if isinstance(value, BaseConfig):
        return "its defaults"
    if isinstance(value, dict) and value:  # the options of the algorithm, which have their own tables
        return "its defaults"
    return f"`{_format_value(value)}`"


def _format_value(value: Any) -> str:
    if isinstance(value, list):
        value = [item.model_dump(exclude_defaults=True) if isinstance(item, BaseConfig) else item for item in value]
    text = yaml.safe_dump(list(value) if isinstance(value, tuple) else value, default_flow_style=True, sort_keys=False)
    return text.removesuffix("...\n").strip()


def main() -> None:
    PAGE.write_text(page(), encoding="utf-8")
    print(f"wrote {PAGE}")


if __name__ == "__main__":
    main()
