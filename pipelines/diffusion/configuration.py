"""Check a loaded pipeline against the model settings, and apply them."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Mapping, Sequence

import torch
from diffusers import DiffusionPipeline, ModelMixin
from diffusers.utils.torch_utils import unwrap_module

from raftdiff.config.schema import ImageSize, ModelConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.suggestions import suggest_name
from raftdiff.pipelines.pipeline_utils import check_weights_for_training, get_denoiser, get_device
from raftdiff.pipelines.quantization import apply_autocast_to_quantized_layers
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.memory import list_modules

from .attention import set_attention
from .introspection import get_size_multiple
from .loading.scheduler import configure_scheduler
from .memory_savers import configure_memory

logger = logging.getLogger(__name__)


def configure_pipeline(
    pipeline: DiffusionPipeline,
    model: ModelConfig,
    device: torch.device | None = None,
    sizes: Sequence[ImageSize] = (),
    num_inference_steps: int | None = None,
) -> None:
    """Apply the model settings to a loaded pipeline, in place. Call this before attaching a LoRA.

    Args:
        pipeline: the pipeline.
        model: the model settings.
        device: the device that the pipeline will compute on, if its weights are not there yet.
        sizes: the image sizes in `sampling.sizes`.
        num_inference_steps: the number of denoising steps, or None if it varies.

    Raises:
        ConfigError: the pipeline or the device does not support a setting, or the pipeline is offloaded layer by layer.
        MissingExtraError: the package of an attention backend or a scheduler is not installed.
    """
    if hasattr(pipeline, "components"):  # pipelines of all families have it
        unwrap_compiled(pipeline)
    denoiser = get_denoiser(pipeline)
    device = device or get_device(pipeline)
    _check_offloading(pipeline, denoiser)
    _check_hooks(denoiser)
    _check_size(pipeline, "model", model)
    for index, size in enumerate(sizes):
        _check_size(pipeline, f"sampling.sizes[{index}]", size)
    _check_call_kwargs(pipeline, model.call_kwargs)

    clip_skip = model.call_kwargs.get("clip_skip")
    if clip_skip is not None:
        _explain_clip_skip(pipeline, clip_skip)
        _patch_clip_skip(pipeline)
    configure_scheduler(pipeline, model, num_inference_steps)
    apply_autocast_to_quantized_layers(denoiser)
    _compat.exclude_loras_from_dtype(denoiser)
    if model.attention != "sdpa":
        set_attention(denoiser, model.attention, device)

    configure_memory(pipeline, model, device, sizes)


def _check_offloading(pipeline: DiffusionPipeline, denoiser: ModelMixin) -> None:
    """Raise ConfigError if the weights cannot be trained where they are, as with layer-wise offloading."""
    if any(parameter.is_meta for module in list_modules(pipeline) for parameter in module.parameters()):
        cause = "enable_sequential_cpu_offload() or a device_map"
    elif _compat.is_group_offload_enabled(denoiser):
        cause = "enable_group_offload()"
    else:
        check_weights_for_training(denoiser)
        return
    raise ConfigError(
        f"this {type(pipeline).__name__} is offloaded layer by layer ({cause}), so its {type(denoiser).__name__} "
        "cannot be trained: pass it on its device without offloading, and set model.offload: components"
    )


def _check_hooks(denoiser: ModelMixin) -> None:
    """Raise ConfigError for diffusers' hooks on the denoiser, which reuse outputs of earlier steps or skip layers."""
    for module in denoiser.modules():
        hook_names = _compat.list_diffusers_hooks(module)
        if hook_names:
            raise ConfigError(
                f"this {type(denoiser).__name__} has diffusers' hook {hook_names[0]!r}, but training needs its exact "
                "predictions: call its disable_cache(), or load it again, and apply the hook after training"
            )


def _check_call_kwargs(pipeline: DiffusionPipeline, call_kwargs: Mapping[str, object]) -> None:
    """Raise ConfigError for arguments that the pipeline does not have."""
    parameters = inspect.signature(type(pipeline).__call__).parameters
    for name in call_kwargs:
        if name not in parameters:
            raise ConfigError(
                f"model.call_kwargs: {type(pipeline).__name__} has no argument {name!r}{suggest_name(name, parameters)}"
            )


def _explain_clip_skip(pipeline: DiffusionPipeline, clip_skip: object) -> None:
    """Warn that diffusers counts the skipped layers, while web UIs and model cards name the layer that is used."""
    default_layer = 2 if hasattr(pipeline, "text_encoder_2") else 1  # from the end; SDXL and SD 3 skip one already
    if isinstance(clip_skip, int) and clip_skip > 0:
        logger.warning(
            'model.call_kwargs: clip_skip: %d is what web UIs call "clip skip %d"; without it, this model has their '
            '"clip skip %d" (docs/models.md#clip-skip)',
            clip_skip,
            clip_skip + default_layer,
            default_layer,
        )


def _patch_clip_skip(pipeline: DiffusionPipeline) -> None:
    """Make `clip_skip` work with transformers 5, whose CLIP encoder no longer has a `text_model`."""
    # tools/upstream/clip-skip-transformers-5.sh shows the error.
    encoder = getattr(pipeline, "text_encoder", None)
    if hasattr(encoder, "final_layer_norm"):  # SD 1, SD 2 and LCM call `text_encoder.text_model.final_layer_norm`
        # Bypass torch's __setattr__, which would register the encoder as its own submodule.
        encoder.__dict__.setdefault("text_model", encoder)


def _check_size(pipeline: DiffusionPipeline, section: str, settings: ModelConfig | ImageSize) -> None:
    """Raise ConfigError for a height or width that the pipeline would reject or round."""
    multiple = get_size_multiple(pipeline, get_denoiser(pipeline))
    for name, size in (("height", settings.height), ("width", settings.width)):
        if size is None or size % multiple == 0:
            continue
        lower = size // multiple * multiple
        upper = lower + multiple
        suggestion = f"{lower} or {upper}" if lower else str(upper)
        raise ConfigError(
            f"{section}.{name}: {type(pipeline).__name__} takes multiples of {multiple} pixels, not {size}; "
            f"set it to {suggestion}"
        )


def unwrap_compiled(pipeline: DiffusionPipeline) -> None:
    """Remove the `torch.compile` wrappers of the components in place, since diffusers and peft cannot handle them.

    For example, diffusers does not unload their LoRAs (tools/upstream/unload-lora-compiled.sh). The setting
    `model.compile` compiles the denoiser again, with its LoRA.
    """
    for name, component in pipeline.components.items():
        unwrapped = unwrap_module(component)
        if unwrapped is not component:
            setattr(pipeline, name, unwrapped)
            logger.info("%s is compiled, and is unwrapped for training; model.compile compiles it again", name)
