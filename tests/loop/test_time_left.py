"""Every stage counts its items, and the time left is that of the whole run."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest

from raftdiff.assembly.build import build
from raftdiff.config.comparison import merge_settings
from raftdiff.config.loading import load_preset, parse_config
from raftdiff.core.types import Prompt, StageCost
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.time_left import count_interim_samples, estimate_sample_seconds
from raftdiff.reporting.progress import ROUND_STAGES, RUN_STAGES
from raftdiff.stages.context import LoggingDisplay
from support.tiny_runs import SlowWeights, make_pipeline_run, make_three_weights_run, make_tiny_config

pytestmark = pytest.mark.integration

TOLERANCE = 0.3
HELD_OUT = [Prompt(text=f"prompt {index}") for index in range(12)]


@dataclass
class Count:
    stage: str
    total: int
    done: int = 0


class CountingDisplay(LoggingDisplay):
    """Records the items of each stage, and the time of each forecast on a clock."""

    def __init__(self, clock: Callable[[], float] = time.monotonic):
        self.clock = clock
        self.counts: list[Count] = []
        self.forecasts: list[tuple[float, float, float]] = []

    def stage(self, round, name, total):
        self.counts.append(Count(name, total))

    def advance(self, count=1, metrics=None):
        self.counts[-1].done += count

    def on_forecast(self, min_seconds, max_seconds, *, is_final):
        self.forecasts.append((self.clock(), min_seconds, max_seconds))

    def list_errors(self, min_truth_s: float = 1.0) -> list[float]:
        """Return how far each forecast lies from the time that has passed since, relative to that."""
        truths = [(self.clock() - at, low, high) for at, low, high in self.forecasts]
        return [min(max(truth, low), high) / truth - 1 for truth, low, high in truths if truth >= min_truth_s]


def test_every_stage_counts_up_to_its_total(tmp_path):
    display = CountingDisplay()
    algorithm = {"name": "raft", "options": {"kl_weight": 0.1}}
    config = make_tiny_config(tmp_path, algorithm=algorithm, evaluation={"other_prompts": ["a cup", "a tree"]})
    run_rounds(make_pipeline_run(config, display=display))
    assert [count for count in display.counts if not 0 < count.done == count.total] == []
    stages = {count.stage for count in display.counts}
    assert stages == {"load", "trial", "sample", "score", "log-ratio", "train", "evaluate", "score held-out", "export"}
    assert stages <= {*RUN_STAGES, *ROUND_STAGES}


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that trains on a clock that advances only with the work of the model."""

    def train(*, resume: bool = False, **settings):
        policy = SlowWeights()
        monkeypatch.setattr(time, "perf_counter", lambda: policy.seconds)
        display = CountingDisplay(lambda: policy.seconds)
        settings["evaluation"] = {"early_stopping": False} | settings["evaluation"]
        config = make_tiny_config(tmp_path, **{"rounds": 8} | settings)
        run = replace(make_three_weights_run(config, policy=policy, display=display), held_out=HELD_OUT)
        return run_rounds(run, resume=resume), display

    return train


LONG_EVALUATIONS = {"every": 3, "seeds_per_prompt": 4, "max_final_seeds": 4}


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"algorithm": "rest", "sampling": {"samples_per_prompt": 32}},  # only the first round of four samples
        {"rounds": 1000, "budget": 200},
    ],
    ids=["raft", "rest", "budget"],
)
def test_time_left_includes_the_evaluations(train, settings):
    _, display = train(evaluation=LONG_EVALUATIONS, **settings)
    assert len(display.list_errors()) >= 6
    assert max(map(abs, display.list_errors())) <= TOLERANCE
    assert all(low == high for _, low, high in display.forecasts)


def test_time_left_is_a_range_if_further_seeds_may_follow(train):
    _, display = train(evaluation={"every": 4, "seeds_per_prompt": 2, "max_final_seeds": 12})
    _, low, high = display.forecasts[0]
    assert high - low == pytest.approx(2 * len(HELD_OUT) * 10, rel=0.1)  # both models
    assert max(map(abs, display.list_errors())) <= TOLERANCE


def test_resumed_run_knows_its_time_left_at_once(train):
    train(rounds=3, evaluation=LONG_EVALUATIONS)
    _, display = train(resume=True, evaluation=LONG_EVALUATIONS)
    assert display.forecasts[0][0] < 8  # only the trial step has run
    assert abs(display.list_errors()[0]) <= TOLERANCE


def test_cached_base_images_do_not_distort_the_pace(train):
    base, first, *_ = train(rounds=2, evaluation={"every": 2, "seeds_per_prompt": 10})[0].reports
    assert count_interim_samples([base]) == 120
    # An image takes 10 passes of 0.1 s, and 0.5 s to score. Only 4 were generated.
    base = replace(base, costs=(StageCost(stage="evaluate", seconds=4 + 120 * 0.5, passes=40, decodes=4),))
    first = replace(first, costs=(StageCost(stage="sample", seconds=8, passes=80, decodes=8),))
    assert estimate_sample_seconds([base, first]) == pytest.approx(1.5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("preset", "changes"),
    [("demo", {}), ("demo", {"algorithm": "rest", "rounds": 8}), ("demo-text", {"rounds": 12})],
    ids=["demo", "rest", "text"],
)
def test_time_left_of_the_demos_is_within_the_tolerance(tmp_path, monkeypatch, preset, changes):
    # CPU time stands in for the clock of an idle machine.
    monkeypatch.setattr(time, "perf_counter", time.process_time)
    values = merge_settings(load_preset(preset).model_dump(mode="json"), changes, {"output": str(tmp_path)})
    display = CountingDisplay(time.process_time)
    run_rounds(build(parse_config(values, where=preset), display=display))
    print([[round(seconds) for seconds in (time.process_time() - at, *ends)] for at, *ends in display.forecasts])
    errors = display.list_errors(min_truth_s=15)  # the export takes a few seconds
    assert errors
    assert max(map(abs, errors)) <= TOLERANCE
