"""Reduce the GPU memory of a pipeline: gradient checkpointing, VAE slicing and tiling, and offloading."""

from __future__ import annotations

import functools
import logging
import math
import re
from collections.abc import Sequence

import torch
from diffusers import DiffusionPipeline, ModelMixin
from diffusers.hooks import HookRegistry, ModelHook, apply_group_offloading

from raftdiff.config.schema import ImageSize, ModelConfig
from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.pipeline_utils import get_denoiser, get_offload_device
from raftdiff.pipelines.quantization import get_quantized_format
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.gpu_memory import get_available_memory
from raftdiff.runtime.devices.mapped_tensors import has_quantized_weights, map_weights
from raftdiff.runtime.devices.memory import list_modules, list_text_encoders

from .introspection import get_default_side

logger = logging.getLogger(__name__)

LARGE_DENOISER_PARAMETERS = 1e9  # between those of SD 1.5 and SDXL
MAX_RESIDENT_FRACTION = 0.7  # of the free GPU memory, for weights. The rest is for sampling
MIN_TILE_SIZE = 512  # pixels; up to this size, decoding the whole image takes little memory
# The attributes in which the VAEs of diffusers keep the size and stride of their tiles. They vary between families.
TILE_ATTRIBUTE = re.compile(r"tile_(sample|latent)_(min|stride)_(size|height|width)$")


def configure_memory(
    pipeline: DiffusionPipeline, model: ModelConfig, device: torch.device, sizes: Sequence[ImageSize]
) -> None:
    """Apply all memory settings to a pipeline, in place. See `configure_pipeline`."""
    denoiser = get_denoiser(pipeline)
    vae = getattr(pipeline, "vae", None)
    # Unless the user or a plan has chosen, large models get VAE slicing and gradient checkpointing.
    is_large = sum(weight.numel() for weight in denoiser.parameters()) > LARGE_DENOISER_PARAMETERS
    slices = is_large and hasattr(vae, "use_slicing") if model.vae_slicing is None else model.vae_slicing
    checkpoints = model.gradient_checkpointing
    if checkpoints is None:
        checkpoints = is_large and _compat.supports_gradient_checkpointing(denoiser)
    if slices:
        _enable_feature(vae, "enable_slicing", "vae_slicing")
    if checkpoints:
        _enable_feature(denoiser, "enable_gradient_checkpointing", "gradient_checkpointing")
    if model.vae_tiling:
        _enable_feature(vae, "enable_tiling", "vae_tiling")
    if getattr(vae, "use_tiling", False):
        tile_size = _enlarge_tiles(vae)
        _warn_if_tiled(pipeline, sizes or [model], tile_size)
    if model.offload in ("stages", "components") and device.type == "cpu":
        # Not an error, so that a run from a GPU can be exported and sampled without one.
        logger.warning("model.offload has no effect, because the pipeline is on the CPU")
    elif model.offload == "components":
        offload_components(pipeline, device)


def _enable_feature(component: ModelMixin | None, method: str, setting: str) -> None:
    """Call the component's `enable_*` method for a setting. Raise ConfigError if it does not support it."""
    try:
        getattr(component, method)()
    except (AttributeError, NotImplementedError, ValueError) as error:
        raise ConfigError(f"model.{setting}: {type(component).__name__} does not support it; leave it out") from error


def _enlarge_tiles(vae: ModelMixin) -> int:
    """Scale a VAE's tiles to at least `MIN_TILE_SIZE`, whatever it was trained on. Return their new size in pixels."""
    lengths = {}
    for name, value in vars(vae).items():
        if TILE_ATTRIBUTE.match(name) and isinstance(value, int):
            lengths[name] = value
    tile_sides = [value for name, value in lengths.items() if name.startswith("tile_sample_min")]
    tile_size = min(tile_sides, default=MIN_TILE_SIZE)
    factor = math.ceil(MIN_TILE_SIZE / tile_size)
    for name, value in lengths.items():
        setattr(vae, name, factor * value)
    return factor * tile_size


def _warn_if_tiled(pipeline: DiffusionPipeline, sizes: Sequence[ModelConfig | ImageSize], tile_size: int) -> None:
    """Warn if any image is larger than a tile, because tiling changes the images that rewards score."""
    default_side = get_default_side(pipeline) or 0
    longest_side = max(side or default_side for size in sizes for side in (size.height, size.width))
    if longest_side > tile_size:
        logger.warning(
            "images of %d pixels are decoded in tiles of %d, which changes them and their rewards: turn VAE tiling off "
            "(model.vae_tiling) if there is enough memory",
            longest_side,
            tile_size,
        )


def fits_on_device(pipeline: DiffusionPipeline, device: torch.device) -> bool:
    """Return False if a pipeline on the CPU would leave too little memory to sample on an NVIDIA GPU."""
    weight_bytes = sum(weight.nbytes for component in list_modules(pipeline) for weight in component.parameters())
    return device.type != "cuda" or weight_bytes <= MAX_RESIDENT_FRACTION * get_available_memory(device)


def offload_components(pipeline: DiffusionPipeline, device: torch.device) -> None:
    """Offload all components except the denoiser to the CPU, and onload each layer for its forward pass.

    The weights of text encoders wait in memory-mapped files, because each prompt needs them only once.

    Args:
        pipeline: the pipeline. If it uses `enable_model_cpu_offload`, that is turned off.
        device: the device that the layers compute on.

    Raises:
        ConfigError: a component to offload has 4-bit weights.
    """
    denoiser = get_denoiser(pipeline)
    if get_offload_device(denoiser):
        pipeline.remove_all_hooks()
        denoiser.to(device)
    for component in list_modules(pipeline):  # the pipeline's own method would move the denoiser too early
        if component is denoiser:
            continue
        if get_quantized_format(component) in ("nf4", "fp4"):  # diffusers would move the weights without their scales
            raise ConfigError(
                f"model.offload: the 4-bit weights of this {type(component).__name__} cannot be moved layer by layer; "
                "set it to none"
            )
        if component in list_text_encoders(pipeline):
            _keep_weights_mapped(component)
        offload = getattr(component, "enable_group_offload", None)
        if offload is None:  # models from transformers, such as the text encoders of all families
            offload = functools.partial(apply_group_offloading, component)
        offload(onload_device=device, offload_device=torch.device("cpu"), offload_type="leaf_level")


def _keep_weights_mapped(encoder: torch.nn.Module) -> None:
    """Map the weights of an encoder from files, and keep them there under group offloading that is applied next."""
    if has_quantized_weights(encoder) or _compat.is_group_offload_enabled(encoder):
        return
    map_weights(encoder)
    for layer in encoder.modules():
        if isinstance(layer, (torch.nn.Linear, torch.nn.Embedding)):
            hook = _RestoreHostWeightHook()
            layer.register_forward_pre_hook(hook.save_weight)  # runs before all hooks of diffusers
            HookRegistry.check_if_exists_or_initialize(layer).register_hook(hook, "restore_host_weight")


class _RestoreHostWeightHook(ModelHook):
    """Gives a layer its CPU weight back after a forward pass, before group offloading would make a new copy in RAM."""

    def save_weight(self, module: torch.nn.Module, args: tuple) -> None:
        self._host_weight = module.get_parameter("weight").data

    def post_forward(self, module: torch.nn.Module, output: torch.Tensor) -> torch.Tensor:
        module.get_parameter("weight").data = self._host_weight
        del self._host_weight
        return output
