"""The default settings that several algorithms for images share (docs/recipe.md)."""

from __future__ import annotations

import math

from raftdiff.config.open_settings import TARGET_DRIFTS
from raftdiff.config.schema import RunConfig

# The drift is relative to the model's denoising error, which is large for a model that predicts samples instead of
# their mean. At the usual target, the toy model's student takes steps that harm it (docs/recipe.md).
DISTILLED_TARGET_DRIFT = 0.02
FULL_ROUND_SAMPLES = 128  # a smaller round has a noisier gradient, and a lower target
MAX_ROLLOUT_STEPS = 10  # as in the published recipes for SD 3.5 (arXiv 2505.05470)

# The gradient of a hard task is mostly noise. With steps of a constant size, that noise adds up and outweighs the gain.
STEP_SETTINGS: dict[str, object] = {"training.schedule": "inverse-sqrt", "training.ema_decay": 0.95}


def choose_contrastive_settings(config: RunConfig) -> dict[str, object]:
    """Choose the settings of a loss that noises good and bad images, and learns from their difference."""
    settings = STEP_SETTINGS | {
        "training.target_drift": _choose_target_drift(config),
        # Guidance subtracts the unconditional prediction, so training it on winners would work against them.
        "training.caption_dropout": 0.0,
    }
    if config.sampling.is_distilled:  # it has only learned the timesteps that it samples at
        return settings | {"training.timesteps": "sampler"}
    # The images of a prompt differ most in what is decided at high noise levels.
    settings["training.timesteps"] = "highest-noise"
    if _can_take_fewer_steps(config):  # the blur of few steps is in the good and the bad images alike, and cancels
        settings["sampling.rollout_steps"] = MAX_ROLLOUT_STEPS
    return settings


def _choose_target_drift(config: RunConfig) -> float:
    full_target = DISTILLED_TARGET_DRIFT if config.sampling.is_distilled else TARGET_DRIFTS["image"]
    num_samples = (config.prompts.per_round or math.inf) * config.sampling.samples_per_prompt
    return round(full_target * min(1.0, math.sqrt(num_samples / FULL_ROUND_SAMPLES)), 4)


def _can_take_fewer_steps(config: RunConfig) -> bool:
    has_fixed_steps = any(config.model.call_kwargs.get(key) is not None for key in ("timesteps", "sigmas"))
    return config.sampling.num_inference_steps > MAX_ROLLOUT_STEPS and not has_fixed_steps
