"""Build the models of a pipeline from their config.json files, without weights, and dummy inputs for them."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import diffusers
import torch
import transformers
import yaml

from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import RaftdiffError
from raftdiff.pipelines.diffusion.loading import build_empty_components, resolve_config_path
from raftdiff.pipelines.pipeline_utils import get_model_index_entries, read_model_index
from raftdiff.runtime.network.downloads import find_cached_model_index

KNOWN_ARCHITECTURES = yaml.safe_load(Path(__file__).with_name("architectures.yaml").read_text(encoding="utf-8"))
# Pipelines share this one. Its own configuration may not be on the machine, as for a single file.
SAFETY_CHECKER = KNOWN_ARCHITECTURES["stable-diffusion-v1-5/stable-diffusion-v1-5"]["safety_checker"]
DEFAULT_RESOLUTION = 1024  # pixels, for models whose configuration has no size
VAE_SCALE_FACTOR = 8
PATCH_SIZE = 2
NUM_TIME_IDS = 6  # SDXL's original size, crop and target size

# Prompt lengths in tokens.
CLIP_LENGTH = 77
SD3_T5_LENGTH = 256
PADDED_LENGTH = 512  # FLUX, Krea 2 and Anima
UNPADDED_LENGTH = 128  # assumed for models that do not pad prompts


class UnknownArchitectureError(NotImplementedError):
    """The inputs of a denoiser are unknown."""


def get_known_architecture(repo_id: str) -> dict[str, dict[str, Any]] | None:
    """Return the arguments of `build_component` by component name, or None if architectures.yaml lacks the model."""
    canonical_id = KNOWN_ARCHITECTURES["aliases"].get(repo_id, repo_id)
    return KNOWN_ARCHITECTURES.get(canonical_id)


def build_meta_components(model: ModelConfig) -> dict[str, torch.nn.Module] | None:
    """Build the models of a pipeline on the `meta` device.

    Args:
        model: the model settings. A model of architectures.yaml is built from that file, unless it is downloaded.

    Returns:
        The models by component name. None if there is no denoiser or VAE, or if the files cannot be read.
    """
    try:
        source = resolve_config_path(model)
        architecture = get_known_architecture(source)
        if architecture and not find_cached_model_index(source, model.revision):
            with torch.device("meta"):
                return {name: build_component(**values) for name, values in architecture.items()}
        components = build_empty_components(model)
        if "safety_checker" in get_model_index_entries(read_model_index(source, model.revision)):
            with torch.device("meta"):
                components["safety_checker"] = build_component(**SAFETY_CHECKER)
    except (RaftdiffError, OSError, ValueError):  # the libraries raise the last two for missing files
        return None
    has_denoiser = "unet" in components or "transformer" in components
    return components if has_denoiser and "vae" in components else None


def build_component(*, class_name: str, **values: Any) -> torch.nn.Module:
    """Build a model of diffusers or transformers with random weights from the values of its config.json."""
    if hasattr(diffusers, class_name):
        return getattr(diffusers, class_name)(**values)
    model_class = getattr(transformers, class_name)
    return model_class(model_class.config_class(**values))


def get_default_resolution(denoiser: Any) -> int:
    """Return the default height and width of a denoiser's images, in pixels."""
    sample_size = denoiser.config.get("sample_size")
    return VAE_SCALE_FACTOR * sample_size if isinstance(sample_size, int) else DEFAULT_RESOLUTION


def make_denoiser_inputs(denoiser: Any, height: int, width: int) -> dict[str, Any]:
    """Build the inputs that a pipeline passes to its UNet or transformer for one image, whose size is in pixels.

    Returns:
        Keyword arguments of `denoiser.forward`, with tensors of zeros on the default device.

    Raises:
        UnknownArchitectureError: the inputs of this architecture are unknown.
    """
    config = denoiser.config
    latent_height = height // VAE_SCALE_FACTOR
    latent_width = width // VAE_SCALE_FACTOR
    num_patches = latent_height * latent_width // PATCH_SIZE**2
    timestep = torch.zeros(1)
    zeros = partial(torch.zeros, dtype=denoiser.dtype)

    match type(denoiser).__name__:
        case "UNet2DConditionModel" if config.addition_embed_type in (None, "text_time"):
            added_cond_kwargs = {}
            if config.addition_embed_type:
                time_ids_dim = NUM_TIME_IDS * config.addition_time_embed_dim
                pooled_dim = config.projection_class_embeddings_input_dim - time_ids_dim
                added_cond_kwargs = {"text_embeds": zeros(1, pooled_dim), "time_ids": zeros(1, NUM_TIME_IDS)}
            return dict(
                sample=zeros(1, config.in_channels, latent_height, latent_width),
                timestep=timestep,
                encoder_hidden_states=zeros(1, CLIP_LENGTH, config.cross_attention_dim),
                added_cond_kwargs=added_cond_kwargs,
            )
        case "SD3Transformer2DModel":
            return dict(
                hidden_states=zeros(1, config.in_channels, latent_height, latent_width),
                timestep=timestep,
                encoder_hidden_states=zeros(1, CLIP_LENGTH + SD3_T5_LENGTH, config.joint_attention_dim),
                pooled_projections=zeros(1, config.pooled_projection_dim),
            )
        case "FluxTransformer2DModel":
            return dict(
                hidden_states=zeros(1, num_patches, config.in_channels),
                timestep=timestep,
                guidance=torch.zeros(1) if config.guidance_embeds else None,
                encoder_hidden_states=zeros(1, PADDED_LENGTH, config.joint_attention_dim),
                pooled_projections=zeros(1, config.pooled_projection_dim),
                img_ids=zeros(num_patches, 3),
                txt_ids=zeros(PADDED_LENGTH, 3),
            )
        case "Flux2Transformer2DModel":
            return dict(
                hidden_states=zeros(1, num_patches, config.in_channels),
                timestep=timestep,
                guidance=torch.zeros(1) if config.guidance_embeds else None,
                encoder_hidden_states=zeros(1, PADDED_LENGTH, config.joint_attention_dim),
                img_ids=zeros(num_patches, 4),
                txt_ids=zeros(PADDED_LENGTH, 4),
            )
        case "Krea2Transformer2DModel":
            return dict(
                hidden_states=zeros(1, num_patches, config.in_channels),
                timestep=timestep,
                encoder_hidden_states=zeros(1, PADDED_LENGTH, config.num_text_layers, config.text_hidden_dim),
                position_ids=zeros(PADDED_LENGTH + num_patches, 3),
            )
        # Anima and Cosmos 2 for images. The video models have a condition mask or learned positions.
        case "CosmosTransformer3DModel" if (
            config.in_channels == config.out_channels and not config.extra_pos_embed_type
        ):
            return dict(
                hidden_states=zeros(1, config.in_channels, 1, latent_height, latent_width),
                timestep=zeros(1),
                encoder_hidden_states=zeros(1, PADDED_LENGTH, config.text_embed_dim),
                padding_mask=zeros(1, 1, height, width),
            )
        case "ZImageTransformer2DModel":
            return dict(
                x=[zeros(config.in_channels, 1, latent_height, latent_width)],
                t=timestep,
                cap_feats=[zeros(UNPADDED_LENGTH, config.cap_feat_dim)],
            )
        case "Flux3Transformer2DModel":
            return dict(
                hidden_states=zeros(1, num_patches, config.in_channels),
                timestep=timestep,
                target_timestep=timestep if config.flow_map else None,
                encoder_hidden_states=zeros(1, UNPADDED_LENGTH, config.joint_attention_dim),
                img_ids=zeros(num_patches, 4),
                txt_ids=zeros(UNPADDED_LENGTH, 4),
            )
        case "QwenImageTransformer2DModel":
            return dict(
                hidden_states=zeros(1, num_patches, config.in_channels),
                timestep=timestep,
                encoder_hidden_states=zeros(1, UNPADDED_LENGTH, config.joint_attention_dim),
                img_shapes=[[(1, latent_height // PATCH_SIZE, latent_width // PATCH_SIZE)]],
            )
    raise UnknownArchitectureError(type(denoiser).__name__)


def make_dummy_latents(vae: Any, height: int, width: int) -> torch.Tensor:
    """Build the latents that a VAE decodes to one image, whose size is in pixels.

    Returns:
        Zeros `[1, channels, height / 8, width / 8]`. For a video VAE, an axis with one frame follows the channels.
    """
    channels = vae.config.get("latent_channels") or vae.config["z_dim"]
    latents = torch.zeros(1, channels, height // VAE_SCALE_FACTOR, width // VAE_SCALE_FACTOR, dtype=vae.dtype)
    is_video_vae = "z_dim" in vae.config
    return latents.unsqueeze(2) if is_video_vae else latents
