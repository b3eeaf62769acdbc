"""The kohya format: a LoRA in one file for ComfyUI and the Stable Diffusion web UIs.

UNets use the names of kohya-ss/sd-scripts. Transformers use those of diffusers, which ComfyUI maps to slices of its
fused layers, or the original names where it has no such map. docs/lora.md lists the programs that were tried.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from statistics import mode

import torch
from diffusers import DiffusionPipeline
from diffusers.models.normalization import AdaLayerNormContinuous
from peft.utils.integrations import dequantize_module_weight

from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.diffusion.families import FAMILIES, get_family
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.runtime.processes.sharding import is_sharded
from raftdiff.storage.safetensors_files import write_safetensors

from .files import METADATA_PREFIX
from .names import (
    ALPHA,
    BIAS,
    DORA_SCALE,
    LORA_A,
    LORA_B,
    MAGNITUDE,
    add_clip_prefix,
    cast_state,
    get_base_layer,
    list_layer_names,
)
from .original_names import UNET_OUTER_LAYERS, get_original_names

UNET_PREFIXES = {
    "sd": {"unet": "lora_unet", "text_encoder": "lora_te"},
    "sdxl": {"unet": "lora_unet", "text_encoder": "lora_te1", "text_encoder_2": "lora_te2"},
}
"""The prefix of each component's keys, for the formats with a UNet."""
UNET_BLOCKS = ("down_blocks.", "mid_block.", "up_blocks.", "add_embedding.")
"""The modules whose layers are all written. The toy model has its own `add_embedding`, which only raftdiff reads."""
CLIP_PROJECTIONS = {
    "text_encoder.text_projection": "lora_te1_text_projection",
    "text_encoder_2.text_projection": "lora_te2_text_projection",
}
"""ComfyUI knows diffusers' names for all other linear layers of CLIP, but not for these."""
SHIFT_FIRST_FORMATS = ("sd3", "flux", "flux2")
"""Models whose `AdaLayerNormContinuous` computes (shift, scale) in ComfyUI and (scale, shift) in diffusers."""
COMFYUI_DORA_KEY = f"{METADATA_PREFIX}comfyui_dora"
"""Marks a file whose `dora_scale` is not the magnitude itself, as it is in the files of other trainers."""
COMFYUI_DTYPE = torch.float16
"""The precision of the file that a run writes, which is that of most published LoRAs."""

# The widths of text embeddings, which tell the models of a family apart
SD2_TEXT_WIDTH = 1024
FLUX2_DEV_TEXT_WIDTH = 15360
FLUX2_KLEIN_9B_TEXT_WIDTH = 12288


def save_kohya(
    path: Path,
    pipeline: DiffusionPipeline,
    state: Mapping[str, torch.Tensor],
    header: Mapping[str, str],
    dtype: torch.dtype,
) -> list[str]:
    """Write the result of `convert_to_kohya` to a file, and return the layers that were skipped.

    Only a DoRA needs the weights of the pipeline. `header` overrides the entries of `build_kohya_header`.
    """
    converted, skipped = convert_to_kohya(pipeline, state)
    rank = mode(len(tensor) for name, tensor in state.items() if name.endswith(LORA_A))
    is_dora = any(name.endswith(MAGNITUDE) for name in state)
    defaults = build_kohya_header(pipeline, title=path.stem, rank=rank, is_dora=is_dora)
    write_safetensors(path, cast_state(converted, dtype), {**defaults, **header})
    return skipped


def convert_to_kohya(
    pipeline: DiffusionPipeline, state: Mapping[str, torch.Tensor]
) -> tuple[dict[str, torch.Tensor], list[str]]:
    """Convert a LoRA or DoRA to the kohya format.

    Args:
        pipeline: the pipeline that it was trained on.
        state: its weights on the CPU, in the format of `read_lora`: B includes the scale.

    Returns:
        The converted weights, and the layers that were skipped because the format has no names for them.

    Raises:
        ConfigError: the format does not support this pipeline, the LoRA has biases, no layer has a name, or the
            model of a DoRA is sharded.
    """
    kohya_format = get_family(pipeline).kohya_format
    if kohya_format is None:
        supported = ", ".join(name for name, row in FAMILIES.items() if row.get("kohya_format"))
        raise ConfigError(
            f"there is no kohya format for {type(pipeline).__name__}, only for {supported}: use the folder `lora` of "
            "the run"
        )
    if any(name.endswith(BIAS) for name in state):
        raise ConfigError(
            "there is no kohya format for a LoRA with biases, which this one has from adapter.init_from: use the "
            "folder `lora` of the run, which diffusers loads"
        )
    if any(name.endswith(MAGNITUDE) for name in state) and is_sharded(get_denoiser(pipeline)):
        raise ConfigError("a DoRA cannot be converted with sharded weights: run `raftdiff export --format kohya`")
    layers = list_layer_names(state)
    original_names = get_original_names(pipeline)
    # diffusers ignores the alphas of attention layers that differ from the others. So all layers of a UNet get the
    # same alpha, and B makes up for a different rank (tools/upstream/kohya-alpha-by-layer.sh).
    alpha = len(state[layers[0] + LORA_A])
    converted = {}
    skipped = []
    for layer in layers:
        key = _to_kohya_name(layer, kohya_format, original_names)
        if key is None:
            skipped.append(layer)
            continue
        lora_a = state[layer + LORA_A]
        lora_b = state[layer + LORA_B]
        if kohya_format in UNET_PREFIXES:
            converted[f"{key}.lora_down.weight"] = lora_a
            converted[f"{key}.lora_up.weight"] = lora_b * (len(lora_a) / alpha)
            converted[key + ALPHA] = torch.tensor(float(alpha))
        else:
            converted[key + LORA_A] = lora_a
            converted[key + LORA_B] = lora_b
        if layer + MAGNITUDE in state:
            converted[key + DORA_SCALE] = _compute_dora_scale(pipeline, state, layer)
    if not converted:
        raise ConfigError(
            f"none of the layers has a kohya name: {', '.join(skipped)}; train with adapter.targets: attention, or "
            "use the folder `lora` of the run, which diffusers loads"
        )
    return converted, skipped


def _to_kohya_name(layer: str, kohya_format: str, original_names: Mapping[str, str]) -> str | None:
    """Return a layer's name in the file, such as `lora_unet_conv_in`, or None if the original model lacks it."""
    if layer in CLIP_PROJECTIONS:
        return CLIP_PROJECTIONS[layer]
    layer = add_clip_prefix(layer)
    component, _, name = layer.partition(".")
    if kohya_format == "z-image" and component == "transformer":
        return f"diffusion_model.{name}"  # DiffSynth knows no other prefix
    if kohya_format not in UNET_PREFIXES:
        return f"diffusion_model.{original_names[name]}" if name in original_names else layer
    if component == "unet" and not name.startswith(UNET_BLOCKS) and name not in UNET_OUTER_LAYERS:
        return None
    prefix = UNET_PREFIXES[kohya_format][component]
    return f"{prefix}.{original_names.get(name, name)}".replace(".", "_")


# -- DoRA --------------------------------------------------------------------------------------------------------------

# peft multiplies each row of W + BA by magnitude / |W + BA|, and ComfyUI by dora_scale / |W|.


def _compute_dora_scale(pipeline: DiffusionPipeline, state: Mapping[str, torch.Tensor], layer: str) -> torch.Tensor:
    """Return the `dora_scale` that gives ComfyUI the trained weight: [out, 1], or [out, 1, 1, 1] for a convolution."""
    norm_ratio = _compute_norm_ratio(get_base_layer(pipeline, layer), state[layer + LORA_A], state[layer + LORA_B])
    dora_scale = _reorder_rows(pipeline, layer, state[layer + MAGNITUDE].flatten() * norm_ratio)
    column_shape = [-1] + [1] * (state[layer + LORA_B].ndim - 1)
    return dora_scale.view(column_shape)


def restore_magnitudes(pipeline: DiffusionPipeline, state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Convert each `dora_scale` that `convert_to_kohya` wrote back to peft's magnitude.

    Args:
        pipeline: the base model. Layers on the `meta` device, where only shapes matter, are not converted.
        state: a DoRA in the format of `read_lora`, with each `dora_scale` in the place of the magnitude.

    Returns:
        A copy of `state` with the magnitudes.
    """
    restored = dict(state)
    for layer in list_layer_names(name for name in state if name.endswith(MAGNITUDE)):
        base_layer = get_base_layer(pipeline, layer)
        if base_layer.weight.is_meta:
            continue
        dora_scale = state[layer + MAGNITUDE]
        norm_ratio = _compute_norm_ratio(base_layer, state[layer + LORA_A], state[layer + LORA_B])
        magnitude = _reorder_rows(pipeline, layer, dora_scale.flatten()) / norm_ratio
        restored[layer + MAGNITUDE] = magnitude.view_as(dora_scale)
    return restored


@torch.no_grad()
def _compute_norm_ratio(base_layer: torch.nn.Module, lora_a: torch.Tensor, lora_b: torch.Tensor) -> torch.Tensor:
    """Return |W| / |W + BA| of each output channel, float32 [out] on the CPU."""
    weight = dequantize_module_weight(base_layer).float().flatten(1)
    merged = weight.addmm(lora_b.flatten(1).to(weight), lora_a.flatten(1).to(weight))
    ratio: torch.Tensor = weight.norm(dim=1) / merged.norm(dim=1)
    return ratio.cpu()


def _reorder_rows(pipeline: DiffusionPipeline, layer: str, values: torch.Tensor) -> torch.Tensor:
    """Convert between the row orders of diffusers and ComfyUI, which reorders BA itself but not `dora_scale`."""
    parent = get_base_layer(pipeline, layer.rpartition(".")[0])
    if isinstance(parent, AdaLayerNormContinuous) and get_family(pipeline).kohya_format in SHIFT_FIRST_FORMATS:
        return values.roll(len(values) // 2)
    return values


# -- the header --------------------------------------------------------------------------------------------------------


def build_kohya_header(pipeline: DiffusionPipeline, *, title: str, rank: int, is_dora: bool) -> dict[str, str]:
    """Build the header entries by which other programs sort and filter LoRAs.

    `ss_*` is the metadata of kohya-ss/sd-scripts; without it, A1111 hides a LoRA from all models but SD 1.
    `modelspec.*` is specified in https://github.com/Stability-AI/ModelSpec.
    """
    kohya_format = get_family(pipeline).kohya_format
    is_v_prediction = pipeline.scheduler.config.get("prediction_type") == "v_prediction"
    version, architecture = _identify_model(pipeline, is_v_prediction)
    header = {
        "ss_base_model_version": version,
        "ss_v2": str(version in ("sd_v2", "sd_v2_v")),
        "ss_network_dim": str(rank),
        "ss_network_alpha": str(rank),
        "modelspec.sai_model_spec": "1.0.0",
        "modelspec.architecture": f"{architecture}/lora",
        "modelspec.implementation": "sgm" if kohya_format == "sdxl" else "diffusers",
        "modelspec.title": title,
    }
    if kohya_format in UNET_PREFIXES:
        header["modelspec.prediction_type"] = "v" if is_v_prediction else "epsilon"
    if is_dora:
        header[COMFYUI_DORA_KEY] = "true"
    return header


def _identify_model(pipeline: DiffusionPipeline, is_v_prediction: bool) -> tuple[str, str]:
    """Return `ss_base_model_version` and the ModelSpec architecture, as other trainers and UIs spell them."""
    config = get_denoiser(pipeline).config
    kohya_format = get_family(pipeline).kohya_format
    assert kohya_format is not None
    match kohya_format:
        case "sd" if config.cross_attention_dim != SD2_TEXT_WIDTH:
            return "sd_v1", "stable-diffusion-v1"
        case "sd" if is_v_prediction:
            return "sd_v2_v", "stable-diffusion-v2-768-v"
        case "sd":
            return "sd_v2", "stable-diffusion-v2-512"
        case "sdxl":
            return "sdxl_base_v1-0", "stable-diffusion-xl-v1-base"
        case "sd3" if config.dual_attention_layers:
            return "sd3", "stable-diffusion-v3.5-medium"
        case "sd3" if config.qk_norm:
            return "sd3", "stable-diffusion-v3.5-large"
        case "sd3":
            return "sd3", "stable-diffusion-v3-medium"
        case "flux" if config.guidance_embeds:
            return "flux1", "flux-1-dev"
        case "flux":
            return "flux1", "flux-1-schnell"
        case "flux2" if config.joint_attention_dim == FLUX2_DEV_TEXT_WIDTH:
            return "flux_2_dev", "Flux.2-dev"
        case "flux2" if config.joint_attention_dim == FLUX2_KLEIN_9B_TEXT_WIDTH:
            return "flux_2_klein_9b", "Flux.2-klein-9b"
        case "flux2":
            return "flux_2_klein_4b", "Flux.2-klein-4b"
        case "qwen-image":
            return "qwen_image", "Qwen-Image"
        case "z-image":
            return "z_image", "Z-Image"
        case "krea2":
            return "krea2", "Krea-2"
        case "anima":
            return "anima", "anima-preview"
