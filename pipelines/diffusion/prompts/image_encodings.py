"""Cache the VAE latents and IP-Adapter embeddings of input images."""

from __future__ import annotations

import functools
import hashlib
import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from diffusers import AutoencoderKL, DiffusionPipeline
from diffusers.models.modeling_outputs import AutoencoderKLOutput
from diffusers.utils.torch_utils import randn_tensor
from PIL import Image

from raftdiff.runtime.patching import patch_attribute

from .arguments import PerPromptImages
from .encodings import EncodingCache, interleave, move_to_device

Embeddings = torch.Tensor | list[torch.Tensor]
"""Image embeddings: a single tensor (SD3), or one for each IP-Adapter."""


class DeterministicPosterior:
    """A VAE posterior without variance, so that an image always has the same latents.

    Args:
        mean: the mean of the posterior, [B, C, ...].
    """

    def __init__(self, mean: torch.Tensor):
        self.mean = mean

    def mode(self) -> torch.Tensor:
        """Return the mean."""
        return self.mean

    def sample(self, generator: torch.Generator | None = None) -> torch.Tensor:
        """Return the mean instead of a random sample.

        Args:
            generator: advanced as if a sample were drawn, so that a seed gives the same noise as in the unpatched
                pipeline.
        """
        if generator is not None:
            randn_tensor(self.mean.shape, generator=generator, device=self.mean.device, dtype=self.mean.dtype)
        return self.mean


@contextmanager
def cache_image_encodings(pipeline: DiffusionPipeline, encodings: EncodingCache) -> Iterator[None]:
    """Context manager that makes the VAE and the IP-Adapter image encoder encode each image only once."""
    with ExitStack() as stack:
        if hasattr(getattr(pipeline, "vae", None), "encode"):  # pixel-space models (DDPM) have no VAE
            encode = _wrap_vae_encode(pipeline.vae, encodings)
            stack.enter_context(patch_attribute(pipeline.vae, "encode", encode))
        if hasattr(pipeline, "prepare_ip_adapter_image_embeds"):  # SD, SDXL, SD3, FLUX.1, Chroma, Kolors, LCM
            prepare = _wrap_prepare_image_embeds(pipeline.prepare_ip_adapter_image_embeds, encodings)
            stack.enter_context(patch_attribute(pipeline, "prepare_ip_adapter_image_embeds", prepare))
        yield


def _wrap_vae_encode(vae: AutoencoderKL, encodings: EncodingCache) -> Callable[..., object]:
    """Wrap `vae.encode` so that it caches the mean of each posterior and drops the variance."""
    encode = vae.encode

    @functools.wraps(encode)
    @torch.no_grad()
    def cached_encode(pixels: torch.Tensor, return_dict: bool = True) -> object:
        means = []
        for image in pixels.split(1):  # one at a time, so that the latents do not depend on the batch
            key = ("vae", content_hash(image))
            cached = encodings.get(key)
            if cached is None:
                output = encode(image)
                if not hasattr(output, "latent_dist"):  # no posterior: AutoencoderDC (Sana), VQModel (Kandinsky)
                    return encode(pixels, return_dict=return_dict)
                cached = (output.latent_dist.mode().cpu(),)
                encodings.add(key, cached)
            means.append(cached[0])
        posterior = DeterministicPosterior(move_to_device(torch.cat(means), pixels.device))
        return AutoencoderKLOutput(latent_dist=posterior) if return_dict else (posterior,)

    return cached_encode


def _wrap_prepare_image_embeds(
    prepare: Callable[..., Embeddings], encodings: EncodingCache
) -> Callable[..., Embeddings]:
    """Wrap `prepare_ip_adapter_image_embeds` so that it takes different images for each prompt, and caches them."""
    signature = inspect.signature(prepare)
    supports_cfg = "do_classifier_free_guidance" in signature.parameters  # FLUX.1 and Chroma do not

    @functools.wraps(prepare)
    @torch.no_grad()
    def cached_prepare(*args: object, **kwargs: object) -> Embeddings:
        bound = signature.bind(*args, **kwargs)
        batch = bound.arguments.get("ip_adapter_image")
        if not isinstance(batch, PerPromptImages):
            return prepare(*args, **kwargs)
        device = bound.arguments["device"]
        needs_one_branch = supports_cfg and not bound.arguments["do_classifier_free_guidance"]

        rows = []
        for images in batch:
            key = ("ip-adapter", images.sha256)
            cached = encodings.get(key)
            if cached is None:
                bound.arguments["ip_adapter_image"] = images.load()
                bound.arguments["num_images_per_prompt"] = 1
                if supports_cfg:  # cache both branches: the unconditional one, then the conditional one
                    bound.arguments["do_classifier_free_guidance"] = True
                cached = (move_to_device(prepare(*bound.args, **bound.kwargs), torch.device("cpu")),)
                encodings.add(key, cached)
            returns_list = isinstance(cached[0], list)
            per_adapter = cached[0] if returns_list else [cached[0]]
            if needs_one_branch:
                branch = 0 if images.unconditional else 1
                per_adapter = [embeds[branch : branch + 1] for embeds in per_adapter]
            rows.append(per_adapter)

        batched = [move_to_device(interleave(adapter_rows), device) for adapter_rows in zip(*rows, strict=True)]
        return batched if returns_list else batched[0]

    return cached_prepare


def content_hash(value: object) -> str:
    """Hash the content of images or tensors.

    Args:
        value: a PIL image, a tensor or an array, or a list or tuple of these.

    Returns:
        The SHA-256 of each in hexadecimal, separated by spaces.
    """
    if isinstance(value, (list, tuple)):
        return " ".join(content_hash(item) for item in value)
    if isinstance(value, Image.Image):
        return hashlib.sha256(f"{value.mode} {value.size} ".encode() + value.tobytes()).hexdigest()
    tensor = torch.as_tensor(value).detach().cpu().contiguous()
    digest = hashlib.sha256(f"{tensor.dtype} {tuple(tensor.shape)} ".encode())
    digest.update(tensor.view(torch.uint8).numpy().data)
    return digest.hexdigest()
