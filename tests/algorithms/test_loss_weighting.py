"""With `loss_weighting: velocity`, a denoiser gets one update, whether it predicts noise, v, x_0 or a velocity."""

from __future__ import annotations

from functools import cache
from typing import Any

import pytest
import torch
from diffusers import DDIMScheduler, DDPMScheduler, DPMSolverMultistepScheduler

from raftdiff.assembly.resolve import create_algorithm, resolve
from raftdiff.config.loading import parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Batch, Example, Prompt, Sample, TrainingNoise
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.diffusion.schedule import NoiseSchedule
from support.tiny_runs import make_tiny_pipeline

SD_SCHEDULE = {"beta_start": 0.00085, "beta_end": 0.012, "beta_schedule": "scaled_linear"}
ALPHA_BAR_T = DDPMScheduler(**SD_SCHEDULE).alphas_cumprod
TIMESTEP_B = torch.tensor([300, 990])
COMPARING_ALGORITHMS = ["raft", "rest", "dpo", "nft"]


def get_scales(timestep_B: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return alpha and sigma of Stable Diffusion's schedule, [B, 1, 1, 1]."""
    alpha_bar = ALPHA_BAR_T[timestep_B.long()].view(-1, 1, 1, 1)
    return alpha_bar.sqrt(), (1 - alpha_bar).sqrt()


def make_pipeline(prediction: str) -> Any:
    """Return a pipeline whose UNet computes a flow's velocity, and converts it to `prediction`."""
    pipeline = make_tiny_pipeline()
    if prediction == "velocity":
        pipeline.scheduler = DPMSolverMultistepScheduler(prediction_type="flow_prediction", use_flow_sigmas=True)
        return pipeline
    pipeline.scheduler = DDIMScheduler(**SD_SCHEDULE, prediction_type=prediction, clip_sample=False, steps_offset=1)
    predict_velocity = pipeline.unet.forward

    def forward(x_t: torch.Tensor, timestep: torch.Tensor, **kwargs: Any) -> tuple[torch.Tensor]:
        alpha, sigma = get_scales(timestep)
        level = sigma / (alpha + sigma)
        x_flow = x_t / (alpha + sigma)
        [velocity] = predict_velocity(x_flow, 1000 * level.flatten(), **kwargs)
        x0 = x_flow - level * velocity
        eps = x0 + velocity
        return ({"epsilon": eps, "v_prediction": alpha * eps - sigma * x0, "sample": x0}[prediction],)

    pipeline.unet.forward = forward
    return pipeline


@cache
def compute_gradient(algorithm: str, prediction: str, weighting: str = "velocity") -> torch.Tensor:
    training = {"timesteps": "uniform", "loss_weighting": weighting}
    config = resolve(RunConfig(algorithm=algorithm, training=training, adapter={"rank": 2}))
    torch.manual_seed(0)
    policy = DiffusionPolicy(
        make_pipeline(prediction),
        config.adapter,
        loss_weighting=config.training.loss_weighting,
        timesteps="uniform",
        call_kwargs={"height": 16, "width": 16},
    )
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for parameter in policy.parameters():
            parameter.copy_(0.1 * torch.randn(parameter.shape, generator=generator))

    image = torch.zeros(3, 16, 16, dtype=torch.uint8)
    latents = torch.randn(4, 4, 8, 8, generator=generator)
    samples = [
        Sample(id=str(i), prompt=Prompt(text="a cat"), seed=i, image=image, latents=latents[i]) for i in range(4)
    ]
    examples = [Example(sample=samples[i], others=(Example(sample=samples[i + 2]),)) for i in range(2)]
    alpha, sigma = get_scales(TIMESTEP_B)
    quantile_B = (sigma / (alpha + sigma)).flatten() if prediction == "velocity" else (TIMESTEP_B + 0.5) / 1000
    eps = torch.randn(2, 4, 8, 8, generator=generator)
    noise = TrainingNoise(eps=eps, quantile_B=quantile_B, dropped_B=torch.zeros(2, dtype=torch.bool))
    batch = Batch(examples=examples, weight_B=torch.tensor([1.0, 0.5]), noise=noise, updates=0)
    loss_B, _ = create_algorithm(config).loss(policy, batch)
    return torch.cat([gradient.flatten() for gradient in torch.autograd.grad(loss_B.sum(), policy.parameters())])


def compute_relative_error(found: torch.Tensor, expected: torch.Tensor) -> float:
    return float((found - expected).norm() / expected.norm())


@pytest.mark.integration
@pytest.mark.parametrize("prediction", ["epsilon", "v_prediction", "sample"])
@pytest.mark.parametrize("algorithm", COMPARING_ALGORITHMS)
def test_update_does_not_depend_on_what_the_model_predicts(algorithm, prediction):
    expected = compute_gradient(algorithm, "velocity")
    assert compute_relative_error(compute_gradient(algorithm, prediction), expected) < 2e-3


def test_plain_loss_depends_on_what_the_model_predicts():
    expected = compute_gradient("raft", "velocity")
    assert compute_relative_error(compute_gradient("raft", "epsilon", "plain"), expected) > 0.3


def test_weight_is_bounded_where_alpha_bar_is_tiny():
    # DDPM's schedule ends at alpha^2 = 0.00004, so that (alpha + sigma)^2 = 1.0127.
    weight_B = NoiseSchedule(DDPMScheduler()).velocity_weight(torch.tensor([999]))
    assert weight_B.item() == pytest.approx(1.0127 / 0.004, rel=1e-3)


def test_min_snr_cannot_weight_the_velocity():
    with pytest.raises(ConfigError, match=r"training\.loss_weighting"):
        parse_config({"training": {"snr_gamma": 5, "loss_weighting": "velocity"}}, where="test")
