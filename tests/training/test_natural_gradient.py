"""One natural-gradient step in a round: its length, its agreement, and where it applies."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

import raftdiff
from raftdiff.assembly.resolve import resolve
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Example
from raftdiff.loop.rounds import run_rounds
from raftdiff.training.natural_gradient import choose_length
from support.algorithms import make_learner
from support.tiny_runs import make_pipeline_run, make_three_weights_run, make_tiny_config

TARGET = 0.002


def configure(output: Path, algorithm: Any = None, model: Any = None, **training: Any) -> RunConfig:
    training = {"learning_rate": "auto", "target_drift": TARGET, "steps": None, "timesteps": "balanced"} | training
    algorithm = algorithm or {"options": {"baseline": True}}
    return make_tiny_config(output, algorithm=algorithm, training=training, model=model or {})


def start(config: RunConfig) -> tuple[raftdiff.Learner, list[Example]]:
    """Return a learner, and 32 pairs whose winner is its loser with brighter latents."""
    run = make_pipeline_run(config)
    samples = run.policy.sample(list(run.prompts) * 8, range(32))
    pairs = []
    for index, sample in enumerate(samples):
        winner = replace(sample, id=f"winner-{index}", latents=sample.latents + 10)
        pairs.append(Example(sample=winner, others=(Example(sample=replace(sample, id=f"loser-{index}")),)))
    return raftdiff.Learner(run.policy, run.algorithm, run.config, samples), pairs


def reverse(pair: Example) -> Example:
    return Example(sample=pair.others[0].sample, others=(Example(sample=pair.sample),))


def flatten_b(learner: raftdiff.Learner) -> torch.Tensor:
    return torch.cat([value.flatten() for name, value in learner.policy.adapter_state().items() if "lora_B" in name])


@pytest.mark.parametrize(
    ("trials", "expected"),
    [
        ([(1.0, 0.4)], 0.5),
        ([(2.0, 25.6), (1.0, 1.6)], 0.5),  # the drift has the exponent 4
        ([(2.0, 0.5), (1.0, 0.4)], 0.5),  # an exponent below 2 is noise
        ([(1.0, 1e-9)], 3.0),
        ([(1.0, 0.0)], 3.0),  # lost in rounding
        ([(1.0, math.nan)], 1 / 3),  # the model overflows
    ],
)
def test_length_meets_the_target_on_a_power_law(trials, expected):
    assert choose_length(trials, 0.1) == pytest.approx(expected)


@pytest.mark.integration
def test_round_moves_only_b_and_meets_its_target(tmp_path):
    learner, pairs = start(configure(tmp_path))
    before = learner.policy.adapter_state()
    metrics = learner.train(pairs, round=1)
    changed = [name for name, value in learner.policy.adapter_state().items() if not value.equal(before[name])]
    assert changed
    assert all("lora_B" in name for name in changed)
    assert metrics["drift"] == pytest.approx(TARGET, rel=0.25)
    assert "agreement" not in metrics


@pytest.mark.integration
def test_line_search_ends_at_the_first_trial_near_its_target(tmp_path):
    learner, pairs = start(configure(tmp_path))
    trainer = learner.trainer
    get_batch = trainer.prepare_round(pairs[:4], 1, learner.compute_round_size(4), first_step=0)
    trainer.step(get_batch(0), [0.0], round=1, step=0)
    drifts = iter([4 * TARGET, 1.1 * TARGET])
    norms = []

    def measure_drift() -> float:
        norms.append(float(flatten_b(learner).norm()))
        return next(drifts)

    assert trainer.take_step(1.0, measure_drift)["drift"] == 1.1 * TARGET
    assert norms == pytest.approx([2 * norms[1], float(flatten_b(learner).norm())])


@pytest.mark.integration
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("sign", [1, -1])
def test_agreement_has_the_sign_of_what_new_pairs_want(tmp_path, precision, sign):
    learner, pairs = start(configure(tmp_path, precision=precision))
    learner.train(pairs[:16], round=1)
    assert "agreement" not in learner.train(pairs[:16], round=2)  # the last step is left out
    metrics = learner.train(pairs[16:] if sign > 0 else [reverse(pair) for pair in pairs[16:]], round=3)
    assert sign * metrics["agreement"] > 1.5
    assert metrics["step_scale"] > 1 if sign > 0 else metrics["step_scale"] < 1


@pytest.mark.integration
@pytest.mark.parametrize("settings", [{"micro_batch_size": 1}, {"model": {"gradient_checkpointing": True}}])
def test_step_does_not_depend_on_how_memory_is_saved(tmp_path, settings):
    steps = []
    for config in (configure(tmp_path), configure(tmp_path, **settings)):
        learner, pairs = start(config)
        learner.train(pairs[:8], round=1)
        steps.append(flatten_b(learner))
    assert (steps[1] - steps[0]).norm() < 0.01 * steps[0].norm()


@pytest.mark.integration
@pytest.mark.parametrize("saved_step", [1, 4])
def test_round_resumes_from_any_batch_to_the_bit(tmp_path, saved_step):
    learner, pairs = start(configure(tmp_path))
    learner.train(pairs[:8], round=1)
    learner.train(pairs[16:24], round=2)
    states = {}
    expected = learner.train(pairs[8:16], round=3, after_step=lambda step, _: states.update({step: learner.state()}))
    resumed, _ = start(configure(tmp_path))
    resumed.load_state(states[saved_step])
    assert resumed.train(pairs[8:16], round=3, first_step=saved_step) == expected
    torch.testing.assert_close(resumed.state(), learner.state(), rtol=0, atol=0)


@pytest.mark.integration
def test_round_without_a_gradient_leaves_the_weights_alone(tmp_path):
    learner, pairs = start(configure(tmp_path))
    metrics = learner.train([replace(pair, weight=0.0) for pair in pairs[:4]], round=1)
    assert metrics["learning_rate"] == 0
    assert not flatten_b(learner).any()


@pytest.mark.integration
def test_samples_that_were_trained_on_give_no_agreement(tmp_path):
    config = configure(tmp_path, {"name": "rest", "options": {"baseline": True, "gate": False}}, steps=4)
    report = run_rounds(make_pipeline_run(config)).reports[2]
    assert report.phase.improve == 1
    assert report.training["steps"] == 4
    assert "agreement" not in report.training
    assert report.training["step_scale"] == pytest.approx(report.phase.lr_scale * math.sqrt(report.selected / 16))


@pytest.mark.parametrize(
    ("settings", "optimizer"),
    [
        ({}, "kfac"),
        ({"adapter": {"init_from": "lora"}}, "kfac"),
        ({"training": {"learning_rate": 1e-4}}, "adamw"),
        ({"training": {"weight_decay": 0.1}}, "adamw"),
        ({"training": {"optimizer": "adamw"}}, "adamw"),
        ({"adapter": {"method": "full"}}, "adamw"),
        ({"adapter": {"method": "dora"}}, "adamw"),
        ({"adapter": {"text_encoders": True}}, "adamw"),
        ({"algorithm": {"options": {"baseline": False}}}, "adamw"),
        ({"model": {"modality": "text"}}, "adamw"),
        ({"sampling": {"num_inference_steps": 4}}, "adamw"),
        ({"sampling": {"num_inference_steps": 4}, "training": {"optimizer": "kfac"}}, "kfac"),
        ({"sampling": {"num_inference_steps": 4}, "training": {"timesteps": "balanced"}}, "kfac"),
        ({"rewards": ["preference"], "data": {"path": "votes.parquet"}}, "adamw"),
    ],
)
def test_kfac_is_the_default_where_it_helps_and_ignores_no_setting(settings, optimizer):
    training = resolve(RunConfig(**settings)).training
    assert training.optimizer == optimizer
    assert (training.schedule == "agreement") == (optimizer == "kfac")


def test_kfac_rejects_what_it_would_ignore():
    with pytest.raises(ValueError, match=r"adapter\.method: dora"):
        RunConfig(training={"optimizer": "kfac"}, adapter={"method": "dora"})


@pytest.mark.parametrize(("name", "value"), [("schedule", "agreement"), ("optimizer", "kfac")])
def test_policy_without_a_lora_is_rejected(tmp_path, name, value):
    run = make_three_weights_run(make_tiny_config(tmp_path, training={name: value}))
    with pytest.raises(ConfigError, match=rf"training\.{name}"):
        make_learner(run.policy, run.algorithm, run.config.training, seed=0)
