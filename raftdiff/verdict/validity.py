"""Checks that stop a run whose model generates NaN, or nothing that can be scored."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import SamplingError
from raftdiff.core.types import NON_FINITE_LATENTS, NON_FINITE_LOG_PROBS, NON_FINITE_PIXELS, Sample

from .advice import format_settings, scale_step_size

NON_FINITE_REASONS = (NON_FINITE_LATENTS, NON_FINITE_PIXELS, NON_FINITE_LOG_PROBS)


def check_finite(samples: Sequence[Sample], config: RunConfig, *, trained_rounds: int) -> None:
    """Check that at most the fraction `max_failed` of the samples, and not all of them, contain NaN or infinity.

    Args:
        samples: the samples of one round or evaluation.
        config: the settings that they were generated with.
        trained_rounds: the number of rounds that their model was trained for; 0 for the base model.

    Raises:
        SamplingError: too many are not finite. The message names the likely cause and the setting to change.
    """
    reasons = Counter(sample.invalid_reason for sample in samples if sample.invalid_reason in NON_FINITE_REASONS)
    num_invalid = reasons.total()
    if num_invalid == 0:
        return
    if num_invalid < len(samples) and num_invalid <= config.max_failed * len(samples):
        return

    [(reason, _)] = reasons.most_common(1)
    if trained_rounds:
        model = f"the model after round {trained_rounds}"
        remedy = _suggest_training_fix(config)
    else:
        model = "the model"
        remedy = _suggest_model_fix(config, in_vae=reason == NON_FINITE_PIXELS)
    raise SamplingError(f"{num_invalid} of {len(samples)} samples of {model} have {reason} (NaN or inf): {remedy}")


def check_any_valid(samples: Sequence[Sample]) -> None:
    """Check that the base model's evaluation has a valid sample, without which no gain can be measured.

    Raises:
        SamplingError: all samples are invalid.
    """
    reasons = Counter(sample.invalid_reason for sample in samples)
    if not samples or None in reasons:
        return
    [(reason, _)] = reasons.most_common(1)
    if samples[0].image is None:
        remedy = "check evaluation.prompts, model.chat_template and sampling.stop"
    else:
        remedy = "check evaluation.prompts and model.vae, and use model.dtype: bf16 or fp32 instead of fp16"
    raise SamplingError(f"none of the base model's {len(samples)} held-out samples can be scored ({reason}): {remedy}")


def _uses_fp16(config: RunConfig) -> bool:
    return "fp16" in (config.model.dtype, config.training.precision)


def _suggest_training_fix(config: RunConfig) -> str:
    settings = scale_step_size(config.training, config.model.modality)
    remedy = f"training has diverged; start a new run with {format_settings(settings)}"
    if _uses_fp16(config):
        remedy += ", or with model.dtype and training.precision set to bf16 or fp32, since fp16 can overflow"
    return remedy


def _suggest_model_fix(config: RunConfig, *, in_vae: bool) -> str:
    if in_vae:
        return "the VAE overflows or is corrupt; set model.dtype to bf16 or fp32, or give another model.vae"
    if _uses_fp16(config):
        return "the model probably overflows in fp16; set model.dtype and training.precision to bf16 or fp32"
    if config.model.quantization:
        return "the quantized model probably overflows; remove model.quantization, or choose another format"
    if config.model.modality == "text":
        return "its weights are probably corrupt; check model.path"
    return (
        "its weights are corrupt or its sampler diverges; check model.path, model.loras, model.scheduler and "
        "sampling.guidance_scale"
    )
