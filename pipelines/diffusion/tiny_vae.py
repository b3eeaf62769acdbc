"""Decoding drafts and previews with a tiny autoencoder (TAESD, github.com/madebyollin/taesd) instead of the VAE."""

from __future__ import annotations

from contextlib import AbstractContextManager
from os.path import expanduser

import torch
from diffusers import AutoencoderKL, AutoencoderTiny, DiffusionPipeline
from diffusers.models.autoencoders.vae import DecoderOutput

from raftdiff.core.errors import WeightsError
from raftdiff.pipelines.pipeline_utils import get_device
from raftdiff.runtime.downloads import check_download
from raftdiff.runtime.patching import patch_attribute


def load_tiny_vae(path: str, pipeline: DiffusionPipeline) -> AutoencoderTiny:
    """Load a tiny autoencoder for the latents of a pipeline.

    Args:
        path: its Hub id or folder.
        pipeline: the pipeline, whose device and whose VAE's dtype it gets.

    Returns:
        The autoencoder. It decodes one image at a time.

    Raises:
        WeightsError: it cannot be loaded, or does not fit the pipeline's latents.
    """
    vae = getattr(pipeline, "vae", None)  # pixel-space models (DDPM) have none
    if not isinstance(vae, AutoencoderKL) or vae.config.latents_mean is not None:
        raise WeightsError(f"a tiny autoencoder cannot decode for this {type(pipeline).__name__}; remove the setting")
    try:
        tiny_vae = AutoencoderTiny.from_pretrained(expanduser(path), use_safetensors=True)
        torch.nn.Module.to(tiny_vae, get_device(pipeline), vae.dtype)
    except Exception as error:  # the Hub, safetensors and torch raise different types
        check_download(error, path)
        reason = " ".join(str(error).split())[:200]
        raise WeightsError(f"{path!r} cannot be loaded ({reason}); check its name and the network") from error
    same_channels = tiny_vae.config.latent_channels == vae.config.latent_channels
    same_scale = len(tiny_vae.config.decoder_block_out_channels) == len(vae.config.block_out_channels)
    if not same_channels or not same_scale:
        raise WeightsError(f"{path!r} takes latents of another shape; choose the tiny autoencoder of this model")
    tiny_vae.enable_slicing()
    return tiny_vae


def decode_with(tiny_vae: AutoencoderTiny, vae: AutoencoderKL) -> AbstractContextManager[None]:
    """Return a context manager in which `vae.decode` runs the tiny autoencoder.

    The VAE stays in its pipeline, so it still encodes input images, and offloading is not disturbed.

    Args:
        tiny_vae: the result of `load_tiny_vae`.
        vae: the pipeline's VAE.
    """

    def decode(latents: torch.Tensor, return_dict: bool = True, generator: object = None) -> DecoderOutput:
        # The pipeline has unscaled the latents for its VAE, but a tiny autoencoder takes those of the denoiser.
        latents = (latents.float() - (vae.config.shift_factor or 0.0)) * vae.config.scaling_factor
        return tiny_vae.decode(latents.to(tiny_vae.device, tiny_vae.dtype), return_dict=return_dict)

    return patch_attribute(vae, "decode", decode)
