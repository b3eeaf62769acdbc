"""Read YAML strictly: only values that JSON also has, and one short error line for each mistake.

PyYAML's safe loader accepts some mistakes silently, and others crash it. This reader rejects duplicate keys, very deep
nesting, recursive aliases and alias bombs, very long numbers, and tags for anything but null, booleans, numbers,
strings, lists and mappings. A date is read as a string.
"""

from __future__ import annotations

import json
import os
import re
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import ClassVar

import yaml

from raftdiff.core.errors import ConfigError, short_repr, truncate

MAX_FILE_BYTES = 64 * 2**20
MAX_DEPTH = 100  # levels of nested lists and mappings
MAX_ALIAS_COPIES = 100_000  # values that aliases may repeat
MAX_NUMBER_LENGTH = 100  # characters

_TAG_PREFIX = "tag:yaml.org,2002:"
_FLOAT_TAG = f"{_TAG_PREFIX}float"
_MERGE_TAG = f"{_TAG_PREFIX}merge"
_NUMBER_TAGS = (f"{_TAG_PREFIX}int", _FLOAT_TAG)
_IMPLICIT_TAGS = {_TAG_PREFIX + name for name in ("null", "bool", "int", "float", "merge")}
_ALLOWED_TAGS = {_TAG_PREFIX + name for name in ("null", "bool", "int", "float", "str", "seq", "map")}
_SCIENTIFIC_NOTATION = re.compile(r"[-+]?\d+(\.\d*)?[eE][-+]?\d+$")


def read_yaml(path: Path | str, *, if_missing: str = "give the path of a YAML file") -> object:
    """Read a YAML file.

    Raises:
        ConfigError: the file cannot be read, is too large, or is not valid YAML in UTF-8 or UTF-16.
    """
    where = str(path)
    try:
        with open(os.path.expanduser(path), "rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        raise ConfigError(f"{where}: no such file; {if_missing}") from None
    except (OSError, ValueError) as error:  # ValueError: an invalid path, such as one with a NUL
        reason = getattr(error, "strerror", None) or error
        raise ConfigError(f"{where}: cannot be read: {reason}; give the path of a YAML file") from None
    if len(content) > MAX_FILE_BYTES:
        raise ConfigError(f"{where}: larger than {MAX_FILE_BYTES >> 20} MiB; give a smaller YAML file")
    try:
        text = content.decode(json.detect_encoding(content))  # `>` writes UTF-16 in Windows PowerShell
    except UnicodeDecodeError as error:
        raise ConfigError(f"{where}: not a YAML file: {error}; save it as UTF-8") from None
    return parse_yaml(text, where=where, expected="a YAML file")


def parse_yaml(text: str, *, where: str, expected: str = "YAML") -> object:
    """Parse a YAML document.

    Raises:
        ConfigError: the text is not valid YAML. The message has the line number.
    """
    try:
        data: object = _Loader(text).get_single_data()
        return data
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = mark.line + 1 if mark else 1
        reason = ", ".join(message for message in (error.context, error.problem) if message)
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        reason = f"the character U+{error.character:04X} is not allowed"
    raise ConfigError(f"{where}: not {expected}: line {line}: {truncate(reason)}")


class _Loader(yaml.SafeLoader):
    """PyYAML's safe loader with the limits above."""

    yaml_constructors: ClassVar = {
        tag: construct for tag, construct in yaml.SafeLoader.yaml_constructors.items() if tag in _ALLOWED_TAGS
    }
    yaml_implicit_resolvers: ClassVar = {
        first_character: [(tag, pattern) for tag, pattern in resolvers if tag in _IMPLICIT_TAGS]
        for first_character, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }

    def __init__(self, text: str) -> None:
        self._depth = 0
        self._sizes: dict[int, int] = {}  # number of values in each finished node, by its id, with aliases expanded
        self._copies = 0  # number of values that aliases have repeated so far
        super().__init__(text)

    def fetch_more_tokens(self) -> None:
        try:
            super().fetch_more_tokens()
        except ValueError:
            raise yaml.MarkedYAMLError(None, None, "an escape beyond \\U0010FFFF", self.get_mark()) from None

    def compose_node(self, parent: yaml.Node | None, index: int | yaml.Node | None) -> yaml.Node:
        event = self.peek_event()
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise _error(f"lists and mappings are nested more than {MAX_DEPTH} levels deep", event)
        node: yaml.Node = super().compose_node(parent, index)
        self._depth -= 1
        if isinstance(event, yaml.AliasEvent):
            if id(node) not in self._sizes:
                raise _error(f"the alias *{event.anchor} is inside the value that it repeats", event)
            self._copies += self._sizes[id(node)]
            if self._copies > MAX_ALIAS_COPIES:
                raise _error(f"aliases repeat more than {MAX_ALIAS_COPIES} values", event)
        else:
            self._sizes[id(node)] = 1 + sum(self._sizes[id(child)] for child in _list_children(node))
        return node

    def compose_mapping_node(self, anchor: str | None) -> yaml.Node:
        node: yaml.Node = super().compose_mapping_node(anchor)
        lines: dict[object, int] = {}
        for key_node, _ in node.value:
            if not isinstance(key_node, yaml.ScalarNode) or key_node.tag == _MERGE_TAG:
                continue
            key = self.construct_object(key_node)
            if key in lines:
                raise _error(f"the key {short_repr(key)} is already on line {lines[key]}; remove one of them", key_node)
            lines[key] = key_node.start_mark.line + 1
        return node

    def compose_scalar_node(self, anchor: str | None) -> yaml.Node:
        node: yaml.Node = super().compose_scalar_node(anchor)
        if node.tag in _NUMBER_TAGS and len(node.value) > MAX_NUMBER_LENGTH:
            raise _error(f"a number with {len(node.value)} characters; put it in quotes if it is a string", node)
        try:
            # JSON writes a character beyond U+FFFF as a pair of escapes.
            node.value = node.value.encode("utf-16", "surrogatepass").decode("utf-16")
        except UnicodeDecodeError:
            raise _error("half of a surrogate pair in a string", node) from None
        if "\0" in node.value:
            raise _error("a NUL character in a string", node)
        return node

    def construct_object(self, node: yaml.Node, deep: bool = False) -> object:
        try:
            value: object = super().construct_object(node, deep=deep)
            return value
        except (ValueError, LookupError, OverflowError):  # such as `!!int ""`
            type_name = node.tag.removeprefix(_TAG_PREFIX)
            raise _error(f"{short_repr(node.value)} is not a valid {type_name}", node) from None


def _list_children(node: yaml.Node) -> list[yaml.Node]:
    """Return the items of a sequence, or the keys and values of a mapping."""
    if isinstance(node, yaml.ScalarNode):
        return []
    if isinstance(node, yaml.SequenceNode):
        return node.value
    return list(chain.from_iterable(node.value))


def _reject_tag(loader: _Loader, node: yaml.Node) -> None:
    tag = node.tag.replace(_TAG_PREFIX, "!!", 1)
    raise _error(f"unknown tag {tag!r}; use null, booleans, numbers, strings, lists and mappings", node)


_Loader.add_constructor(None, _reject_tag)


class _Dumper(yaml.SafeDumper):
    """PyYAML's safe dumper, which also quotes the strings that `_Loader` would read as numbers."""


# `1e-4` is a number in YAML 1.2 and JSON, but a string in YAML 1.1 and PyYAML.
for _class in (_Loader, _Dumper):
    _class.add_implicit_resolver(_FLOAT_TAG, _SCIENTIFIC_NOTATION, list("-+0123456789"))


def dump_yaml(values: object) -> str:
    """Serialize JSON values as YAML that `parse_yaml` reads as the same values. Keys keep their order."""
    return _convert_json_to_yaml(json.dumps(values))


@lru_cache(maxsize=4)  # a run writes its settings with each checkpoint and report
def _convert_json_to_yaml(json_text: str) -> str:
    text: str = yaml.dump(json.loads(json_text), Dumper=_Dumper, sort_keys=False, allow_unicode=True)
    return text


def _error(reason: str, node: yaml.Node | yaml.Event) -> yaml.MarkedYAMLError:
    return yaml.MarkedYAMLError(None, None, reason, node.start_mark)
