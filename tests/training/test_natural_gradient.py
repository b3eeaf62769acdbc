"""One natural-gradient step in a round: its length, its average, and where it applies."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

import raftdiff
from raftdiff.assembly.resolve import resolve
from raftdiff.config.recipes import KL_WEIGHT
from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Example, Group, ScoredSample
from raftdiff.loop.trial import run_trial_step
from raftdiff.training.natural_gradient import INITIAL_LENGTH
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


def flatten_b(learner: raftdiff.Learner) -> torch.Tensor:
    return torch.cat([value.flatten() for name, value in learner.policy.adapter_state().items() if "lora_B" in name])


@pytest.mark.integration
def test_round_moves_only_b_and_meets_its_target(tmp_path):
    learner, pairs = start(configure(tmp_path))
    before = learner.policy.adapter_state()
    metrics = learner.train(pairs, round=1)
    changed = [name for name, value in learner.policy.adapter_state().items() if not value.equal(before[name])]
    assert changed
    assert all("lora_B" in name for name in changed)
    assert metrics["drift"] == pytest.approx(TARGET, rel=0.25)
    assert metrics["total_drift"] == pytest.approx(metrics["drift"], rel=1e-3)


@pytest.mark.integration
@pytest.mark.parametrize(("optimizer", "expected"), [("kfac", {"lora_B"}), ("adamw", {"lora_A", "lora_B"})])
def test_trial_step_computes_only_the_gradients_that_training_needs(tmp_path, optimizer, expected):
    run = make_pipeline_run(configure(tmp_path, optimizer=optimizer))
    trained = set()
    for name, weight in run.policy.denoiser.named_parameters():
        if weight.requires_grad:
            weight.register_hook(lambda _, name=name: trained.add(name.split(".")[-3]))
    run_trial_step(run)
    assert trained == expected


@pytest.mark.integration
def test_line_search_ends_at_the_first_trial_near_its_target(tmp_path, monkeypatch):
    monkeypatch.setattr("raftdiff.training.line_search.DRIFT_TOLERANCE", 1e9)
    learner, pairs = start(configure(tmp_path))
    assert learner.train(pairs[:16], round=1)["learning_rate"] == pytest.approx(INITIAL_LENGTH * math.sqrt(TARGET))


@pytest.mark.integration
def test_round_of_few_pairs_has_a_lower_target(tmp_path):
    learner, pairs = start(configure(tmp_path))
    assert learner.train(pairs[:4], round=1)["drift"] == pytest.approx(TARGET / 2, rel=0.25)


@pytest.mark.integration
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_drift_falls_after_the_third_step_that_was_not_undone(tmp_path, precision):
    learner, pairs = start(configure(tmp_path, precision=precision, target_drift=4 * TARGET))
    initial_state = learner.state()
    drifts = [learner.train(pairs[:8], round=round)["drift"] for round in range(1, 7)]
    assert drifts == pytest.approx([4 * TARGET * fraction for fraction in (1, 1, 1, 3 / 4, 3 / 5, 3 / 6)], rel=0.25)
    learner.load_state(initial_state)
    assert learner.train(pairs[:8], round=7)["step_scale"] == 1


@pytest.mark.integration
def test_total_drift_counts_from_the_initial_lora(tmp_path):
    first, pairs = start(configure(tmp_path, target_drift=25 * TARGET))
    first.train(pairs[:16], round=1)
    first.policy.export(tmp_path / "first")
    config = configure(tmp_path, {"name": "dpo"})  # whose loss switches to the reference while A is frozen
    learner, pairs = start(config.model_copy(update={"adapter": AdapterConfig(init_from=str(tmp_path / "first"))}))
    assert learner.train(pairs[:16], round=1)["total_drift"] == pytest.approx(TARGET, rel=0.25)


@pytest.mark.integration
def test_a_gets_no_gradient(tmp_path):
    learner, pairs = start(configure(tmp_path))
    names = set()
    for name, weight in learner.policy.denoiser.named_parameters():
        if weight.requires_grad:
            weight.register_hook(lambda _, name=name: names.add(name))
    learner.train(pairs[:4], round=1)
    assert names
    assert all("lora_B" in name for name in names)
    assert all(weight.requires_grad for weight in learner.policy.parameters())


@pytest.mark.integration
def test_average_favors_late_rounds_and_is_not_sampled(tmp_path):
    learner, pairs = start(configure(tmp_path))
    weights = []
    for round in range(1, 8):
        learner.train(pairs[round : round + 1], round=round)
        weights.append(flatten_b(learner))
    with learner.use_average():
        torch.testing.assert_close(flatten_b(learner), (weights[4] + 2 * weights[5] + 3 * weights[6]) / 6)
    with learner.use_ema():
        assert flatten_b(learner).equal(weights[6])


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


@pytest.mark.parametrize(
    ("settings", "optimizer"),
    [
        ({}, "kfac"),
        ({"adapter": {"init_from": "lora"}}, "kfac"),
        ({"training": {"learning_rate": 1e-4}}, "adamw"),
        ({"algorithm": "rest"}, "kfac"),
        ({"algorithm": "dpo"}, "kfac"),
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
    config = resolve(RunConfig(**settings))
    assert config.training.optimizer == optimizer
    without_kfac = {"image": 0, "text": 0.1}[config.model.modality]
    assert config.algorithm.options["kl_weight"] == (KL_WEIGHT if optimizer == "kfac" else without_kfac)


ADAMW_SETTINGS = [{"betas": (0.8, 0.9)}, {"weight_decay": 0.1}, {"max_grad_norm": 2.0}, {"warmup_steps": 100}]


@pytest.mark.parametrize("settings", ADAMW_SETTINGS)
def test_setting_of_adamw_does_not_change_the_recipe_unasked(settings):
    [name] = settings
    with pytest.raises(ConfigError, match=rf"training\.{name}: .*training\.optimizer"):
        resolve(RunConfig(training=settings))
    assert resolve(RunConfig(training=settings | {"optimizer": "adamw"})).training.optimizer == "adamw"


@pytest.mark.parametrize("settings", [*ADAMW_SETTINGS, {"learning_rate": 1e-4}])
def test_kfac_gives_no_setting_of_adamw_another_meaning(settings):
    [name] = settings
    with pytest.raises(ValueError, match=rf"training\.{name}"):
        RunConfig(training=settings | {"optimizer": "kfac"})


def test_kfac_rejects_what_it_would_ignore():
    with pytest.raises(ValueError, match=r"adapter\.method: dora"):
        RunConfig(training={"optimizer": "kfac"}, adapter={"method": "dora"})


def test_policy_without_a_lora_is_rejected(tmp_path):
    config = make_tiny_config(tmp_path, training={"optimizer": "kfac", "learning_rate": "auto"})
    run = make_three_weights_run(config)
    with pytest.raises(ConfigError, match=r"training\.learning_rate: auto needs an ImagePolicy"):
        make_learner(run.policy, run.algorithm, run.config.training, seed=0)


@pytest.mark.integration
def test_state_keeps_the_spread_of_the_first_round_whose_scores_varied(tmp_path):
    def update(learner, scores):
        scored = [
            ScoredSample(sample=pair.sample, scores={"r": score}, objectives={"r": score}, reward=score)
            for pair, score in zip(pairs, scores, strict=False)
        ]
        return learner.update([Group(prompt=scored[0].sample.prompt, samples=tuple(scored))])

    first, pairs = start(configure(tmp_path))
    update(first, [0.0, 0.0])
    update(first, [0.0, 6.0])
    second, _ = start(configure(tmp_path))
    second.load_state(first.state())
    metrics = update(second, [5.0, 7.0])
    assert metrics["saturation"] == pytest.approx(3)
    assert metrics["gain"] == 4
    assert metrics["kl_penalty"] == pytest.approx(KL_WEIGHT * 4 * max(0.2 * 3, 0.6 * metrics["correlation"]))
