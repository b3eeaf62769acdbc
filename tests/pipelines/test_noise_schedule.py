"""What a prediction stands for: in each parameterisation the same clean latents and the same noise."""

from __future__ import annotations

import pytest
import torch
from diffusers import DDPMScheduler, FlowMatchEulerDiscreteScheduler
from diffusers.training_utils import compute_density_for_timestep_sampling

from raftdiff.config.schema import AdapterConfig
from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.diffusion import conversions
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.diffusion.schedule import NoiseSchedule
from support import tiny_models

every_parameterisation = pytest.mark.parametrize("prediction", ["epsilon", "v_prediction", "sample", "flow"])
T_B = torch.tensor([0, 1])


def make_schedule(prediction: str) -> NoiseSchedule:
    """alpha = .8, sigma = .6 at timestep 0 and alpha^2 = .32 at 1; for flow matching t is .0 and .5."""
    if prediction == "flow":
        return NoiseSchedule(FlowMatchEulerDiscreteScheduler(num_train_timesteps=2))
    return NoiseSchedule(DDPMScheduler(2, trained_betas=[0.36, 0.5], prediction_type=prediction))


def sample_normal(seed: int) -> torch.Tensor:
    return torch.randn(2, 4, 3, 3, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize(("source", "target"), [("eps", "x0"), ("x0", "eps"), ("v", "x0"), ("x0", "v"), ("eps", "v")])
def test_conversion_matches_definition_of_v(source: str, target: str):
    x0, eps = sample_normal(0), sample_normal(1)
    alpha, sigma = torch.tensor(0.8), torch.tensor(0.6)
    values = {"x0": x0, "eps": eps, "v": alpha * eps - sigma * x0}
    convert = getattr(conversions, f"{source}_to_{target}")
    torch.testing.assert_close(convert(values[source], alpha * x0 + sigma * eps, alpha, sigma), values[target])


def test_velocity_recovers_both_ends_of_the_flow():
    x0, eps = sample_normal(0), sample_normal(1)
    sigma = torch.tensor(0.3)
    x_t = (1 - sigma) * x0 + sigma * eps
    torch.testing.assert_close(conversions.velocity_to_x0(eps - x0, x_t, sigma), x0)
    torch.testing.assert_close(conversions.velocity_to_eps(eps - x0, x_t, sigma), eps)


@every_parameterisation
def test_target_recovers_clean_latents(prediction: str):
    schedule, x0 = make_schedule(prediction), sample_normal(0)
    x_t, target = schedule.diffuse(x0, sample_normal(1), T_B)
    torch.testing.assert_close(schedule.x0(target, x_t, T_B), x0, atol=1e-5, rtol=0)


@pytest.mark.parametrize(
    ("prediction", "expected"),
    [
        ("epsilon", [0.6, 0.68**0.5]),  # sigma
        ("v_prediction", [0.0, 0.0]),  # alpha sigma - sigma alpha
        ("sample", [0.8, 0.32**0.5]),  # alpha
        ("flow", [-1.0, 0.0]),  # (2 t - 1) / ((1 - t)^2 + t^2)
    ],
)
def test_optimal_prediction_is_linear_for_gaussian_data(prediction: str, expected: list):
    x_t = sample_normal(0)
    found = make_schedule(prediction).optimal_prediction(x_t, T_B)
    torch.testing.assert_close(found, x_t * torch.tensor(expected).view(2, 1, 1, 1), atol=1e-5, rtol=0)


def test_min_snr_is_rejected_for_flow_matching():
    with pytest.raises(ConfigError, match=r"training\.snr_gamma"):
        DiffusionPolicy(tiny_models.FAMILIES["sd3"](), AdapterConfig(rank=2, targets="attention"), snr_gamma=5.0)


# logit-normal at its quartiles is sigmoid(-+.67449) = .33749 and .66251; mode is u + 1.29 (cos^2(pi u / 2) - 1 + u),
# with cos^2(pi / 8) = .85355: .25 + 1.29 (.10355) = .38358, and .61642; shift 3 is 3 t / (1 + 2 t)
@pytest.mark.parametrize(
    ("distribution", "shift", "expected"),
    [
        ("uniform", 3.0, [0.25, 0.5, 0.75]),
        ("high-noise", 3.0, [0.5, 0.70711, 0.86603]),  # the fraction below t is t^2
        ("highest-noise", 3.0, [0.70711, 0.84090, 0.93060]),  # t^4
        ("logit-normal", 1.0, [0.33749, 0.5, 0.66251]),
        ("logit-normal", 3.0, [0.60446, 0.75, 0.85486]),
        ("mode", 1.0, [0.38358, 0.5, 0.61642]),
        ("mode", 3.0, [0.65119, 0.75, 0.82820]),
    ],
)
def test_flow_timesteps_have_shift_of_scheduler(distribution: str, shift: float, expected: list[float]):
    schedule = NoiseSchedule(FlowMatchEulerDiscreteScheduler(shift=shift))
    t_B = schedule.timesteps(torch.tensor([0.25, 0.5, 0.75]), distribution)
    assert (t_B / 1000).tolist() == pytest.approx(expected, abs=2e-5)


def test_shifted_timesteps_match_diffusers_sd3_trainer():
    """Its timesteps are scheduler.timesteps[u * 1000], of u that is logit-normal or of the mode distribution."""
    scheduler, generator = FlowMatchEulerDiscreteScheduler(shift=3.0), torch.Generator().manual_seed(0)
    schedule = NoiseSchedule(scheduler)
    fraction_Q = torch.linspace(0.05, 0.95, 19)
    for theirs, ours in (("logit_normal", "logit-normal"), ("mode", "mode")):
        u = compute_density_for_timestep_sampling(
            theirs, 40_000, logit_mean=0.0, logit_std=1.0, mode_scale=1.29, generator=generator
        )
        drawn = scheduler.timesteps[(u * 1000).long().clamp(max=999)]
        torch.testing.assert_close(schedule.timesteps(fraction_Q, ours), drawn.quantile(fraction_Q), atol=8.0, rtol=0)
