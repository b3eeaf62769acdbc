"""RAM, and what it shares with DiffusionNFT."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import torch

from raftdiff.algorithms.forward_process.ram import Ram
from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Batch, Example, Group, Phase, Prompt, Sample, ScoredSample, TrainingNoise
from raftdiff.functional.losses import adjoint_matching_loss
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from support import tiny_models
from support.rounding import assert_all_same
from support.tiny_runs import Denoiser, make_three_weights_run, make_tiny_config

PROMPT = Prompt(text="a")


def make_rows(*values: list[float]) -> torch.Tensor:
    return torch.tensor(values, dtype=torch.float64)


# -- the loss ----------------------------------------------------------------------------------------------------------


def test_loss_matches_hand_computed_values():
    """y - f_old = (1, -2). With m A = 2 and -4, the targets are (.5, 1) + (2, -4) and (.5, 1) + (-4, 8)."""
    f = make_rows([1.0, 0.0], [1.0, 0.0]).requires_grad_()
    old, base, y = (make_rows(row, row) for row in ([2.0, 1.0], [0.5, 1.0], [3.0, -1.0]))
    loss_B, metrics = adjoint_matching_loss(f, old, base, y, torch.tensor([0.5, -1.0]), multiplier=4.0)
    assert loss_B.tolist() == [(1.5**2 + 3**2) / 2, (4.5**2 + 9**2) / 2]
    assert torch.autograd.grad(loss_B.sum(), f)[0].tolist() == [[-1.5, 3.0], [4.5, -9.0]]
    assert metrics["moved"].tolist() == [1.0, 1.0] and not metrics["moved"].requires_grad


def test_anchor_is_base_model_and_lagged_policy_is_ema():
    policy = Denoiser()

    @contextmanager
    def use_ema() -> Iterator[None]:
        trained, policy.color.data = policy.color.data, torch.full((3,), 0.25)
        yield
        policy.color.data = trained

    policy.color.data += 0.5
    example = Example(sample=Sample(id="x", prompt=PROMPT, seed=0, latents=torch.full((3, 2, 2), 2.0)))
    noise = TrainingNoise(eps=torch.zeros(1), quantile_B=torch.zeros(1), dropped_B=torch.zeros(1).bool())
    batch = Batch(examples=[example], weight_B=torch.tensor([0.5]), noise=noise, use_ema=use_ema, updates=0)
    loss_B, _ = Ram(multiplier=4.0).loss(policy, batch)
    assert loss_B.item() == pytest.approx((0.5 - (0 + 4 * 0.5 * (2 - 0.25))) ** 2)


def make_pipeline_batch(family: str) -> tuple[DiffusionPolicy, Batch]:
    """Two samples with the weights 1.5 and -0.5."""
    policy = DiffusionPolicy(
        tiny_models.FAMILIES[family](),
        AdapterConfig(rank=2, targets="attention"),
        call_kwargs={"height": 16, "width": 16},
        num_inference_steps=2,
        guidance_scale=1.0,
    )
    samples = policy.sample([Prompt(text="a red circle"), Prompt(text="a blue square")], [1, 2])
    noise = policy.draw_noise(samples, torch.Generator().manual_seed(0))
    return policy, Batch(
        examples=[Example(sample=s) for s in samples], weight_B=torch.tensor([1.5, -0.5]), noise=noise, updates=0
    )


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd-eps", "sd-v", "sd3"])
def test_initial_gradient_is_advantage_weighted(family: str):
    policy, batch = make_pipeline_batch(family)
    ours = torch.autograd.grad(Ram(multiplier=3.0).loss(policy, batch)[0].sum(), policy.parameters())
    weighted = (3.0 * batch.weight_B * policy.per_sample_loss(batch.samples, batch.noise)).sum()
    assert_all_same(ours, torch.autograd.grad(weighted, policy.parameters()))
    assert any(gradient.any() for gradient in ours)


# -- advantages --------------------------------------------------------------------------------------------------------


def select_advantages(*candidates: float | None) -> dict[str, float]:
    """Of one prompt's candidates, each with a reward or failed."""
    samples = tuple(
        ScoredSample(sample=Sample(id=f"{k}", prompt=PROMPT, seed=k), scores={}, reward=one)
        for k, one in enumerate(candidates)
    )
    groups = [Group(prompt=PROMPT, samples=samples)]
    examples = Ram(std_floor=0.0).select(groups, round=1, seed=0, phase=Phase(sampled_round=1))
    return {example.sample.id: example.weight for example in examples}


def test_advantages_are_standardized_rewards():
    assert select_advantages(1.0, None, 5.0) == {"0": -1.0, "2": 1.0}


# -- runs --------------------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_run_raises_reward(tmp_path):
    config = make_tiny_config(
        tmp_path,
        rounds=6,
        algorithm={"name": "ram"},
        sampling={"samples_per_prompt": 8},
        training={"steps": 20, "batch_size": 16, "learning_rate": 0.02, "ema_decay": 0.9},
    )
    result = run_rounds(make_three_weights_run(config, policy=Denoiser()))
    assert result.aligned[0].gains["redness"].low > 10  # of 255


def test_run_without_ema_is_rejected():
    with pytest.raises(ConfigError, match="ram: training.ema_decay must be above 0"):
        build_algorithm(RunConfig.model_validate({"algorithm": "ram", "training": {"ema_decay": 0}}))
