"""Profile a pipeline by running its models on fake tensors. No weights are read, and no GPU is needed."""

from __future__ import annotations

import logging
import math
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from diffusers import UNet2DConditionModel
from peft import inject_adapter_in_model

from raftdiff.core.errors import ConfigError, truncate
from raftdiff.pipelines.diffusion.families import ATTENTION_MODULES
from raftdiff.pipelines.diffusion.memory_savers import MIN_TILE_SIZE
from raftdiff.pipelines.diffusion.tiled_backward import list_tiles
from raftdiff.pipelines.lora.layers import merge_in_forward, use_in_place_layers
from raftdiff.pipelines.lora.lora import build_lora_config, lora_enabled
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.precision import DTYPES

from .architecture import (
    UnknownArchitectureError,
    build_meta_components,
    get_default_resolution,
    make_denoiser_inputs,
    make_dummy_latents,
)
from .cost import fake_gpu, materialize_weights, measure_blocks, measure_forward
from .profile import ComponentSize, ModelProfile, PassCost, ProfileSettings

logger = logging.getLogger(__name__)


def trace_model(settings: ProfileSettings) -> ModelProfile | None:
    """Build a pipeline's models without weights, add the adapter, and count the cost of their passes.

    This takes several seconds, and is not thread-safe (see `fake_gpu`).

    Returns:
        The profile, or None if the model's configuration cannot be read or its inputs are unknown. Also None,
        with a warning, if a model fails to run.

    Raises:
        ConfigError: the names in `adapter.targets` match no layer.
    """
    components: dict[str, Any] | None = build_meta_components(settings.model)
    if components is None:
        return None
    components["denoiser"] = components.pop("unet" if "unet" in components else "transformer")
    sizes = {name: _count_parameters(component) for name, component in components.items()}
    denoiser = components["denoiser"]
    vae = components["vae"]

    default_side = get_default_resolution(denoiser)
    height = max(height or default_side for height, _ in settings.sizes)
    width = max(width or default_side for _, width in settings.sizes)

    dtype = DTYPES[settings.dtype]
    compute_dtype = DTYPES[settings.compute_dtype]
    torch.nn.Module.to(denoiser, dtype)  # diffusers' override warns about casting
    for name, module in denoiser.named_modules():
        if name.rpartition(".")[2] in _compat.get_fp32_modules(denoiser):  # the norms of Krea 2
            module.float()
    torch.nn.Module.to(vae, torch.float32 if dtype == torch.float16 else dtype)  # VAEs overflow in fp16
    vae.requires_grad_(False)
    denoiser.requires_grad_(settings.adapter.method == "full")
    if settings.adapter.method != "full":
        try:
            lora_config = build_lora_config(denoiser, settings.adapter, {}, ATTENTION_MODULES, None)
        except ConfigError:
            if settings.adapter.targets == "attention":  # its family may list other attention layers
                return None
            raise
        inject_adapter_in_model(lora_config, denoiser)
        use_in_place_layers(denoiser)
    trained_parameters = sum(weight.numel() for weight in denoiser.parameters() if weight.requires_grad)
    for name, weight in denoiser.named_parameters():
        if settings.freezes_lora_A and ".lora_A." in name:  # no layer then keeps its input
            weight.requires_grad_(False)

    try:
        with fake_gpu(compute_dtype) as device_type:
            materialize_weights(denoiser)
            materialize_weights(vae)
            denoise = partial(denoiser, **make_denoiser_inputs(denoiser, height, width))
            with merge_in_forward(denoiser, check_rounding=False) if settings.merges_lora else nullcontext():
                sampling = measure_blocks(denoiser, denoise)
            with torch.autocast(device_type, compute_dtype, enabled=compute_dtype != torch.float32):
                training = reference = measure_blocks(denoiser, denoise)
                if settings.adapter.method != "full":
                    with lora_enabled([denoiser], enabled=False):
                        reference = measure_blocks(denoiser, denoise)
            latents = make_dummy_latents(vae, height, width)
            decoding = _measure_decoding(vae, latents, settings)
    except UnknownArchitectureError:
        return None
    except Exception as error:  # an option that needs other inputs can fail in any way, and the run needs no estimate
        logger.warning(
            "cannot estimate the time and memory of this %s (%s); `raftdiff plan --probe` measures them",
            type(denoiser).__name__,
            truncate(f"{type(error).__name__}: {error}", 200),
        )
        return None

    tile_side = max(MIN_TILE_SIZE, vae.config.get("sample_size") or 0)
    return ModelProfile(
        components=sizes,
        is_unet=isinstance(denoiser, UNet2DConditionModel),
        trained_parameters=trained_parameters,
        num_pixels=height * width,
        num_tile_pixels=tile_side**2,
        num_latent_values=latents.numel(),
        sampling=sampling,
        training=training,
        reference=reference,
        decoding=decoding,
        num_decodes_with_gradients=_count_decodes_with_gradients(latents, settings),
    )


def _list_tile_sizes(latents: torch.Tensor, settings: ProfileSettings) -> list[tuple[int, int]]:
    """Return the height and width of each part of the latents that is decoded with gradients."""
    height, width = latents.shape[-2:]
    if not settings.tiles_backward:
        return [(height, width)]
    return [(len(rows.padded), len(columns.padded)) for rows, columns in list_tiles(height, width)]


def _measure_decoding(vae: Any, latents: torch.Tensor, settings: ProfileSettings) -> PassCost:
    cost = measure_forward(partial(vae.decode, latents))
    if not settings.decodes_with_gradients:
        return cost
    height, width = max(_list_tile_sizes(latents, settings), key=math.prod)
    tile_cost = measure_blocks(vae, partial(vae.decode, latents[..., :height, :width].clone().requires_grad_()))
    return replace(cost, peak_with_checkpointing=tile_cost.peak_with_checkpointing)


def _count_decodes_with_gradients(latents: torch.Tensor, settings: ProfileSettings) -> float:
    """Count the passes of the VAE for one gradient: forward, forward again for checkpointing, and backward."""
    sizes = _list_tile_sizes(latents, settings)
    if len(sizes) == 1:
        return 3.0
    return 1 + 3 * sum(map(math.prod, sizes)) / math.prod(latents.shape[-2:])  # the whole image, and then its tiles


def _count_parameters(model: torch.nn.Module) -> ComponentSize:
    counts = [weight.numel() for weight in model.parameters()]
    return ComponentSize(
        parameters=sum(counts),
        padded_parameters=sum(2 ** math.ceil(math.log2(count)) for count in counts),
        quantized_parameters={method: count_quantized_weights(model, method) for method in ("int8", "fp8", "nf4")},
    )


def count_quantized_weights(model: torch.nn.Module, quantization: str) -> int:
    """Count the weights that `model.quantization` applies to.

    Returns:
        The number of weights in linear layers, or 0 for CLIP and the VAE. transformers skips the output layer, and
        with bitsandbytes also the modules that it keeps in fp32, which are a fifth of T5.
    """
    class_name = type(model).__name__
    if "CLIP" in class_name or "Autoencoder" in class_name:
        return 0
    output_layer = getattr(model, "get_output_embeddings", lambda: None)()
    fp32_modules = _compat.get_fp32_modules(model) if quantization == "nf4" else ()
    total = 0
    for name, module in model.named_modules():
        is_skipped = module is output_layer or name.rsplit(".", 1)[-1] in fp32_modules
        if isinstance(module, torch.nn.Linear) and not is_skipped:
            total += module.weight.numel()
    return total
