"""YAML as raftdiff reads it: what is rejected, on which line, in one short line, and what is read."""

from __future__ import annotations

from itertools import pairwise

import pytest

from raftdiff.cli.main import main
from raftdiff.config.formats import RUN_FORMAT
from raftdiff.config.loading import load_config
from raftdiff.config.yaml_io import MAX_DEPTH, MAX_NUMBER_LENGTH, parse_yaml, read_yaml
from raftdiff.core.errors import ConfigError

LETTERS = "abcdefghi"
BOMB = f"a: &a [{','.join('x' * 9)}]\n" + "".join(
    f"{new}: &{new} [{','.join([f'*{old}'] * 9)}]\n" for old, new in pairwise(LETTERS)
)

REJECTED = [
    ("rounds: 3\nseed: 1\nrounds: 4\n", "line 3: the key 'rounds' is already on line 1; remove one of them"),
    ("model:\n  path: a\n  'path': b\n", "line 3: the key 'path' is already on line 2"),
    ("- {a: 1, a: 2}\n", "line 1: the key 'a' is already on line 1"),
    ("[" * 5000, f"line 1: lists and mappings are nested more than {MAX_DEPTH} levels deep"),
    ("{a: " * 5000, f"line 1: lists and mappings are nested more than {MAX_DEPTH} levels deep"),
    (BOMB, "line 6: aliases repeat more than 100000 values"),
    ("x: &x {a: [b]}\ny: &y [&z [*x, *z]]\n", "line 2: the alias *z is inside the value that it repeats"),
    ("x: &x\n  <<: *x\n", "line 2: the alias *x is inside the value that it repeats"),
    ("seed: " + "9" * 5000, "line 1: a number with 5000 characters"),
    ("seed: " + "1:" * 5000 + "1", "line 1: a number with 10001 characters"),
    ("a: 1\nb: !!binary aGVsbG8=\n", "line 2: unknown tag '!!binary'"),
    ("b: !!set {a, b}\n", "line 1: unknown tag '!!set'"),
    ("b: !!python/object/apply:os.system ['true']\n", "line 1: unknown tag '!!python/object/apply:os.system'"),
    ("b: !!int ''\n", "line 1: '' is not a valid int"),
    ("b: !!bool maybe\n", "line 1: 'maybe' is not a valid bool"),
    ("a: 1\nb: 0x_\n", "line 2: '0x_' is not a valid int"),
    ('a: 1\nb: "\\ud83d"\n', "line 2: half of a surrogate pair"),
    ('a: "\\0"\n', "line 1: a NUL character"),
    ('a: 1\nb: "\\U00110000"\n', "line 2: an escape beyond \\U0010FFFF"),
    ("a: 1\nb: \x07\n", "line 2: the character U+0007 is not allowed"),
    ("a: [1, 2\n", "expected ',' or ']'"),
    ("a: *" + "x" * 100_000, "line 1: found undefined alias"),
    ("? [a]\n: 1\n", "line 1: while constructing a mapping, found unhashable key"),
    ("a: 1\n---\nb: 1\n", "line 2: expected a single document in the stream, but found another document"),
]


@pytest.mark.parametrize(("text", "reason"), REJECTED, ids=[reason[:50] for _, reason in REJECTED])
def test_invalid_yaml_error_names_line(tmp_path, text, reason):
    with pytest.raises(ConfigError) as exc_info:
        parse_yaml(text, where="--option x")
    message = str(exc_info.value)
    assert message.startswith("--option x: not YAML: ") and reason in message
    assert "\n" not in message and len(message) < 500
    path = tmp_path / "run.yaml"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError) as exc_info:
        load_config(path)
    assert str(exc_info.value).startswith(f"{path}: not a YAML file: ") and reason in str(exc_info.value)


def test_valid_yaml_is_parsed():
    read = parse_yaml(
        'name: 2024-99-99\nday: 2024-01-31\nsmile: "\\ud83d\\ude00"\nequals: =\nbase: &base {a: 1, b: 2}\n'
        "merged: {<<: *base, b: 3}\nagain: [*base, *base]\nnumbers: [1, 0x10, 1_000, -2.5, .inf, yes, ~]\n1: one\n",
        where="",
    )
    assert read == {
        "name": "2024-99-99",  # no setting is a date
        "day": "2024-01-31",
        "smile": "\U0001f600",
        "equals": "=",
        "base": {"a": 1, "b": 2},
        "merged": {"a": 1, "b": 3},
        "again": [{"a": 1, "b": 2}] * 2,
        "numbers": [1, 16, 1000, -2.5, float("inf"), True, None],
        1: "one",
    }
    assert parse_yaml("", where="") is None
    assert parse_yaml("9" * MAX_NUMBER_LENGTH, where="") == int("9" * MAX_NUMBER_LENGTH)
    inside = MAX_DEPTH - 1  # the number in it is one level more
    assert parse_yaml("[" * inside + "1" + "]" * inside, where="") is not None


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_file_is_read_as_powershell_writes_it(tmp_path, encoding):
    (tmp_path / "run.yaml").write_bytes("name: café\r\n".encode(encoding))
    assert read_yaml(tmp_path / "run.yaml") == {"name": "café"}


def test_invalid_path_folder_and_encoding_are_rejected(tmp_path):
    (tmp_path / "latin.yaml").write_bytes("a: café".encode("cp1252"))
    for path, reason in (
        (tmp_path, "Is a directory"),
        (tmp_path / "none", "no such file"),
        ("a\0b", "embedded null"),
        (tmp_path / "latin.yaml", "save it as UTF-8"),
    ):
        with pytest.raises(ConfigError, match=reason):
            read_yaml(path)


def test_large_list_of_prompts_is_read(tmp_path):
    path = tmp_path / "run.yaml"
    path.write_text("prompts:\n  source:\n" + "".join(f"  - prompt {i}\n" for i in range(2000)), encoding="utf-8")
    assert len(load_config(path).prompts.source) == 2000


@pytest.mark.integration
@pytest.mark.parametrize("key", ["rounds", "rewards", "model", "prompts"])
def test_large_invalid_value_is_truncated_in_error(tmp_path, key):
    path = tmp_path / "run.yaml"
    path.write_text(f"{key}: {[[i] * 100 for i in range(100)]}\n", encoding="utf-8")
    with pytest.raises(ConfigError) as exc_info:
        load_config(path)
    message = str(exc_info.value)
    assert message.startswith(f"{path}: {key}") and "\n" not in message and len(message) < 10_000


@pytest.mark.parametrize(
    "arguments",
    [
        ["show-config", "{file}"],
        ["compare", "{file}"],
        ["feedback", "{run}", "--judge", "oracle", "--principles", "{file}"],
        ["export", "{corrupt}"],
        ["score", "{run}", "--reward", "clip", "--option", "clip.model={text}"],
    ],
    ids=["run", "compare", "principles", "run folder", "option"],
)
def test_commands_report_invalid_yaml_in_one_line(tmp_path, capsys, arguments):
    text = "a: 1\na: 2\n"
    (tmp_path / "file.yaml").write_text(text, encoding="utf-8")
    for name, content in (("run", f"format: {RUN_FORMAT}\n"), ("corrupt", text)):
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.yaml").write_text(content, encoding="utf-8")
    places = {"file": tmp_path / "file.yaml", "run": tmp_path / "run", "corrupt": tmp_path / "corrupt", "text": text}
    assert main([argument.format(**places) for argument in arguments]) == 2
    output = capsys.readouterr().err.strip()
    assert "line 2: the key 'a' is already on line 1" in output and "\n" not in output, output


def test_unsigned_exponent_is_parsed_as_float():
    assert parse_yaml("[25e2, 2.5e3, 2.5e+3, '2.5e3']", where="here") == [2500.0, 2500.0, 2500.0, "2.5e3"]
