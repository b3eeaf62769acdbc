"""DiffusionNFT: towards good samples, away from bad ones, and nowhere where all are alike."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from diffusers import FlowMatchEulerDiscreteScheduler

from raftdiff.algorithms.nft import Nft
from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Batch, Example, Group, Phase, Prompt, Sample, ScoredSample, TrainingNoise
from raftdiff.functional.losses import diffusion_nft_loss
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.diffusion.schedule import NoiseSchedule
from support import tiny_models
from support.tiny_runs import (
    Denoiser,
    copy_run,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    read_exported_adapter,
)


def make_row(*values: float) -> torch.Tensor:
    return torch.tensor([values], dtype=torch.float64)


# -- the loss ----------------------------------------------------------------------------------------------------------


def test_loss_matches_hand_computed_values():
    """rho = 2.5 / 10 + 1/2; x_plus = (1.75, 2), x_minus = (1.25, 2): off x_0 = (1, 3) by (.75, -1) and (.25, -1)."""
    loss_B, metrics = diffusion_nft_loss(
        make_row(1.0, 3.0), make_row(2.0, 2.0), make_row(1.5, 2.0), torch.tensor([2.5]), beta=0.5, max_advantage=5.0
    )
    positive, negative = (0.5625 + 1) / 2 / 0.875, (0.0625 + 1) / 2 / 0.625
    assert loss_B.item() == pytest.approx(5 / 0.5 * (0.75 * positive + 0.25 * negative))
    assert metrics["positive_error"].item() == pytest.approx(positive)
    assert metrics["negative_error"].item() == pytest.approx(negative)
    assert metrics["moved"].item() == pytest.approx(0.125)


@pytest.mark.parametrize(("advantage", "slope"), [(5.0, 5.0), (2.5, 2.5), (0.0, 0.0), (-5.0, -5.0), (-70.0, -5.0)])
def test_initial_loss_matches_sampler_and_gradient_matches_advantage(advantage: float, slope: float):
    """Where x_hat = x_old both errors are the same, here (1 + 1) / 2 / 1; the slope is A (2 rho - 1) d / w."""
    old = make_row(2.0, 2.0)
    predicted = old.clone().requires_grad_()
    for beta in (0.1, 1.0):
        loss_B, metrics = diffusion_nft_loss(
            make_row(1.0, 3.0), predicted, old, torch.tensor([advantage]), beta=beta, max_advantage=5.0
        )
        assert loss_B.item() == pytest.approx(5 / beta * 1.0) and metrics["moved"].item() == 0.0
        [gradient] = torch.autograd.grad(loss_B.sum(), predicted)
        assert gradient.flatten().tolist() == pytest.approx([slope, -slope])


def test_equal_rewards_keep_policy_at_sampling_policy():
    """With rho = 1/2 a move aside raises the loss, and one towards or away from the sample gains nothing."""
    x0, old = make_row(1.0, -1.0, 1.0, -1.0), torch.zeros(1, 4, dtype=torch.float64)

    def loss(*predicted: float) -> float:
        zero = torch.tensor([0.0])
        return diffusion_nft_loss(x0, make_row(*predicted), old, zero, beta=1.0, max_advantage=5.0)[0].item()

    assert loss(0.0, 0.0, 0.0, 0.0) == 5.0
    assert loss(0.2, 0.2, 0.2, 0.2) == pytest.approx(5 * 1.04)
    assert loss(0.2, -0.2, 0.2, -0.2) == pytest.approx(5.0) == loss(-0.2, 0.2, -0.2, 0.2)


def test_loss_weights_are_detached_and_finite():
    x0 = make_row(1.0, 2.0)
    predicted = x0.clone().requires_grad_()
    loss_B, _ = diffusion_nft_loss(x0, predicted, x0, torch.tensor([5.0]), beta=1.0, max_advantage=5.0)
    loss_B.sum().backward()
    assert loss_B.item() == 0.0 and predicted.grad is not None and predicted.grad.abs().sum() == 0
    _, metrics = diffusion_nft_loss(x0, predicted.detach() + 1, x0, torch.tensor([5.0]), beta=1.0, max_advantage=5.0)
    assert not any(value_B.requires_grad for value_B in metrics.values())


@pytest.mark.parametrize("prediction", ["epsilon", "v_prediction", "sample", "flow"])
def test_mixing_clean_latents_equals_mixing_predictions(prediction: str):
    flow = prediction == "flow"
    schedule = NoiseSchedule(FlowMatchEulerDiscreteScheduler() if flow else tiny_models.make_ddim_scheduler(prediction))
    new, old, x_t = torch.randn(3, 2, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    t_B = torch.tensor([200.0, 700.0]) if flow else torch.tensor([200, 700])
    for weight in (0.3, -0.3, 1.5):
        mixed = schedule.x0(weight * new + (1 - weight) * old, x_t, t_B)
        apart = weight * schedule.x0(new, x_t, t_B) + (1 - weight) * schedule.x0(old, x_t, t_B)
        torch.testing.assert_close(mixed, apart, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize(
    ("prediction", "t", "expected"),
    [
        ("flow", 700, 0.7),  # t
        ("v_prediction", 999, 0.99766),  # sigma = sqrt(1 - alpha_bar), alpha_bar = .0046601 at SD 1.5's last timestep
        ("epsilon", 999, 14.6146),  # sigma / alpha
    ],
)
def test_timestep_weight_follows_clean_latent_sensitivity(prediction: str, t: int, expected: float):
    """Where x_hat = x_old and rho = 1 the slope of the loss is A, here 5, by what the prediction stands for."""
    schedule = NoiseSchedule(
        FlowMatchEulerDiscreteScheduler() if prediction == "flow" else tiny_models.make_ddim_scheduler(prediction)
    )
    predicted = make_row(1.0, -1.0).requires_grad_()
    clean = schedule.x0(predicted, make_row(0.5, 0.5), torch.tensor([t]))
    loss_B, _ = diffusion_nft_loss(
        clean.detach() + 1, clean, clean.detach(), torch.tensor([5.0]), beta=1.0, max_advantage=5.0
    )
    loss_B.sum().backward()
    assert predicted.grad is not None
    assert predicted.grad.abs().flatten().tolist() == pytest.approx([5 * expected] * 2, rel=1e-4)


# -- selection ---------------------------------------------------------------------------------------------------------


def test_selection_keeps_all_scored_samples_with_clipped_advantages():
    prompt = Prompt(text="a")
    rewards = [1.0, None, 3.0, 2.0]
    samples = [
        ScoredSample(sample=Sample(id=f"{k}", prompt=prompt, seed=k), scores={}, reward=r)
        for k, r in enumerate(rewards)
    ]
    groups = [Group(prompt=prompt, samples=tuple(samples))]
    a = math.sqrt(1.5)
    for limit, expected in ((5.0, [-a, a, 0.0]), (1.0, [-1.0, 1.0, 0.0])):
        nft = Nft(max_advantage=limit, std_floor=0.0)
        examples = nft.select(groups, round=1, seed=0, phase=Phase(sampled_round=1))
        assert [example.sample.id for example in examples] == ["0", "2", "3"]
        assert [example.weight for example in examples] == pytest.approx(expected)


# -- policies ----------------------------------------------------------------------------------------------------------


def test_sampling_uses_ema_and_penalty_uses_base_model():
    policy, seen = Denoiser(), []

    @contextmanager
    def use_ema() -> Iterator[None]:
        trained, policy.color.data = policy.color.data, torch.full((3,), 0.25)
        seen.append(torch.is_grad_enabled())
        yield
        policy.color.data = trained

    with torch.no_grad():
        policy.color += 0.5
    sample = Sample(id="x", prompt=Prompt(text="a"), seed=0, latents=torch.full((3, 2, 2), 2.0))
    noise = TrainingNoise(eps=torch.zeros(1), quantile_B=torch.zeros(1), dropped_B=torch.zeros(1).bool())
    example = Example(sample=sample, weight=5.0)
    batch = Batch(examples=[example], weight_B=torch.tensor([5.0]), noise=noise, use_ema=use_ema, updates=0)
    loss_B, metrics = Nft(kl_weight=2.0).loss(policy, batch)
    # x_hat = .5, x_old = .25, x_plus = .5: off by 1.5, which is its own weight; rho = 1; KL .25 to the base's 0
    assert loss_B.item() == pytest.approx(5 * 1.5 + 2.0 * 0.25)
    assert metrics["kl"].item() == pytest.approx(0.25) and metrics["moved"].item() == pytest.approx(0.0625)
    loss_B.sum().backward()
    assert policy.color.grad is not None and policy.color.grad.sum().item() == pytest.approx(-5 * 2 + 2.0 * 2 * 0.5)
    assert seen == [False]
    assert "kl" not in Nft(kl_weight=0.0).loss(policy, batch)[1]


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd-eps", "sd-v", "sd3", "flux"])
def test_initial_pipeline_loss_is_clean_latent_error(family: str):
    policy = DiffusionPolicy(
        tiny_models.FAMILIES[family](),
        AdapterConfig(rank=2, targets="attention"),
        call_kwargs={"height": 16, "width": 16},
        num_inference_steps=2,
        guidance_scale=1.0,
        caption_dropout=0.0,
    )
    samples = policy.sample([Prompt(text="a red circle"), Prompt(text="a blue square")], [1, 2])
    noise = policy.draw_noise(samples, torch.Generator().manual_seed(0))
    examples = [Example(sample=s, weight=w) for s, w in zip(samples, (5.0, 0.0), strict=True)]
    batch = Batch(examples=examples, weight_B=torch.tensor([5.0, 0.0]), noise=noise, updates=0)
    loss_B, metrics = Nft().loss(policy, batch)
    x0, x_t, t_B, _ = policy._add_noise(samples, noise)
    with torch.no_grad():
        off = policy.schedule.x0(policy.predictor.predict(x_t, t_B, [s.prompt for s in samples]), x_t, t_B) - x0
    expected_B = 5 * off.square().flatten(1).mean(1) / off.abs().flatten(1).mean(1)
    torch.testing.assert_close(loss_B, expected_B, rtol=1e-4, atol=1e-5)
    assert metrics["kl"].tolist() == [0.0, 0.0] and metrics["moved"].tolist() == [0.0, 0.0]
    moves, stays = (torch.autograd.grad(loss, policy.parameters(), retain_graph=True) for loss in loss_B)
    assert sum(float(g.abs().sum()) for g in moves) > 1e-3 > sum(float(g.abs().sum()) for g in stays)


# -- runs --------------------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_run_raises_reward(tmp_path):
    policy = Denoiser()
    config = make_tiny_config(
        tmp_path,
        rounds=6,
        algorithm={"name": "nft"},
        sampling={"samples_per_prompt": 8},
        training={"steps": 20, "batch_size": 16, "learning_rate": 0.02, "ema_decay": 0.9},
    )
    result = run_rounds(make_three_weights_run(config, policy=policy))
    assert result.aligned[0].gains["redness"].low > 10  # of 255
    assert {"kl", "moved", "positive_error", "negative_error"} <= result.reports[1].training.keys()


PIPELINE: dict[str, Any] = {
    "algorithm": {"name": "nft"},
    "training": {"ema_decay": 0.9, "learning_rate": 1e-3, "save_every_steps": 2},
}


@pytest.mark.integration
def test_pipeline_resume_is_exact(tmp_path):
    whole = run_rounds(make_pipeline_run(make_tiny_config(tmp_path / "whole", **PIPELINE)))
    first = whole.reports[1]
    cost = {stage.stage: stage.passes for stage in first.costs}
    assert first.selected == 8 and cost["train"] == 3 * 2 * (3 + 1 + 1)  # there and back, the average, the base
    assert whole.reports[2].training["moved"] > 0

    resumed = run_rounds(make_pipeline_run(copy_run(whole.config, tmp_path / "stopped", until=1)), resume=True)
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(whole.folder)
    assert [r.training for r in resumed.reports] == [r.training for r in whole.reports]


# -- errors ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"training": {"ema_decay": 0.0}}, "ema_decay must be above 0"),
    ],
)
def test_incompatible_settings_are_rejected(settings: dict, words: str):
    fitting: dict[str, Any] = {"algorithm": {"name": "nft"}, "training": {"ema_decay": 0.9}}
    assert isinstance(build_algorithm(RunConfig.model_validate(fitting)), Nft)
    with pytest.raises(ConfigError, match=words):
        build_algorithm(RunConfig.model_validate(fitting | settings))
