"""The default settings that several algorithms for images share (docs/recipe.md)."""

from __future__ import annotations

from raftdiff.config.schema import RunConfig

# The drift is relative to the model's denoising error, which is large for a model that predicts samples instead of
# their mean. At the usual target, the toy model's student takes steps that harm it (docs/recipe.md).
DISTILLED_TARGET_DRIFT = 0.02
MAX_ROLLOUT_STEPS = 10  # as in the published recipes for SD 3.5 (arXiv 2505.05470)

# The gradient of a hard task is mostly noise. With steps of a constant size, that noise adds up and outweighs the gain.
STEP_SETTINGS: dict[str, object] = {"training.schedule": "inverse-sqrt", "training.ema_decay": 0.95}


def choose_contrastive_settings(config: RunConfig) -> dict[str, object]:
    """Choose the settings of a loss that noises good and bad images, and learns from their difference."""
    settings = STEP_SETTINGS | {
        # The squared error of predicted noise gives almost no weight to the noise levels that decide the content.
        "training.loss_weighting": "velocity",
        # Guidance subtracts the unconditional prediction, so training it on winners would work against them.
        "training.caption_dropout": 0.0,
    }
    if config.sampling.is_distilled:  # it has only learned the timesteps that it samples at
        return settings | {"training.timesteps": "sampler", "training.target_drift": DISTILLED_TARGET_DRIFT}
    # The images of a prompt differ most in what is decided at high noise levels.
    settings["training.timesteps"] = "highest-noise"
    if _can_take_fewer_steps(config):  # the blur of few steps is in the good and the bad images alike, and cancels
        settings["sampling.rollout_steps"] = MAX_ROLLOUT_STEPS
    return settings


def _can_take_fewer_steps(config: RunConfig) -> bool:
    has_fixed_steps = any(config.model.call_kwargs.get(key) is not None for key in ("timesteps", "sigmas"))
    sampling = config.sampling
    return sampling.num_inference_steps > MAX_ROLLOUT_STEPS and not has_fixed_steps and not sampling.draft
