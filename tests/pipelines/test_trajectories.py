"""Gaussian steps of sampling: those of diffusers' own schedulers, kept with the sample, and retraced with their
density."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Any

import pytest
import torch
from diffusers import DDIMScheduler, DDPMScheduler, DPMSolverMultistepScheduler, FlowMatchEulerDiscreteScheduler
from torch.distributions import Normal

from raftdiff.config.schema import AdapterConfig, ModelConfig
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.types import Prompt, Sample
from raftdiff.functional.losses import gaussian_kl
from raftdiff.pipelines.diffusion.configuration import configure_pipeline
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.diffusion.schedule import NoiseSchedule, gaussian_log_prob
from raftdiff.storage.samples import SampleStore
from support import tiny_models
from support.rounding import assert_same

PROMPTS = [Prompt(text="a red circle"), Prompt(text="a blue square"), Prompt(text="two green triangles")]
SEEDS = [11, 12, 13]
STEPS = 4

every_family = pytest.mark.parametrize("family", tiny_models.FAMILIES)


def get_noise_level(family: str) -> float:
    return 0.7 if family in ("sd3", "flux") else 1.0


def make_perturbed_policy(family: str, scheduler: Any = None, precision: Any = "fp32", **settings) -> DiffusionPolicy:
    """At a little distance from its base."""
    pipeline = tiny_models.FAMILIES[family]()
    if scheduler is not None:
        pipeline.scheduler = scheduler
    settings = {"num_inference_steps": STEPS, "guidance_scale": 1.0} | settings
    call = {"height": 16, "width": 16}
    policy = DiffusionPolicy(
        pipeline, AdapterConfig(rank=2, targets="attention"), call_kwargs=call, precision=precision, **settings
    )
    generator = torch.Generator().manual_seed(5)
    for p in policy.parameters():
        p.data += 0.1 * torch.randn(p.shape, generator=generator)
    return policy


def generate_samples(policy: DiffusionPolicy, family: str, **settings) -> list[Sample]:
    return policy.sample(PROMPTS, SEEDS, noise_level=get_noise_level(family), **settings)


def get_old_log_prob(samples: list[Sample], step: int) -> torch.Tensor:
    return torch.stack([s.trajectory.log_prob_T[step] for s in samples if s.trajectory is not None])


def sample_normal(seed: int, *shape: int) -> torch.Tensor:
    return torch.randn(shape or (2, 4, 3, 3), generator=torch.Generator().manual_seed(seed))


# -- one step ----------------------------------------------------------------------------------------------------------


def make_ddim(prediction: str, **settings: Any) -> DDIMScheduler:
    settings = {"beta_schedule": "scaled_linear", "clip_sample": False} | settings
    return DDIMScheduler(beta_start=0.00085, beta_end=0.012, prediction_type=prediction, **settings)


@pytest.mark.parametrize("prediction", ["epsilon", "v_prediction", "sample"])
@pytest.mark.parametrize("eta", [0.0, 0.4, 1.0])
@pytest.mark.parametrize("set_alpha_to_one", [True, False])
@pytest.mark.parametrize("clip_sample", [True, False])
def test_ddim_step_matches_diffusers(prediction, eta, set_alpha_to_one, clip_sample):
    scheduler = make_ddim(prediction, set_alpha_to_one=set_alpha_to_one, clip_sample=clip_sample, steps_offset=1)
    scheduler.set_timesteps(5)
    schedule = NoiseSchedule(scheduler)
    times = [*scheduler.timesteps.tolist(), -1]
    assert times == [801, 601, 401, 201, 1, -1]
    prediction_B, x_t, z = sample_normal(0), sample_normal(1), sample_normal(2)
    for now, after in pairwise(times):
        mean, deviation = schedule.step(prediction_B, x_t, torch.tensor([now] * 2), torch.tensor([after] * 2), eta)
        expected = scheduler.step(prediction_B, now, x_t, eta=eta, variance_noise=z).prev_sample
        torch.testing.assert_close(mean + deviation * z, expected, atol=1e-5, rtol=1e-5)
        unmoved = scheduler.step(prediction_B, now, x_t, eta=eta, variance_noise=torch.zeros_like(z)).prev_sample
        torch.testing.assert_close(mean, unmoved, atol=1e-5, rtol=1e-5)
        assert deviation.shape == (2, 1, 1, 1)
        assert (deviation == 0).all() == (eta == 0 or (set_alpha_to_one and after == -1))


def test_step_thresholding_matches_scheduler():
    scheduler = make_ddim("epsilon", thresholding=True, dynamic_thresholding_ratio=0.8, sample_max_value=2.0)
    scheduler.set_timesteps(5)
    prediction_B, x_t = sample_normal(0), 3 * sample_normal(1)
    now, after = scheduler.timesteps.tolist()[:2]
    mean, _ = NoiseSchedule(scheduler).step(prediction_B, x_t, torch.tensor([now] * 2), torch.tensor([after] * 2), 0.5)
    expected = scheduler.step(prediction_B, now, x_t, eta=0.5, variance_noise=torch.zeros_like(x_t)).prev_sample
    torch.testing.assert_close(mean, expected, atol=1e-5, rtol=1e-5)
    scheduler.register_to_config(thresholding=False)
    plain, _ = NoiseSchedule(scheduler).step(prediction_B, x_t, torch.tensor([now] * 2), torch.tensor([after] * 2), 0.5)
    assert (plain - expected).abs().max() > 0.1


def test_ddim_std_matches_equation_16():
    """With alpha_bar = .64 and .8 it is sqrt(.2 / .36 * (1 - .64 / .8)) = 1 / 3."""
    schedule = NoiseSchedule(DDPMScheduler(2, trained_betas=[0.2, 0.2], prediction_type="epsilon", clip_sample=False))
    x_t, noise = torch.tensor([[1.0]]), torch.tensor([[0.5]])
    mean, deviation = schedule.step(noise, x_t, torch.tensor([1]), torch.tensor([0]), 1.0)
    assert deviation.item() == pytest.approx(1 / 3)
    x_0 = (1 - 0.6 * 0.5) / 0.8
    assert mean.item() == pytest.approx(math.sqrt(0.8) * x_0 + math.sqrt(0.2 - 1 / 9) * 0.5)


def test_step_supports_per_row_timesteps():
    schedule = NoiseSchedule(make_ddim("v_prediction"))
    prediction_B, x_t = sample_normal(0), sample_normal(1)
    t_B, next_B = torch.tensor([700, 30]), torch.tensor([650, -1])
    together = schedule.step(prediction_B, x_t, t_B, next_B, 1.0)
    for i in range(2):
        row = slice(i, i + 1)
        alone = schedule.step(prediction_B[row], x_t[row], t_B[row], next_B[row], 1.0)
        assert_same(together[0][row], alone[0])
        assert_same(together[1][row], alone[1])


def test_noiseless_flow_step_matches_euler():
    scheduler = FlowMatchEulerDiscreteScheduler(shift=3.0)
    scheduler.set_timesteps(5)
    schedule = NoiseSchedule(scheduler)
    times = [*scheduler.timesteps.tolist(), 0.0]
    prediction_B, x_t = sample_normal(0), sample_normal(1)
    for now, after in pairwise(times):
        mean, deviation = schedule.step(prediction_B, x_t, torch.tensor([now] * 2), torch.tensor([after] * 2), 0.0)
        expected = scheduler.step(prediction_B, torch.tensor(now), x_t).prev_sample
        torch.testing.assert_close(mean, expected, atol=1e-5, rtol=1e-5)
        assert (deviation == 0).all()


@pytest.mark.parametrize(("sigma", "after"), [(1.0, 0.9), (0.6, 0.4), (0.2, 0.0)])
def test_noisy_flow_step_matches_flow_grpo(sigma: float, after: float):
    x, v, a, dt = 1.5, -0.4, 0.7, after - sigma
    s = a * math.sqrt(sigma / (1 - (after if sigma == 1 else sigma)))
    expected = x * (1 + s**2 / (2 * sigma) * dt) + v * (1 + s**2 * (1 - sigma) / (2 * sigma)) * dt
    schedule = NoiseSchedule(FlowMatchEulerDiscreteScheduler())
    mean, deviation = schedule.step(
        torch.tensor([[v]]), torch.tensor([[x]]), torch.tensor([sigma * 1000]), torch.tensor([after * 1000]), a
    )
    assert mean.item() == pytest.approx(expected, abs=1e-6)
    assert deviation.item() == pytest.approx(s * math.sqrt(-dt), abs=1e-6)


def test_step_kl_matches_flow_grpo_over_step_length():
    """Theirs is |mean - mean_ref|^2 / (2 s^2). At 10 steps and a shift of 3 one over the length is 3.7 to 25,
    and 112 in the last step; a beta of .04 there is .0044 here over the first nine."""
    scheduler = FlowMatchEulerDiscreteScheduler(shift=3.0)
    scheduler.set_timesteps(10)
    schedule, x, lengths = NoiseSchedule(scheduler), sample_normal(0), []
    for sigma, after in pairwise(scheduler.sigmas.tolist()):
        times = torch.full((2,), 1000 * sigma), torch.full((2,), 1000 * after)
        (mean, deviation), (reference, _) = (schedule.step(sample_normal(seed), x, *times, 0.7) for seed in (1, 2))
        s = 0.7 * math.sqrt(sigma / (1 - (after if sigma == 1 else sigma)))
        theirs_B = (mean - reference).square().mean((1, 2, 3)) / (2 * s**2)
        lengths.append(sigma - after)
        torch.testing.assert_close(gaussian_kl(mean, reference, deviation) * lengths[-1], theirs_B, atol=0, rtol=1e-4)
    inverse = sorted(1 / length for length in lengths)
    assert [inverse[0], *inverse[-2:]] == pytest.approx([3.7, 25, 112], rel=0.02)
    assert 0.04 * sum(lengths[:9]) / 9 == pytest.approx(0.0044, abs=5e-5)


@pytest.mark.parametrize(("sigma", "after"), [(1.0, 0.9), (0.6, 0.4), (0.2, 0.0)])
def test_cps_step_matches_formula(sigma: float, after: float):
    x, v, a = 1.5, -0.4, 0.7
    deviation = after * math.sin(a * math.pi / 2)
    expected = (1 - after) * (x - sigma * v) + math.sqrt(after**2 - deviation**2) * (x + (1 - sigma) * v)
    schedule = NoiseSchedule(FlowMatchEulerDiscreteScheduler())
    times = torch.tensor([sigma * 1000]), torch.tensor([after * 1000])
    mean, found = schedule.step(torch.tensor([[v]]), torch.tensor([[x]]), *times, a, "cps")
    assert mean.item() == pytest.approx(expected, abs=1e-6) and found.item() == pytest.approx(deviation, abs=1e-6)
    without, none = schedule.step(torch.tensor([[v]]), torch.tensor([[x]]), *times, 0.0, "cps")
    assert none.item() == 0 and without.item() == pytest.approx(x + v * (after - sigma), abs=1e-6)  # Euler's


@pytest.mark.parametrize("scheduler_class", [DPMSolverMultistepScheduler, FlowMatchEulerDiscreteScheduler])
def test_output_std_ignores_begin_index_of_image_to_image(scheduler_class):
    stds = []
    for begin_index in (0, 2):
        scheduler = scheduler_class()
        schedule = NoiseSchedule(scheduler)
        scheduler.set_timesteps(10)
        scheduler.set_begin_index(begin_index)
        stds.append(schedule.measure_output_std(scheduler))
    assert stds[0] == stds[1]


def test_cps_step_preserves_noise_level():
    """Of data that are all 0 the velocity is the noise: x at sigma' has the deviation sigma', and more by the SDE."""
    schedule, noise = NoiseSchedule(FlowMatchEulerDiscreteScheduler()), sample_normal(3, 20_000, 1)
    now, after = torch.full((20_000,), 500.0), torch.full((20_000,), 250.0)
    new = sample_normal(4, 20_000, 1)
    found = {}
    for sampler in ("cps", "sde"):
        mean, deviation = schedule.step(noise, 0.5 * noise, now, after, 0.7, sampler)
        found[sampler] = (mean + deviation * new).std().item()
    assert found["cps"] == pytest.approx(0.25, rel=0.02) and found["sde"] > 0.35


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd3", "flux"])
def test_cps_trajectory_is_replayed(family: str):
    policy = make_perturbed_policy(family, trajectory_sampler="cps")
    samples = generate_samples(policy, family)
    for step in range(STEPS - 1):
        log_prob_B = policy.log_prob(samples, [step] * 3).squeeze(1)
        torch.testing.assert_close(log_prob_B, get_old_log_prob(samples, step), atol=1e-5, rtol=0)
    assert all(s.steps == [*range(STEPS - 1)] for s in samples)  # the last has no noise


def test_cps_requires_flow_matching():
    with pytest.raises(ConfigError, match="trajectory_sampler: cps is for flow matching"):
        generate_samples(make_perturbed_policy("sd-eps", trajectory_sampler="cps"), "sd-eps")


@pytest.mark.integration
@every_family
def test_step_kl_matches_gaussian_kl(family: str):
    policy = make_perturbed_policy(family)
    samples = generate_samples(policy, family)
    log_prob_B1, kl_B1 = policy.log_prob_and_kl(samples, [1] * 3)
    torch.testing.assert_close(log_prob_B1, policy.log_prob(samples, [1] * 3))
    _, mean, deviation = policy._step_distribution(samples, [1] * 3)
    with policy.reference():
        _, base, _ = policy._step_distribution(samples, [1] * 3)
    expected = ((mean - base).square() / (2 * deviation.square())).flatten(1).mean(1)
    torch.testing.assert_close(kl_B1.squeeze(1), expected, atol=1e-7, rtol=1e-4)
    assert (kl_B1 > 0).all() and kl_B1.requires_grad


def test_flow_sde_preserves_ode_marginals():
    """Of data that is N(0, 1) the velocity is known, and x at sigma has the variance (1 - sigma)^2 + sigma^2."""
    schedule = NoiseSchedule(FlowMatchEulerDiscreteScheduler())
    x, sigmas = sample_normal(3, 4000, 1), torch.linspace(1, 0.2, 400)
    for now, after in pairwise(sigmas):
        velocity = x * (2 * now - 1) / ((1 - now) ** 2 + now**2)  # E[noise - x_0 | x]
        mean, deviation = schedule.step(velocity, x, now.expand(4000) * 1000, after.expand(4000) * 1000, 0.7)
        x = mean + deviation * torch.randn(x.shape, generator=torch.Generator().manual_seed(int(now * 1e6)))
    assert x.var().item() == pytest.approx(0.8**2 + 0.2**2, rel=0.06)


def test_log_prob_matches_torch_mean_over_dimensions():
    x, mean, deviation = sample_normal(0), sample_normal(1), torch.tensor([0.3, 2.0]).view(2, 1, 1, 1)
    expected = Normal(mean, deviation.expand_as(mean)).log_prob(x).flatten(1).mean(1)
    torch.testing.assert_close(gaussian_log_prob(x, mean, deviation), expected)


def test_zero_std_step_has_no_log_prob():
    x = sample_normal(0)
    assert gaussian_log_prob(x, x, torch.zeros(2, 1, 1, 1)).isnan().all()


# -- whole trajectories ------------------------------------------------------------------------------------------------


@pytest.mark.integration
@every_family
@pytest.mark.parametrize("scale", [1.0, 4.0])
def test_replay_reproduces_sampled_log_probs(family: str, scale: float):
    policy = make_perturbed_policy(family, guidance_scale=scale)
    samples = generate_samples(policy, family)
    for step in range(STEPS):
        log_prob_B = policy.log_prob(samples, [step] * 3).squeeze(1)
        torch.testing.assert_close(log_prob_B, get_old_log_prob(samples, step), atol=1e-5, rtol=0)
        assert log_prob_B.requires_grad and log_prob_B.dtype == torch.float32
    mixed_B = policy.log_prob(samples, [2, 0, 1]).squeeze(1)
    own_B = torch.stack([get_old_log_prob(samples, step)[i] for i, step in enumerate([2, 0, 1])])
    torch.testing.assert_close(mixed_B, own_B, atol=1e-5, rtol=0)
    with policy.reference():
        assert (policy.log_prob(samples, [1] * 3).squeeze(1) - get_old_log_prob(samples, 1)).abs().max() > 1e-4


@pytest.mark.integration
@every_family
def test_trajectory_ends_at_image_latents(family: str):
    policy = make_perturbed_policy(family)
    for sample in generate_samples(policy, family):
        walk = sample.trajectory
        assert walk is not None and sample.latents is not None and sample.image is not None
        assert walk.states.shape == (STEPS + 1, *sample.latents.shape) and walk.states.dtype == torch.float32
        assert torch.equal(walk.states[-1], sample.latents)
        assert walk.times.shape == (STEPS + 1,) and (walk.times.diff() < 0).all()
        assert walk.log_prob_T.isfinite().all() and walk.noise_level == get_noise_level(family)
        assert (decode_to_pixels(policy.pipeline, sample.latents) - sample.image / 255).abs().max() <= 0.51 / 255


def decode_to_pixels(pipeline: Any, latents: torch.Tensor) -> torch.Tensor:
    x0, config = latents[None], pipeline.vae.config
    if x0.dim() == 3:
        x0 = pipeline._unpack_latents(x0, 16, 16, pipeline.vae_scale_factor)
    with torch.no_grad():
        pixels = pipeline.vae.decode(x0 / config.scaling_factor + (config.shift_factor or 0.0)).sample
    return (pixels[0] / 2 + 0.5).clamp(0, 1)


@pytest.mark.integration
@every_family
def test_replay_supports_other_sizes(family: str):
    policy = make_perturbed_policy(family)
    with policy.use_size((16, 32)):
        samples = generate_samples(policy, family)
    assert samples[0].size == (16, 32)
    with torch.no_grad():
        found = policy.log_prob(samples, [1] * 3)[:, 0]
    torch.testing.assert_close(found, get_old_log_prob(samples, 1), atol=policy.log_prob_rounding, rtol=0)


@pytest.mark.integration
@pytest.mark.processor
@every_family
def test_trajectory_is_seeded_and_batch_invariant(family: str):
    policy = make_perturbed_policy(family)
    together = generate_samples(policy, family)
    policy.sampler.batch_size = 1
    for one, other in zip(together, generate_samples(policy, family), strict=True):
        assert one.trajectory is not None and other.trajectory is not None
        torch.testing.assert_close(one.trajectory.states, other.trajectory.states, atol=1e-4, rtol=1e-4)
        assert torch.equal(one.trajectory.states[0], other.trajectory.states[0])
    [other] = policy.sample(PROMPTS[:1], [99], noise_level=get_noise_level(family))
    assert (other.latents - together[0].latents).abs().max() > 0.1


@pytest.mark.integration
@every_family
def test_stock_sampler_is_used_without_noise_level(family: str):
    policy = make_perturbed_policy(family)
    generate_samples(policy, family)
    [sample, *_] = policy.sample(PROMPTS, SEEDS)
    stock = policy.pipeline(
        num_inference_steps=STEPS,
        generator=[torch.Generator().manual_seed(seed) for seed in SEEDS],
        output_type="pt",
        **policy.runner.arguments(PROMPTS, 1.0),
    )
    assert sample.trajectory is None
    assert_same((stock.images[0].float() * 255).round().to(torch.uint8), sample.image)


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd-eps", "sd-v", "sd3", "flux"])
def test_noiseless_trajectory_matches_deterministic_sampler(family: str):
    policy = make_perturbed_policy(family)
    walked = policy.sample(PROMPTS, SEEDS, noise_level=0.0)
    for one, other in zip(walked, policy.sample(PROMPTS, SEEDS), strict=True):
        torch.testing.assert_close(one.latents, other.latents, atol=1e-4, rtol=1e-4)
        assert one.trajectory is not None and one.trajectory.log_prob_T.isnan().all()


@pytest.mark.integration
def test_trajectories_may_have_fewer_steps_than_other_samples():
    policy = make_perturbed_policy("sd-eps", rollout_steps=2)
    [walked, *_] = generate_samples(policy, "sd-eps")
    assert walked.trajectory is not None and len(walked.trajectory.log_prob_T) == 2
    before = policy.passes
    policy.sample(PROMPTS, SEEDS)
    assert policy.passes - before == STEPS * 3


@pytest.mark.integration
def test_final_noiseless_step_has_no_log_prob():
    policy = make_perturbed_policy("sd-v", make_ddim("v_prediction", steps_offset=1, timestep_spacing="trailing"))
    [sample, *_] = generate_samples(policy, "sd-v")
    assert sample.trajectory is not None
    assert sample.trajectory.log_prob_T.isfinite().tolist() == [True] * (STEPS - 1) + [False]


@pytest.mark.integration
@pytest.mark.processor
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("family", ["sd-eps", "sd3"])
def test_trajectories_use_training_compute_dtype(family: str, dtype: torch.dtype):
    policy = make_perturbed_policy(family, precision="bf16", guidance_scale=4.0)
    policy.pipeline.to(dtype)
    samples = generate_samples(policy, family)
    for step in range(STEPS):
        log_prob_B = policy.log_prob(samples, [step] * 3).squeeze(1)
        torch.testing.assert_close(log_prob_B, get_old_log_prob(samples, step), atol=1e-5, rtol=0)
    assert "forward" not in vars(policy.denoiser)
    assert policy.log_prob_rounding == torch.finfo(torch.bfloat16).eps
    assert make_perturbed_policy(family).log_prob_rounding == 1e-5


@pytest.mark.integration
def test_log_prob_gradient_matches_formula():
    """d/dw of -(a - mean(w))^2 / (2 s^2), by a difference quotient along the gradient."""
    policy = make_perturbed_policy("sd-eps")
    samples = generate_samples(policy, "sd-eps")
    log_prob = policy.log_prob(samples, [1] * 3).sum()
    log_prob.backward()
    gradients = [p.grad.clone() for p in policy.parameters() if p.grad is not None]
    square = sum(float(g.square().sum()) for g in gradients)
    size = 1e-3 / math.sqrt(square)
    with torch.no_grad():
        values = []
        for sign in (1, -2):
            for p, g in zip(policy.parameters(), gradients, strict=True):
                p += sign * size * g
            values.append(policy.log_prob(samples, [1] * 3).double().sum().item())
    assert (values[0] - values[1]) / (2 * size) == pytest.approx(square, rel=0.05)


@pytest.mark.integration
@pytest.mark.processor
def test_trajectories_round_trip_through_store(tmp_path):
    policy = make_perturbed_policy("sd-v", make_ddim("v_prediction", timestep_spacing="trailing"), guidance_scale=1.3)
    [sample, *_] = generate_samples(policy, "sd-v")
    store = SampleStore(tmp_path)
    store.write_samples(1, 0, [sample])
    [read] = store.read_samples(1)
    assert sample.trajectory is not None and read.trajectory is not None
    for name in ("states", "times", "log_prob_T"):
        written, back = getattr(sample.trajectory, name), getattr(read.trajectory, name)
        assert written.numpy().tobytes() == back.numpy().tobytes() and written.shape == back.shape, name
    assert read.trajectory.noise_level == 1.0 and read.trajectory.guidance_scale == 1.3
    assert_same(policy.log_prob([read], [0]), policy.log_prob([sample], [0]))


# -- what cannot be walked ---------------------------------------------------------------------------------------------


def test_scheduler_without_gaussian_steps_is_rejected():
    policy = make_perturbed_policy("sd-eps", DPMSolverMultistepScheduler())
    with pytest.raises(ConfigError, match="DPMSolverMultistepScheduler has no stochastic step.*DDIMScheduler"):
        generate_samples(policy, "sd-eps")


@pytest.mark.integration
def test_sample_without_trajectory_is_rejected():
    policy = make_perturbed_policy("sd-eps")
    samples = policy.sample(PROMPTS, SEEDS)
    with pytest.raises(DataError, match="has no trajectory"):
        policy.log_prob(samples, [0] * 3)


def test_scheduler_override_never_clips_latents():
    pipeline = load_pipeline(ModelConfig())
    assert "clip_sample" not in pipeline.scheduler.config
    configure_pipeline(pipeline, ModelConfig(scheduler="DDIMScheduler"))
    assert pipeline.scheduler.config.clip_sample is False


@pytest.mark.integration
def test_scheduler_override_inherits_flow_shift():
    pipeline = load_pipeline(ModelConfig())
    pipeline.scheduler = DPMSolverMultistepScheduler(prediction_type="flow_prediction", flow_shift=3.0)
    configure_pipeline(pipeline, ModelConfig(scheduler="FlowMatchEulerDiscreteScheduler"))
    assert pipeline.scheduler.config.shift == 3.0


@pytest.mark.integration
@every_family
def test_step_kl_is_kl_from_sampled_step(family: str):
    """Whose mean is found from the sample's seed alone."""
    policy = make_perturbed_policy(family)
    samples = generate_samples(policy, family)
    log_prob_B1, step_kl_B1 = policy.log_prob_and_step_kl(samples, [0, 1, 2])
    assert step_kl_B1.max() < 1e-6 and step_kl_B1.shape == log_prob_B1.shape == (3, 1)
    _, old_mean, std = policy._step_distribution(samples, [0, 1, 2])
    for p in policy.parameters():
        p.data *= 1.5
    log_prob_B1, step_kl_B1 = policy.log_prob_and_step_kl(samples, [0, 1, 2])
    _, mean, _ = policy._step_distribution(samples, [0, 1, 2])
    torch.testing.assert_close(step_kl_B1[:, 0], gaussian_kl(mean, old_mean, std), rtol=1e-2, atol=1e-7)
    assert step_kl_B1.min() > 1e-6
    torch.testing.assert_close(log_prob_B1, policy.log_prob(samples, [0, 1, 2]))
