"""Nothing that is not ours is markup or a control sequence in the terminal."""

from __future__ import annotations

import io
import logging
import math
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import rich.console

from raftdiff import build
from raftdiff.cli.feedback import build_label_counts_table
from raftdiff.cli.main import main
from raftdiff.core.errors import escape_control_characters
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.display import TerminalDisplay
from raftdiff.reward_models.function import FunctionReward
from raftdiff.runtime.processes.terminal import Console, LogHandler, Table, to_literal_text
from raftdiff.workflows.feedback import LabelCounts
from support.data import make_round_report
from support.tiny_runs import PROMPTS, make_tiny_config, make_tiny_pipeline

ROOT = Path(__file__).resolve().parents[3]
HOSTILE = ["[/x]", "[r]", "[bold]", ":smile:", "a\x1b[31m\x1b[2Jb", "\x9b2J", "\r\b", "\u202eabc", "\ud800", "[link=x]"]


def read_output(console: rich.console.Console) -> str:
    file = console.file
    assert isinstance(file, io.StringIO)
    return file.getvalue()


def make_terminals(**options) -> list[rich.console.Console]:
    """Ours, and one of rich, which reads markup in texts."""
    return [kind(file=io.StringIO(), width=200, **options) for kind in (Console, rich.console.Console)]


@pytest.mark.parametrize("text", HOSTILE)
def test_text_is_literal_with_control_characters_escaped(text):
    (console, _) = make_terminals()
    console.print(text)
    console.print(text, style="red", soft_wrap=True)
    assert read_output(console) == f"{escape_control_characters(text)}\n" * 2
    read_output(console).encode()


@pytest.mark.parametrize("text", HOSTILE)
@pytest.mark.parametrize("which", [0, 1])
def test_table_text_is_literal(text, which):
    console = make_terminals()[which]
    table = Table(text, "b", title=text)
    table.add_column(text)
    table.add_row(text, to_literal_text(text, style="red"), text)
    console.print(table)
    assert read_output(console).count(escape_control_characters(text)) == 6 and "\x1b" not in read_output(console)


def test_escaping_keeps_words_newlines_and_tabs():
    for text in ("a\tb\nc", "caf\u00e9", "\U0001f468\u200d\U0001f469", "\u05d0\u05d1", "x\u00a0y"):
        assert escape_control_characters(text) == text
    assert escape_control_characters("\x1b\x00\x7f\x85\u2028\ud800") == r"\x1b\x00\x7f\x85\u2028\ud800"


@pytest.mark.parametrize("text", ["[/x]", "[r]", "\x1b[2J"])
def test_status_text_is_literal(text):
    (console, _) = make_terminals(force_terminal=True, color_system=None)
    with console.status(f"loading {text}") as status:
        begun = str(status.renderable.text)
        status.update(f"asking {text}")
        assert [begun, str(status.renderable.text)] == [
            f"loading {escape_control_characters(text)}",
            f"asking {escape_control_characters(text)}",
        ]


@pytest.mark.parametrize("label", HOSTILE[:-2])
def test_reward_labels_in_progress_are_literal(tmp_path, label):
    report = make_round_report(1)
    named = [SimpleNamespace(gains={label: e.gains["reward"]}, judges=[label], failed=0) for e in report.evaluations]
    for console in make_terminals(force_terminal=True, color_system=None):
        with TerminalDisplay(console, make_tiny_config(tmp_path)) as display:
            display.stage(1, f"score by {label}", 4)
            display.advance(2, {"loss": 1.0})
            display._refresh()
            display.on_round_end(SimpleNamespace(**{**vars(report), "evaluations": named}))
            display.log(f"saved {label}")
        assert f"score by {escape_control_characters(label)}" in read_output(console)
        assert re.search(rf" · {re.escape(escape_control_characters(label))} \+\d", read_output(console))
        assert f"saved {escape_control_characters(label)}" in read_output(console)


def test_progress_with_lost_samples_fits_80_columns(tmp_path):
    console = Console(file=io.StringIO(), width=200)
    display = TerminalDisplay(console, make_tiny_config(tmp_path, rounds=240))
    display.on_forecast(100 * 60, 3.5 * 3600, is_final=False)
    display.on_round_end(make_round_report(120))
    summary, failed, skipped = read_output(console).splitlines()
    assert len(summary) <= 80
    assert summary.endswith("100 min to 3.5 h left")
    assert "1 of 16" in failed
    assert "2 of 16" in skipped


@pytest.mark.integration
def test_unscored_held_out_samples_are_reported(tmp_path):
    def fails_for_one_prompt(images, prompts):
        return [math.nan if prompt == PROMPTS[0] else float(i) for i, prompt in enumerate(prompts)]

    config, console = make_tiny_config(tmp_path, rounds=1, max_failed=1.0), Console(file=io.StringIO(), width=200)
    with TerminalDisplay(console, config) as display:
        rewards = {"redness": FunctionReward(fails_for_one_prompt, "redness")}
        result = run_rounds(build(config, pipeline=make_tiny_pipeline(), rewards=rewards, display=display))
    assert read_output(console).count("1 of 4 held-out samples lack a score") == 2
    assert "In round 1, 1 held-out samples lack a score" in result.report_path.read_text(encoding="utf-8")


def test_label_table_is_literal():
    (console, _) = make_terminals()
    console.print(
        build_label_counts_table(
            [LabelCounts(principle="[/x]", pairs=1, decided=1, ties=0, missing=0, consistency=1.0)]
        )
    )
    assert "[/x]" in read_output(console)


def test_logs_and_errors_are_literal(capsys):
    handler = LogHandler()
    handler.console.file = io.StringIO()
    handler.emit(logging.LogRecord("raftdiff", logging.WARNING, "", 0, "judge says %s", ("[/x] \x1b[2J",), None))
    assert r"judge says [/x] \x1b[2J" in read_output(handler.console)

    assert main(["train", "[red]\x1b[2J.yaml"]) == 2
    assert r"[red]\x1b[2J.yaml" in capsys.readouterr().err


def test_rich_markup_apis_are_not_used_directly():
    """Whatever prints does so through `terminal.py`; of rich itself, only the parts of the progress bar."""
    for folder in ("raftdiff", "pipelines", "reward_models", "app", "tools", "benchmarks", "examples"):
        for path in sorted((ROOT / folder).rglob("*.py")):
            found = set(re.findall(r"^\s*(?:from|import) (rich\S*)", path.read_text(encoding="utf-8"), re.MULTILINE))
            progress_bar = {"rich.jupyter", "rich.live", "rich.progress_bar"}
            allowed = {"display.py": progress_bar, "terminal.py": found}.get(path.name, set())
            assert found <= allowed, path
