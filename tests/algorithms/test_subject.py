"""Supervised training on example images, then reward gradients, in one run."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

import raftdiff
from raftdiff.assembly.checks import check_run
from raftdiff.assembly.recipe import apply_recipe
from raftdiff.config.loading import list_presets, load_preset
from raftdiff.config.overrides import override_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.loop.drift import INITIAL_LEARNING_RATE
from raftdiff.loop.run import LoggingDisplay
from raftdiff.planning.probe import build_measured_plan
from raftdiff.runtime.interrupts import Interrupted
from raftdiff.storage.checkpoints import CheckpointManager
from support.references import RED, TOY_REFERENCE_REWARDS, write_examples
from support.tiny_runs import make_pipeline_run, make_tiny_config

SFT_STEPS = 3
SFT_RATE = 5e-3


@pytest.fixture(scope="module")
def examples(tmp_path_factory) -> Path:
    return write_examples(tmp_path_factory.mktemp("examples") / "images", 5, RED)


def configure(output: Path, examples: Path, algorithm: str = "subject", rounds: int = 2) -> RunConfig:
    training = {"steps": SFT_STEPS, "learning_rate": SFT_RATE, "ema_decay": 0.5, "save_every_steps": 1}
    config = make_tiny_config(
        output, algorithm=algorithm, rounds=rounds, references=examples, training=training, **TOY_REFERENCE_REWARDS
    )
    return override_config(config, evaluation={"every": 2})


@pytest.fixture(scope="module")
def finished(tmp_path_factory, examples):
    return raftdiff.run_rounds(make_pipeline_run(configure(tmp_path_factory.mktemp("run"), examples)))


def read_adapter(result, round: int) -> dict[str, torch.Tensor]:
    return CheckpointManager(result.config.paths.checkpoints).load(round).tensors("adapter")


def test_first_round_equals_sft(finished, examples, tmp_path):
    sft = raftdiff.run_rounds(make_pipeline_run(configure(tmp_path, examples, "sft", rounds=1)))
    torch.testing.assert_close(read_adapter(finished, 1), read_adapter(sft, 1), rtol=0, atol=0)


def test_training_settings_apply_to_first_round_alone(finished):
    _, first, second = finished.reports
    assert (first.selected, first.training["steps"]) == (4, SFT_STEPS)
    assert first.training["learning_rate"] == pytest.approx(SFT_RATE)
    assert "drift" not in first.training
    assert first.evaluations  # although `every` is 2
    assert second.training["steps"] == second.selected != SFT_STEPS
    assert {"reward", "drift"} <= second.training.keys()


class StopAtStep(LoggingDisplay):
    """Records the learning rates, and stops the run after a number of optimizer steps."""

    def __init__(self, num_steps: int):
        self.num_steps = num_steps
        self.rates: list[float] = []

    def advance(self, count=1, metrics=None):
        if metrics:
            self.rates.append(metrics["learning_rate"])
            if len(self.rates) == self.num_steps:
                raise Interrupted(2, "stopped")


@pytest.mark.parametrize("num_steps", [2, SFT_STEPS + 1, SFT_STEPS + 2])
def test_resumes_in_either_stage(finished, examples, tmp_path, num_steps):
    config = configure(tmp_path, examples)
    display = StopAtStep(num_steps)
    with pytest.raises(Interrupted):
        raftdiff.run_rounds(replace(make_pipeline_run(config), display=display))
    assert display.rates[: SFT_STEPS + 1] == [*[SFT_RATE] * SFT_STEPS, INITIAL_LEARNING_RATE][:num_steps]
    resumed = raftdiff.run_rounds(make_pipeline_run(config), resume=True)
    torch.testing.assert_close(read_adapter(resumed, 2), read_adapter(finished, 2), rtol=0, atol=0)


def test_second_stage_has_new_optimizer(finished):
    counters = CheckpointManager(finished.config.paths.checkpoints).load(2).tensors("counters")
    assert counters["steps_done"] == finished.reports[2].training["steps"]


def test_probe_measures_both_stages(examples, tmp_path):
    plan = build_measured_plan(make_pipeline_run(configure(tmp_path, examples)))
    assert plan.passes["sft"] == 3
    assert plan.passes["train"] > 3
    assert plan.total_seconds > 0


def test_needs_examples():
    with pytest.raises(ConfigError, match="--references"):
        check_run(RunConfig(algorithm="subject", rewards=["clip"]))


@pytest.mark.parametrize(("algorithm", "steps"), [("subject", 500), ("sft", 125)])
def test_recipe_has_500_supervised_steps(examples, algorithm, steps):
    training = apply_recipe(RunConfig(algorithm=algorithm, references=examples)).training
    assert (training.steps, training.batch_size, training.timesteps) == (steps, 4, "auto")
    in_epochs = RunConfig(algorithm=algorithm, references=examples, training={"epochs": 3})
    assert apply_recipe(in_epochs).training.steps is None


@pytest.mark.parametrize("name", [name for name in list_presets() if "/" in load_preset(name).model.path])
def test_large_presets_take_it(examples, name):
    changes = {"algorithm": "subject", "references": examples, "data": None}
    assert check_run(RunConfig.model_validate(load_preset(name).model_dump() | changes)).starts_on_data
