"""The parts of a pipeline as their config.json files describe them, without weights, and what its denoiser takes."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import diffusers
import torch
import transformers
import yaml
from huggingface_hub import try_to_load_from_cache

from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import RaftdiffError
from raftdiff.pipelines.diffusion.loading import build_empty_components, resolve_config_path

KNOWN_ARCHITECTURES = yaml.safe_load(Path(__file__).with_name("architectures.yaml").read_text(encoding="utf-8"))
SIDE = 1024  # pixels, of models whose configuration has no size
PROMPT = 128  # tokens, for models that do not pad prompts


def build_meta_components(model: ModelConfig) -> dict[str, torch.nn.Module] | None:
    """Build the models of a pipeline on the device `meta`, by their names in it.

    Returns:
        None if it has no denoiser or VAE, or if its files cannot be read and architectures.yaml does not have them.
    """
    try:
        source = resolve_config_path(model)
        known = KNOWN_ARCHITECTURES.get(KNOWN_ARCHITECTURES["aliases"].get(source, source))
        if known and not try_to_load_from_cache(source, "model_index.json"):
            with torch.device("meta"):
                return {name: build_component(**values) for name, values in known.items()}
        parts = build_empty_components(model)
    except (RaftdiffError, OSError, ValueError):  # the last two: a part of the files is missing
        return None
    return parts if "vae" in parts and ("unet" in parts or "transformer" in parts) else None


def build_component(*, class_name: str, **values: Any) -> torch.nn.Module:
    """Build a model of diffusers or transformers with random weights from the values of its config.json."""
    if hasattr(diffusers, class_name):
        return getattr(diffusers, class_name)(**values)
    kind = getattr(transformers, class_name)
    return kind(kind.config_class(**values))


def get_default_resolution(denoiser: Any) -> int:
    """The default height and width in pixels."""
    side = denoiser.config.get("sample_size")
    return 8 * side if isinstance(side, int) else SIDE


def make_denoiser_inputs(denoiser: Any, height: int, width: int) -> dict[str, Any]:
    """What a pipeline passes to its denoiser for one image of this size in pixels.

    Raises:
        NotImplementedError: it is not known for this architecture.
    """
    c, h, w, time = denoiser.config, height // 8, width // 8, torch.zeros(1)
    zeros, tokens = partial(torch.zeros, dtype=denoiser.dtype), h * w // 4

    def text(length: int) -> torch.Tensor:
        return zeros(1, length, c.get("joint_attention_dim") or c.cross_attention_dim)

    match type(denoiser).__name__:
        case "UNet2DConditionModel" if c.addition_embed_type in (None, "text_time"):
            added = {}
            if c.addition_embed_type:
                pooled = c.projection_class_embeddings_input_dim - 6 * c.addition_time_embed_dim
                added = {"text_embeds": zeros(1, pooled), "time_ids": zeros(1, 6)}
            latent = zeros(1, c.in_channels, h, w)
            return dict(sample=latent, timestep=time, encoder_hidden_states=text(77), added_cond_kwargs=added)
        case "SD3Transformer2DModel":
            latent, pooled = zeros(1, c.in_channels, h, w), zeros(1, c.pooled_projection_dim)
            return dict(
                hidden_states=latent, timestep=time, encoder_hidden_states=text(77 + 256), pooled_projections=pooled
            )
        case "FluxTransformer2DModel":
            return dict(
                hidden_states=zeros(1, tokens, c.in_channels),
                timestep=time,
                guidance=time if c.guidance_embeds else None,
                encoder_hidden_states=text(512),
                pooled_projections=zeros(1, c.pooled_projection_dim),
                img_ids=zeros(tokens, 3),
                txt_ids=zeros(512, 3),
            )
        case "ZImageTransformer2DModel":
            return dict(x=[zeros(c.in_channels, 1, h, w)], t=time, cap_feats=[zeros(PROMPT, c.cap_feat_dim)])
        case "QwenImageTransformer2DModel":
            latent, shapes = zeros(1, tokens, c.in_channels), [[(1, h // 2, w // 2)]]
            return dict(hidden_states=latent, timestep=time, encoder_hidden_states=text(PROMPT), img_shapes=shapes)
    raise NotImplementedError(type(denoiser).__name__)


def make_dummy_latents(vae: Any, height: int, width: int) -> torch.Tensor:
    """What a VAE decodes to one image of this size in pixels."""
    frames = [1] if "z_dim" in vae.config else []  # a VAE for videos
    channels = vae.config.get("latent_channels") or vae.config["z_dim"]
    return torch.zeros(1, channels, *frames, height // 8, width // 8, dtype=vae.dtype)
