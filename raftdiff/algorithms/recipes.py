"""The default settings that several algorithms for images share (docs/recipe.md)."""

from __future__ import annotations

from raftdiff.config.schema import MAX_DISTILLED_STEPS, RunConfig

# The drift is relative to the model's denoising error, which is large for a model that predicts samples instead of
# their mean. At the usual target, the toy model's student takes steps that harm it (docs/recipe.md).
DISTILLED_TARGET_DRIFT = 0.02

# The gradient of a hard task is mostly noise. With steps of a constant size, that noise adds up and outweighs the gain.
STEP_SETTINGS: dict[str, object] = {"training.schedule": "inverse-sqrt", "training.ema_decay": 0.95}


def choose_contrastive_settings(config: RunConfig) -> dict[str, object]:
    """Choose the settings of a loss that noises good and bad images, and learns from their difference."""
    has_few_steps = config.sampling.num_inference_steps <= MAX_DISTILLED_STEPS
    settings = dict(STEP_SETTINGS)
    if has_few_steps and (config.sampling.guidance_scale or 1) <= 1:
        settings["training.target_drift"] = DISTILLED_TARGET_DRIFT
    return settings | {
        # The images of a prompt differ most in what is decided at high noise levels. A distilled model has only learned
        # the timesteps that it samples at.
        "training.timesteps": "sampler" if has_few_steps else "highest-noise",
        # Guidance subtracts the unconditional prediction, so training it on winners would work against them.
        "training.caption_dropout": 0.0,
    }
