from __future__ import annotations

import io
import time

import pytest

from raftdiff.reporting import display as display_module
from raftdiff.reporting.display import TerminalDisplay
from raftdiff.reporting.progress import Progress
from raftdiff.runtime.processes.terminal import Console
from support.tiny_runs import make_tiny_config


@pytest.mark.parametrize(
    ("ends", "expected"),
    [
        ((None, None), ""),
        ((600, 600), "about 10 min left"),
        ((600, 720), "about 11 min left"),
        ((600, 1800), "10 to 30 min left"),
        ((90, 600), "90 s to 10 min left"),
        ((0, 600), "up to 10 min left"),
        ((0, 0), ""),
    ],
)
def test_time_left_is_a_range_if_further_seeds_may_follow(ends, expected):
    assert Progress(earliest_end=ends[0], latest_end=ends[1]).describe_time_left(0) == expected


def test_time_left_follows_a_stage_that_outlasts_the_forecast():
    progress = Progress(stage="evaluate", done=10, total=40, started_at=0, earliest_end=90, latest_end=90)
    assert progress.describe_time_left(100) == "about 5 min left"


def test_base_model_in_the_final_evaluation_is_not_the_start_of_the_run():
    progress = Progress(stage="evaluate", round=0, is_final=True, done=8, total=96, started_at=0)
    assert progress.describe(5) == "final evaluation · generating with the base model 8/96 (0:05)"


@pytest.fixture
def fast_refresh(monkeypatch):
    monkeypatch.setattr(display_module, "REFRESH_INTERVAL_S", 0.01)


def wait_for(console: Console, text: str) -> bool:
    deadline = time.monotonic() + 10
    while text not in console.file.getvalue() and time.monotonic() < deadline:
        time.sleep(0.01)
    return text in console.file.getvalue()


def test_log_gets_a_line_within_a_minute_even_during_one_batch(tmp_path, fast_refresh):
    console = Console(file=io.StringIO())
    with TerminalDisplay(console, make_tiny_config(tmp_path)) as display:
        display.stage(1, "sample", 8)
        display.advance(4)
        time.sleep(0.1)
        assert console.file.getvalue() == ""
        display._logged_at -= 55
        assert wait_for(console, "round 1/2 · generating 4/8")
    assert len(console.file.getvalue().splitlines()) == 1


@pytest.mark.parametrize(("stage", "hides_downloads"), [("load", False), ("train", True)])
def test_clock_of_a_terminal_moves_without_any_call(tmp_path, fast_refresh, monkeypatch, stage, hides_downloads):
    monkeypatch.setenv("TERM", "xterm")
    console = Console(file=io.StringIO(), force_terminal=True)
    with TerminalDisplay(console, make_tiny_config(tmp_path)) as display:
        display.stage(1, stage, 3)
        assert wait_for(console, "0/3 (0:01)")
        assert display._live.is_started == hides_downloads
