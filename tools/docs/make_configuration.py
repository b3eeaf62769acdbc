"""Writes the settings and the options of algorithms into docs/reference.md, each with its default and docstring.

    .venv/bin/python -m tools.docs.make_configuration

`make docs-check` fails while the page is not what this writes.
"""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Container, Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args, get_origin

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
MAX_INLINE_FIELDS = 3  # a section within a section has a table of its own only if it has more


class Row(NamedTuple):
    """A setting or an option, as its table shows it."""

    key: str
    default: str
    description: str


def page() -> str:
    """The whole page, with the settings as they are now."""
    before, rest = PAGE.read_text(encoding="utf-8").split(BEGIN)
    return (
        before
        + BEGIN
        + "\n".join([*_settings(), *_identity(), *_algorithm_defaults(), *_algorithm_options()])
        + "\n\n"
        + END
        + rest.split(END)[1]
    )


def _settings() -> Iterator[str]:
    run = resolve(RunConfig())
    sections = _find_sections(RunConfig)
    yield "The tables show the values of a run that sets nothing, which is `raft` on images."
    yield "Texts and other algorithms have [some other defaults](#defaults-of-algorithms)."
    yield from ["", "### Run", ""]
    yield from _table(_list_rows(RunConfig, run, skip=sections))
    tables: dict[str, list[Row]] = {}
    for name, section in sections.items():
        yield from ["", f"### `{name}`", ""]
        if description := describe_setting(RunConfig.model_fields[name]):
            yield from [_format_text(description), ""]
        if isinstance(entries := getattr(run, name), list):
            yield from [f"The default is {_format_default(entries)}. Each entry has these keys:", ""]
        yield from _table(_list_rows(section, getattr(run, name)))
        for inner_name, inner in _find_sections(section).items():
            if inner not in sections.values() and len(inner.model_fields) > MAX_INLINE_FIELDS:
                yield from ["", f"#### `{inner_name}`", ""]
                yield from _table_without_repeats(inner_name, list(_list_rows(inner, None)), tables)


def _identity() -> Iterator[str]:
    yield from ["", "### What identifies a run", "", "These settings cannot change when a run resumes:", ""]
    yield from _list_by_section(IMMUTABLE_SETTINGS)
    yield from ["", "The exceptions are:", ""]
    yield from _list_by_section(MUTABLE_SETTINGS)
    yield ""
    yield "All other settings may change. An input may move to another path if its content stays the same."


def _list_by_section(keys: Iterable[str]) -> Iterator[str]:
    """Yield a list item for the keys of each section."""
    by_section: dict[str, list[str]] = {}
    for key in keys:
        section, _, name = key.rpartition(".")
        by_section.setdefault(section, []).append(f"`{name}`")
    for section, names in by_section.items():
        yield f"- in `{section}`: {', '.join(names)}" if section else f"- {', '.join(names)}"


def _algorithm_defaults() -> Iterator[str]:
    yield from ["", "## Defaults of algorithms", "", "These defaults differ from those of `raft` on images."]
    for modality in ("image", "text"):
        differences = {
            name: _list_differences(runs[modality])
            for name in ALGORITHMS.names()
            if modality in (runs := _resolve_runs(name))
        }
        # Settings that the same algorithms share go into one row.
        rows: dict[tuple[str, ...], list[str]] = {}
        for setting in dict.fromkeys(setting for settings in differences.values() for setting in settings):
            names = tuple(name for name, settings in differences.items() if setting in settings)
            rows.setdefault(names, []).append(setting)
        yield from ["", f"| For {modality}s | Defaults |", "|---|---|"]
        for names in sorted(rows, key=len, reverse=True):
            label = "all" if len(names) == len(differences) else ", ".join(f"`{name}`" for name in names)
            yield f"| {label} | {', '.join(rows[names])} |"


def _algorithm_options() -> Iterator[str]:
    yield from ["", "## Options of algorithms", "", "Set these under `algorithm.options`."]
    tables: dict[str, list[Row]] = {}
    for name in ALGORITHMS.names():
        cls = ALGORITHMS.load(name)
        meanings = {field: text for parent in reversed(cls.__mro__) for field, text in _docstrings(parent).items()}
        fields = cls.__pydantic_fields__
        if bare := sorted(fields.keys() - meanings.keys()):
            raise SystemExit(f"{inspect.getfile(cls)}: write a docstring under the option {bare[0]!r}")
        algorithms = {modality: create_algorithm(run) for modality, run in _resolve_runs(name).items()}
        rows = []
        for option, field in fields.items():
            description = _add_choices(meanings[option], field.annotation)
            rows.append(Row(option, _format_option(algorithms, option), description))
        yield from ["", f"### `{name}`", ""]
        if rows:
            yield from _table_without_repeats(name, rows, tables)


def _resolve_runs(algorithm: str) -> dict[str, RunConfig]:
    """The runs that set only this algorithm, for each modality that it supports."""
    runs = {}
    for modality, contract in (("image", ImagePolicy), ("text", TextPolicy)):
        run = resolve(RunConfig.model_validate({"model": {"modality": modality}, "algorithm": algorithm}))
        supported = create_algorithm(run).supported_policies
        if not supported or contract in supported:
            runs[modality] = run
    return runs


def _list_differences(run: RunConfig) -> list[str]:
    """The settings in which a run differs from the Default columns."""
    return [
        f"`{key}: {_format_value(value)}`"
        for key, (_, value) in diff_configs(resolve(RunConfig()), run).items()
        if not key.startswith(("algorithm.", "model.")) and key not in find_inapplicable_settings(run)
    ]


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


def _find_sections(model: type[BaseConfig]) -> dict[str, type[BaseConfig]]:
    """The fields that are sections, or lists of them."""
    classes = {name: get_section_class(field.annotation) for name, field in model.model_fields.items()}
    return {name: section for name, section in classes.items() if section is not None}


def _list_rows(model: type[BaseConfig], resolved: object, skip: Container[str] = ()) -> Iterator[Row]:
    """The rows of a section, with the values of `resolved`, or those of the schema if a default run lacks it."""
    outer = {section: name for name, section in _find_sections(RunConfig).items()}
    for name, field in model.model_fields.items():
        if name in skip:
            continue
        default = _format_default(getattr(resolved, name) if isinstance(resolved, model) else field.default)
        section = get_section_class(field.annotation)
        description = _add_choices(describe_setting(field), field.annotation)
        if section is None:
            yield Row(name, default, description)
            continue
        if section in outer or len(section.model_fields) > MAX_INLINE_FIELDS:
            yield Row(name, default, f"{description} See [its keys](#{outer.get(section, name)}).")
            continue
        yield Row(name, default, description)
        is_list = get_origin(field.annotation) is list
        for row in _list_rows(section, None):
            yield row._replace(key=f"{name}[].{row.key}" if is_list else f"{name}.{row.key}")


def _table(rows: Iterable[Row]) -> Iterator[str]:
    yield from ["| Key | Default | Description |", "|---|---|---|"]
    for row in rows:
        yield f"| `{row.key}` | {row.default} | {_format_text(row.description)} |"


def _table_without_repeats(name: str, rows: list[Row], tables: dict[str, list[Row]]) -> Iterator[str]:
    """A table that refers to the earlier `tables` for the rows that it shares with them. It is then added to these."""
    for earlier_name, earlier_rows in tables.items():
        if shared := [f"`{row.key}`" for row in rows if row in earlier_rows]:
            yield from [f"These are the same as in [`{earlier_name}`](#{earlier_name}): {', '.join(shared)}.", ""]
            rows = [row for row in rows if row not in earlier_rows]
    tables[name] = rows
    yield from _table(rows)


def _format_text(docstring: str) -> str:
    """A docstring in one line, with links in place of the paths of pages."""
    text = " ".join(docstring.split()).replace("|", "\\|")
    return re.sub(r"docs/([\w-]+\.md[\w#-]*)", r"[details](\1)", text)


def _add_choices(description: str, annotation: Any) -> str:
    """Append the choices of a setting to its description, unless that names them all."""
    members = [member for member in (annotation, *get_args(annotation)) if get_origin(member) is Literal]
    choices = [f"`{value}`" for member in members for value in get_args(member)]
    if len(choices) < 2 or all(choice in description for choice in choices):
        return description
    label = "Keys" if get_origin(annotation) is dict else "Choices"
    return f"{description} {label}: {', '.join(choices)}."


def _format_default(value: Any) -> str:
    if value is PydanticUndefined:
        return "required"
    if isinstance(value, dict) and value:  # the options of the algorithm, which have their own tables
        return ""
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
