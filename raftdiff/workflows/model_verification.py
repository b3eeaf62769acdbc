"""Check that a model is the one that a saved run was trained on."""

from __future__ import annotations

from typing import Any

import torch

from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import truncate
from raftdiff.core.types import Sample
from raftdiff.loop.folder.fingerprints import find_changed_components
from raftdiff.pipelines.diffusion.sampler import DiffusionSampler, build_call_kwargs
from raftdiff.pipelines.lora.hashing import hash_base_weights
from raftdiff.pipelines.pipeline_utils import get_denoiser, get_device
from raftdiff.pipelines.policy import hash_components
from raftdiff.pipelines.quantization import get_quantized_format
from raftdiff.runtime.devices.precision import DTYPES
from raftdiff.storage.metrics import read_metrics
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import open_evaluation_store

# How far rounding on another device may move an image: the mean absolute difference, in levels of 255.
MAX_LEVELS_IN_FP32 = 3.0
MAX_LEVELS_IN_16_BITS = 25.0
CHANGED_COMPONENT_FACTOR = 0.2  # on those limits, if a component is known to differ
MAX_PARAMETERS_ON_CPU = 300_000_000  # a larger denoiser takes minutes for one image


def find_model_mismatch(config: RunConfig, pipeline: Any) -> str | None:
    """Compare a model with the run's base model, by a stored sample and by the hashes of its components.

    Only the hashes decide for texts, for a run that started from a LoRA, and for a large model on the CPU.

    Args:
        config: the settings of the run.
        pipeline: the configured model, without the run's LoRA or with it disabled.

    Returns:
        What differs, or None if nothing does.
    """
    changed = find_changed_components(config.folder, *_compute_fingerprints(config, pipeline))
    problem = f"this is not the model that {config.folder} was trained on"
    if changed:
        problem += f" (it differs in {truncate(', '.join(changed))})"
    stored = _read_base_sample(config) if _can_reproduce(config, pipeline) else None
    if stored is None:
        return problem if changed else None

    is_fp32 = config.model.dtype == "fp32" and get_denoiser(pipeline).dtype == torch.float32
    limit = MAX_LEVELS_IN_FP32 if is_fp32 and not config.model.quantization else MAX_LEVELS_IN_16_BITS
    if changed:
        limit *= CHANGED_COMPONENT_FACTOR
    image = _generate_again(config, pipeline, *stored)
    stored_image = stored[0].image
    assert stored_image is not None
    if image.shape != stored_image.shape:
        return f"{problem}, and its images have another size"
    levels = float((image.float() - stored_image).abs().mean())
    return f"{problem}, and its image is {levels:.0f} of 255 levels from the stored one" if levels > limit else None


def _has_trained_quantization(config: RunConfig, pipeline: Any) -> bool:
    return not config.model.quantization or get_quantized_format(get_denoiser(pipeline)) is not None


def _compute_fingerprints(config: RunConfig, pipeline: Any) -> tuple[str | None, dict[str, str]]:
    """Hash the denoiser and the other components, but no weights that are in another format than in training."""
    denoiser = get_denoiser(pipeline)
    trained_dtype = DTYPES.get(config.model.dtype)
    rounding = trained_dtype if denoiser.dtype == torch.float32 else None
    components = hash_components(pipeline, denoiser, rounding)
    if denoiser.dtype in (trained_dtype, torch.float32) and _has_trained_quantization(config, pipeline):
        return hash_base_weights(denoiser, rounding), components
    return None, {name: value for name, value in components.items() if name.startswith(("scheduler", "tokenizer"))}


def _can_reproduce(config: RunConfig, pipeline: Any) -> bool:
    """Return whether the model should give the stored images of round 0, and in a moment."""
    adapter = config.adapter
    starts_from_lora = adapter.init_from is not None and adapter.reference == "start"
    if config.model.modality != "image" or starts_from_lora or not _has_trained_quantization(config, pipeline):
        return False
    num_parameters = sum(parameter.numel() for parameter in get_denoiser(pipeline).parameters())
    return get_device(pipeline).type != "cpu" or num_parameters <= MAX_PARAMETERS_ON_CPU


def _read_base_sample(config: RunConfig) -> tuple[Sample, float] | None:
    """Return the first valid evaluation sample of the base model with its guidance scale, if any is stored."""
    for report in read_metrics(config.paths.metrics)[:1]:
        guidance_scale = report.evaluations[0].guidance_scale
        for sample in open_evaluation_store(config.folder, guidance_scale).list_samples(0):
            if sample.invalid_reason is None:
                return read_tensors([sample])[0], guidance_scale
    return None


def _generate_again(config: RunConfig, pipeline: Any, sample: Sample, guidance_scale: float) -> torch.Tensor:
    """Generate the image of a stored sample with the run's settings, uint8 [..., 3, H, W]."""
    sampler = DiffusionSampler(
        pipeline,
        num_inference_steps=config.sampling.num_inference_steps,
        guidance_scale=guidance_scale,
        call_kwargs=build_call_kwargs(config),
        mixed_dtypes=config.adapter.method == "full",
    )
    with sampler.use_size(sample.size if config.sampling.sizes else ()):
        [generated] = sampler.sample([sample.prompt], [sample.seed])
    assert generated.image is not None
    return generated.image
