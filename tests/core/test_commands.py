"""Commands in messages can be pasted into the user's shell."""

from __future__ import annotations

import ast
import json
import logging
import re
import subprocess
import sys
from pathlib import Path, PureWindowsPath

import pytest

from raftdiff.config.schema import RunConfig
from raftdiff.core.commands import format_command, format_pip_install
from raftdiff.runtime.processes.terminal import LogHandler

ROOT = Path(__file__).parents[2]
# A command that is followed by a value (`{}` or `%s`), or by a quote that cmd does not know.
HANDWRITTEN_COMMAND = re.compile(r"((^|`)raftdiff( [a-z-]+){1,2}|pip install( --[a-z-]+)*) (\{\}|%s|')")


def test_shell_passes_the_arguments_on():
    arguments = ["My Drive/runs", "Tom's", 'a "b"', "$x & (y)", "[1, 2]", "", "föö", "C:\\a b\\"]
    command = format_command(sys.executable, "-c", "import json, sys; print(json.dumps(sys.argv[1:]))", *arguments)
    assert json.loads(subprocess.check_output(command, shell=True)) == arguments


@pytest.mark.parametrize(
    ("environment", "argument", "expected"),
    [
        ({}, PureWindowsPath("runs/demo"), r"runs\demo"),
        ({}, PureWindowsPath("G:/My Drive/runs"), r'"G:\My Drive\runs"'),
        ({}, "R&D", '"R&D"'),
        ({}, "Tom's", '"Tom\'s"'),
        ({}, '--a=["b"]', '"--a=[""b""]"'),
        ({}, "My Drive\\", r'"My Drive\\"'),
        ({}, "Tom's $5", "'Tom''s $5'"),
        ({"PROMPT": "$P$G"}, "Tom's $5", '"Tom\'s $5"'),
        ({"MSYSTEM": "MINGW64"}, PureWindowsPath("runs/demo"), r"'runs\demo'"),
    ],
)
def test_arguments_are_quoted_for_windows_shells(monkeypatch, environment, argument, expected):
    for name in ("PROMPT", "MSYSTEM"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        command = format_command("raftdiff", argument)
    assert command == f"raftdiff {expected}"


@pytest.mark.parametrize(("platform", "expected"), [("linux", "'raftdiff[app]'"), ("win32", '"raftdiff[app]"')])
def test_extra_is_quoted(monkeypatch, platform, expected):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", platform)
        command = format_pip_install("raftdiff[app]")
    assert command == f"pip install {expected}"


def test_path_is_not_taken_for_an_option():
    assert format_command("raftdiff", "resume", Path("-run"), "--rounds", 2) == "raftdiff resume ./-run --rounds 2"


@pytest.mark.parametrize(("reward", "options"), [("jpeg", ""), ("mine.py:score", " --allow-code")])
def test_command_of_a_run_allows_its_code(reward, options):
    config = RunConfig.model_validate({"evaluation": {"held_out_rewards": [{"name": reward}]}})
    assert config.format_command("resume", "run") == f"raftdiff resume run{options}"


def test_warning_stays_on_one_line(capsys):
    message = f"run `raftdiff resume {'long/' * 100}`"
    LogHandler().emit(logging.makeLogRecord({"msg": message, "levelname": "WARNING"}))
    assert capsys.readouterr().err == f"WARNING  {message}\n"


def test_no_message_quotes_a_command_itself():
    found = []
    for folder in ("raftdiff", "app", "pipelines", "reward_models"):
        for file in (ROOT / folder).rglob("*.py"):
            for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
                parts = node.values if isinstance(node, ast.JoinedStr) else [node]
                text = "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
                if HANDWRITTEN_COMMAND.search(text):
                    found.append(f"{file.relative_to(ROOT)}: {text}")
    assert found == []
