"""Sampling and training use the noise schedule and the timesteps that the model was made for."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import (
    DDIMScheduler,
    EDMDPMSolverMultistepScheduler,
    EulerDiscreteScheduler,
    FlowMatchEulerDiscreteScheduler,
)

from raftdiff.assembly.build import build, build_policy, build_sampler
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.prompts import resolve_with_prompts
from raftdiff.assembly.resolve import resolve
from raftdiff.config.recipes import DISTILLED_TARGET_DRIFT
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import TrainingNoise
from support import tiny_models
from support.families import PROMPTS, make_pipeline, make_policy
from support.tiny_runs import make_tiny_config


def test_edm_model_samples_but_is_not_trained():
    pipeline = tiny_models.make_stable_diffusion_xl(EDMDPMSolverMultistepScheduler())
    config = RunConfig(sampling={"num_inference_steps": 3})
    [sample] = build_sampler(config, pipeline).sample(PROMPTS[:1], [0])
    assert sample.latents.isfinite().all()
    with pytest.raises(ConfigError, match=r"EDMDPMSolverMultistepScheduler.*model\.path"):
        build_policy(config, pipeline)


@pytest.mark.integration
def test_continuous_timesteps_are_rejected():
    scheduler = EulerDiscreteScheduler(prediction_type="v_prediction", timestep_type="continuous")
    with pytest.raises(ConfigError, match=r"samples at timesteps from 1\.\d+ to -1\.\d+"):
        build_policy(RunConfig(), tiny_models.make_stable_diffusion_xl(scheduler))


def test_rising_timesteps_are_rejected():
    pipeline = make_pipeline("sd3")
    pipeline.scheduler = FlowMatchEulerDiscreteScheduler(invert_sigmas=True)
    with pytest.raises(ConfigError, match="samples at timesteps from 0 to 999"):
        build_policy(RunConfig(), pipeline)


def test_pure_noise_at_low_timestep_gives_warning(caplog):
    build_sampler(RunConfig(sampling={"num_inference_steps": 1}), make_pipeline("sdxl"))
    assert "pure noise at timestep 1 of 1000" in caplog.text


@pytest.mark.parametrize(
    ("original", "replacement", "reason"),
    [
        (EDMDPMSolverMultistepScheduler(), "DDIMScheduler", "EDM"),
        (DDIMScheduler(), "EDMEulerScheduler", "EDM"),
        (DDIMScheduler(prediction_type="v_prediction", rescale_betas_zero_snr=True), "HeunDiscreteScheduler", "SNR"),
    ],
)
def test_scheduler_of_another_noise_schedule_is_rejected(original: Any, replacement: str, reason: str):
    with pytest.raises(ConfigError, match=rf"model\.scheduler: {replacement} .*{reason}"):
        build_sampler(RunConfig(model={"scheduler": replacement}), tiny_models.make_stable_diffusion_xl(original))


def test_scheduler_folder_that_changes_prediction_type_gives_warning(tmp_path: Path, caplog):
    tiny_models.make_ddim_scheduler("epsilon").save_pretrained(tmp_path)
    build_sampler(RunConfig(model={"scheduler": str(tmp_path)}), make_pipeline("sd-v"))
    assert "from v_prediction to epsilon" in caplog.text


@pytest.mark.parametrize(
    ("family", "sampling"), [("sdxl-turbo", {}), ("sdxl-turbo", {"num_inference_steps": 4}), ("lcm", {})]
)
def test_distilled_model_rejects_default_sampling_settings(family: str, sampling: dict[str, int]):
    with pytest.raises(ConfigError, match=r"distilled.*sampling\.num_inference_steps.*sampling\.guidance_scale"):
        build_policy(RunConfig(sampling=sampling), make_pipeline(family))


@pytest.mark.parametrize(("steps", "scale", "warns"), [(4, 1.0, False), (30, 1.0, True), (4, 5.0, True)])
def test_distilled_model_warns_about_settings_of_base_model(caplog, steps: int, scale: float, warns: bool):
    config = RunConfig(sampling={"num_inference_steps": steps, "guidance_scale": scale})
    build_sampler(config, make_pipeline("sdxl-turbo"))
    assert ("distilled" in caplog.text) == warns


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize(
    ("family", "steps", "scale", "is_distilled"),
    [
        ("lcm", 10, None, True),
        ("lcm", 4, 8.0, True),
        ("flux2-klein-distilled", 16, 1.0, True),
        ("flux2-klein", 16, 1.0, False),
        ("sdxl-turbo", 10, None, True),
        ("sdxl-turbo", 16, 5.0, False),  # an ordinary model may have its scheduler too
    ],
)
def test_marked_pipeline_gets_the_recipe_of_a_distilled_model(tmp_path, family, steps, scale, is_distilled, is_loaded):
    pipeline = make_pipeline(family)
    if not is_loaded:
        pipeline.save_pretrained(tmp_path)
    sampling = {"num_inference_steps": steps, "guidance_scale": scale}
    given = RunConfig(model={"path": str(tmp_path)}, prompts=["a cat", "a dog"], sampling=sampling)
    config, _, _ = resolve_with_prompts(given, pipeline if is_loaded else None)
    assert (config.training.timesteps == "sampler") == is_distilled
    assert (config.training.target_drift == DISTILLED_TARGET_DRIFT) == is_distilled
    assert config.sampling.num_rollout_steps == (steps if is_distilled else 10)
    assert resolve(config) == config


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "algorithm", "warns"),
    [
        ("sdxl-turbo", {"name": "rest", "options": {"baseline": False}}, True),
        ("sdxl-turbo", "rest", False),
        ("sdxl-turbo", "raft", False),
        ("sdxl-turbo", "reward-gradient", False),
        ("sd-eps", {"name": "rest", "options": {"baseline": False}}, False),
    ],
)
def test_denoising_loss_on_distilled_model_warns(caplog, family: str, algorithm: object, warns: bool):
    config = RunConfig(algorithm=algorithm, sampling={"num_inference_steps": 2, "guidance_scale": 1})
    build_policy(config, make_pipeline(family)).check_run(build_algorithm(config))
    assert ("model.training_adapter" in caplog.text) == warns


@pytest.mark.integration
def test_distilled_error_names_remedy_for_base_model():
    pipeline = tiny_models.make_stable_diffusion_xl(
        DDIMScheduler(beta_start=0.00085, beta_end=0.012, beta_schedule="scaled_linear", timestep_spacing="trailing")
    )
    with pytest.raises(ConfigError, match=r"not distilled.*sampling\.guidance_scale: 5$"):
        build_policy(RunConfig(), copy.deepcopy(pipeline))
    config = RunConfig(sampling={"guidance_scale": 5})
    assert build_policy(config, pipeline).guidance_scale == 5


# FLUX has mu = 0.5 + 0.65 (tokens - 256) / 3840: 0.4594 for 16 tokens and 0.5 for 256. The median is s / (1 + s), with
# s = exp(mu), or s = mu for a linear shift.
@pytest.mark.integration
@pytest.mark.parametrize(("shift_type", "medians"), [("exponential", (0.6129, 0.6225)), ("linear", (0.3148, 0.3333))])
def test_logit_normal_timesteps_have_shift_of_each_image_size(shift_type: str, medians: tuple[float, float]):
    scheduler = FlowMatchEulerDiscreteScheduler(use_dynamic_shifting=True, shift=3.0, time_shift_type=shift_type)
    policy = make_policy("flux", tiny_models.make_flux(scheduler), timesteps="logit-normal")
    for side, median in zip((16, 64), medians, strict=True):
        with policy.use_size((side, side)):
            [sample] = policy.sample(PROMPTS[:1], [0])
        noise = TrainingNoise(eps=sample.latents[None], quantile_B=torch.tensor([0.5]), dropped_B=torch.tensor([False]))
        assert policy.denoise([sample], noise).time_B.item() == pytest.approx(median, abs=1e-4)


@pytest.mark.gpu
def test_timesteps_are_checked_in_run_on_gpu(tmp_path: Path):
    scheduler = EulerDiscreteScheduler(prediction_type="v_prediction", timestep_type="continuous")
    tiny_models.make_stable_diffusion_xl(scheduler).save_pretrained(tmp_path / "base")
    model = {"path": str(tmp_path / "base"), "device": "cuda"}
    config = make_tiny_config(tmp_path, model=model, sampling={"num_inference_steps": 25}, rewards=[{"name": "jpeg"}])
    with pytest.raises(ConfigError, match="samples at timesteps"):
        build(config)
