"""`minutes` ends a run in time. The clock of these tests advances only with the work of the model."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import AlgorithmConfig
from raftdiff.core.types import Example, Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.result import Result
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.storage.metrics import read_finished_reports
from support.cli import run_cli
from support.tiny_runs import (
    RecordingDisplay,
    SlowWeights,
    make_three_weights_run,
    make_tiny_config,
    read_exported_adapter,
)

pytestmark = pytest.mark.integration


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that trains for some seconds, and returns the result, the time taken and the messages."""

    def train(seconds: float | None, *, resume: bool = False, name: str = "run", examples=(), **settings):
        policy = SlowWeights()
        monkeypatch.setattr("time.monotonic", lambda: policy.seconds)
        monkeypatch.setattr("time.perf_counter", lambda: policy.seconds)
        settings = {"rounds": 6, "evaluation": {"early_stopping": False}} | settings
        config = make_tiny_config(tmp_path, name=name, minutes=seconds and seconds / 60, **settings)
        display = RecordingDisplay()
        run = replace(make_three_weights_run(config, policy=policy, display=display, data=examples), start_time=0.0)
        return run_rounds(run, resume=resume), policy.seconds, "\n".join(display.messages)

    return train


def test_run_ends_between_rounds_and_resumes_to_the_same_adapter(train):
    whole, whole_s, _ = train(None, name="whole")
    result, seconds, messages = train(whole_s / 2)
    assert whole_s / 4 < seconds <= whole_s / 2
    assert result.reports[-1].evaluations
    assert "continue with `raftdiff resume" in messages

    resumed, _, _ = train(None, resume=True)
    assert [report.training for report in resumed.reports] == [report.training for report in whole.reports]


def assert_same_run(resumed: Result, whole: Result) -> None:
    assert [report.training for report in resumed.reports] == [report.training for report in whole.reports]
    assert [report.requested for report in resumed.reports] == [report.requested for report in whole.reports]
    assert [report.evaluations for report in resumed.reports] == [report.evaluations for report in whole.reports]
    assert read_exported_adapter(resumed.config.folder) == read_exported_adapter(whole.config.folder)


def test_first_round_takes_fewer_prompts_if_its_samples_would_not_fit_and_resumes_with_all(train):
    settings = {"rounds": 2, "sampling": {"samples_per_prompt": 40}}
    result, seconds, messages = train(180, **settings)
    assert seconds <= 180
    assert "round 1 takes 2 of its 4 prompts" in messages
    assert [report.requested for report in result.reports] == [0, 80]

    resumed, resumed_s, _ = train(None, resume=True, **settings)
    whole, whole_s, _ = train(None, name="whole", **settings)
    assert_same_run(resumed, whole)
    assert resumed_s <= whole_s - 80
    assert count_training_passes(resumed.reports) == count_training_passes(whole.reports)


def make_example(color: float, other: float | None = None) -> Example:
    sample = Sample(id=f"data-{color}", prompt=Prompt(text="red"), seed=0, latents=torch.full((3, 2, 2), color))
    return Example(sample=sample, others=() if other is None else (make_example(other),))


LONG_ROUNDS = {
    "examples": {"algorithm": {"name": "sft"}},
    "votes": {"algorithm": {"name": "dpo", "options": {"source": "offline"}}},
    "samples": {"sampling": {"samples_per_prompt": 12}},
    "log-ratios": {"algorithm": {"name": "raft", "options": {"kl_weight": 20.0}}},
    "ema": {"training": {"steps": 40, "ema_decay": 0.9, "save_every_steps": 3}, "evaluation": {"every": 5}},
}


@pytest.mark.parametrize("case", LONG_ROUNDS)
def test_rounds_that_were_cut_short_are_completed(train, case: str):
    settings = {"rounds": 2, "training": {"steps": 40}} | LONG_ROUNDS[case]
    data = {"examples": [make_example(1.0), make_example(2.0)], "votes": [make_example(1.0, -1.0)]}.get(case, ())
    if data:
        settings["data"] = {"path": "unused"}
    whole, _, _ = train(None, name="whole", examples=data, **settings)

    for name, next_limit in (("resumed-once", None), ("resumed-often", 60)):
        result, _, messages = train(60, name=name, examples=data, **settings)
        assert result.reports[1].training["steps"] < 40
        assert result.exported.round == 1
        assert result.exported.evaluations
        for _ in range(20):
            if "raftdiff resume" not in messages:
                break
            result, _, messages = train(next_limit, resume=True, name=name, examples=data, **settings)
        assert [report.training["steps"] for report in result.reports[1:]] == [40, 40]
        assert read_exported_adapter(result.config.folder) == read_exported_adapter(whole.config.folder)
        assert [report.training for report in result.reports] == [report.training for report in whole.reports]


def interrupt_training(display: RecordingDisplay, round: int, name: str, total: int) -> None:
    if name == "train":
        raise KeyboardInterrupt


def test_run_can_be_opened_while_its_last_round_is_being_completed(train, monkeypatch):
    result, _, _ = train(60, training={"steps": 40})
    with monkeypatch.context() as patch:
        patch.setattr(RecordingDisplay, "stage", interrupt_training)
        with pytest.raises(KeyboardInterrupt):
            train(None, resume=True, training={"steps": 40})
    assert [report.round for report in read_finished_reports(result.config.folder)] == [0]


def test_long_training_ends_early(train):
    result, seconds, messages = train(200, training={"steps": 500})
    assert 150 < seconds <= 200
    assert "round 1 stops training early" in messages
    assert 0 < result.reports[1].training["steps"] < 500
    assert result.exported.round == 1


def test_limit_below_the_evaluations_still_gives_a_lora(train):
    result, _, _ = train(1)
    assert [report.round for report in result.reports] == [0, 1]
    assert result.reports[1].training["steps"] == 1


def test_plan_reports_rounds_within_limit_and_warns_of_long_evaluations():
    output = " ".join(run_cli("plan", "--preset", "sdxl-taste", "--gpu", "RTX 4090", "--minutes", "10").out.split())
    assert "at most 10 min, for up to" in output
    assert "of the 10 minutes" in output


@pytest.mark.parametrize("preset", ["sdxl-taste", "sd15-aesthetic", "flux-pickscore", "anima"])
def test_presets_take_reward_gradients_by_name(preset):
    config = load_preset(preset)
    config = config.model_copy(update={"algorithm": AlgorithmConfig(name="reward-gradient")})
    assert build_algorithm(config).needs_reward_gradients
