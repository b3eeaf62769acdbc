"""`minutes` ends a run in time. The clock of these tests advances only with the work of the model."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import AlgorithmConfig
from raftdiff.loop.rounds import run_rounds
from support.cli import run_cli
from support.tiny_runs import RecordingDisplay, ThreeWeights, make_three_weights_run, make_tiny_config


class SlowWeights(ThreeWeights):
    """Takes a second for each sample that it generates or trains on."""

    seconds = 0.0

    def sample(self, prompts, seeds, **options):
        self.seconds += len(prompts)
        return super().sample(prompts, seeds, **options)

    def per_sample_loss(self, samples, noise):
        self.seconds += len(samples)
        return super().per_sample_loss(samples, noise)


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that trains for some seconds, and returns the result, the time taken and the messages."""

    def train(seconds: float | None, *, resume: bool = False, name: str = "run", **settings):
        policy = SlowWeights()
        clock = SimpleNamespace(monotonic=lambda: policy.seconds, perf_counter=lambda: policy.seconds)
        monkeypatch.setattr("raftdiff.loop.time_limit.time", clock)
        monkeypatch.setattr("raftdiff.runtime.cost_tracker.time", clock)
        settings = {"rounds": 6, "evaluation": {"early_stopping": False}} | settings
        config = make_tiny_config(tmp_path, name=name, minutes=seconds and seconds / 60, **settings)
        display = RecordingDisplay()
        run = replace(make_three_weights_run(config, policy=policy, display=display), start_time=0.0)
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


def test_first_round_takes_fewer_prompts_if_its_samples_would_not_fit(train):
    settings = {"sampling": {"samples_per_prompt": 40}}
    result, seconds, messages = train(180, **settings)
    assert seconds <= 180
    assert "round 1 takes 2 of its 4 prompts" in messages
    assert result.reports[1].requested == 80

    resumed, _, _ = train(None, resume=True, rounds=2, **settings)
    assert resumed.reports[2].requested == 160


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


def test_plan_reports_fraction_within_limit_and_warns_of_long_evaluations():
    output = " ".join(run_cli("plan", "--preset", "sdxl-taste", "--gpu", "RTX 4090", "--minutes", "10").out.split())
    assert "10 min for about" in output
    assert "of the 10 minutes" in output


@pytest.mark.parametrize("preset", ["sdxl-taste", "sd15-aesthetic", "flux-pickscore", "anima"])
def test_presets_take_reward_gradients_by_name(preset):
    config = load_preset(preset)
    sampling = config.sampling.model_copy(update={"pruning": "auto"})
    config = config.model_copy(update={"algorithm": AlgorithmConfig(name="reward-gradient"), "sampling": sampling})
    assert build_algorithm(config).needs_reward_gradients
    assert resolve(config).sampling.pruning == []
