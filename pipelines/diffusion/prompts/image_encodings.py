"""Encodings of the pictures of prompts, recorded once and replayed."""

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

from raftdiff.pipelines.diffusion.patches import patch_attribute

from .arguments import PerPromptImages
from .encodings import EncodingCache, interleave, move_to_device

Embeddings = torch.Tensor | list[torch.Tensor]
"""Of one IP-Adapter, or of several."""


class DeterministicPosterior:
    """The posterior of a VAE without its variance, so that a picture always has the same latents."""

    def __init__(self, mean: torch.Tensor):
        self.mean = mean

    def mode(self) -> torch.Tensor:
        return self.mean

    def sample(self, generator: torch.Generator | None = None) -> torch.Tensor:
        """Return the mean. The generator still advances, so that a seed gives the noise of the pipeline alone."""
        if generator is not None:
            randn_tensor(self.mean.shape, generator=generator, device=self.mean.device, dtype=self.mean.dtype)
        return self.mean


@contextmanager
def cache_image_encodings(pipeline: DiffusionPipeline, encodings: EncodingCache) -> Iterator[None]:
    """While open, the VAE and the encoder of IP-Adapters encode each picture once, and answer from the record then."""
    with ExitStack() as stack:
        if hasattr(getattr(pipeline, "vae", None), "encode"):
            stack.enter_context(patch_attribute(pipeline.vae, "encode", _encode_once(pipeline.vae, encodings)))
        if hasattr(pipeline, "prepare_ip_adapter_image_embeds"):
            prepare = _prepare_once(pipeline.prepare_ip_adapter_image_embeds, encodings)
            stack.enter_context(patch_attribute(pipeline, "prepare_ip_adapter_image_embeds", prepare))
        yield


def _encode_once(vae: AutoencoderKL, encodings: EncodingCache) -> Callable[..., object]:
    """The `encode` of a VAE, whose posteriors are reduced to their means."""
    encode = vae.encode

    @functools.wraps(encode)
    @torch.no_grad()
    def recorded(pixels: torch.Tensor, return_dict: bool = True) -> object:
        means = []
        for row in pixels.split(1):  # alone, so that the latents do not depend on the batch
            key = ("vae", content_hash(row))
            known = encodings.get(key)
            if known is None:
                encoded = encode(row)
                if not hasattr(encoded, "latent_dist"):  # it has no variance
                    return encode(pixels, return_dict=return_dict)
                known = (encoded.latent_dist.mode().cpu(),)
                encodings.add(key, known)
            means.append(known[0])
        posterior = DeterministicPosterior(move_to_device(torch.cat(means), pixels.device))
        return AutoencoderKLOutput(latent_dist=posterior) if return_dict else (posterior,)

    return recorded


def _prepare_once(prepare: Callable[..., Embeddings], encodings: EncodingCache) -> Callable[..., Embeddings]:
    """The `prepare_ip_adapter_image_embeds` of a pipeline, for prompts that each have their own pictures."""
    signature = inspect.signature(prepare)

    @functools.wraps(prepare)
    @torch.no_grad()
    def recorded(*args: object, **kwargs: object) -> Embeddings:
        bound = signature.bind(*args, **kwargs)
        pictures = bound.arguments.get("ip_adapter_image")
        if not isinstance(pictures, PerPromptImages):
            return prepare(*args, **kwargs)
        guides = "do_classifier_free_guidance" in signature.parameters
        guided, device = guides and bound.arguments["do_classifier_free_guidance"], bound.arguments["device"]
        rows = []
        for row in pictures:
            key = ("ip-adapter", row.sha256)
            known = encodings.get(key)
            if known is None:  # with both sides of guidance, the one without a picture first
                changed = {"ip_adapter_image": row.open(), "num_images_per_prompt": 1}
                bound.arguments |= changed | ({"do_classifier_free_guidance": True} if guides else {})
                known = (move_to_device(prepare(*bound.args, **bound.kwargs), torch.device("cpu")),)
                encodings.add(key, known)
            sides = slice(None) if guided or not guides else slice(0, 1) if row.unconditional else slice(1, 2)
            in_list = isinstance(known[0], list)
            rows.append([embedding[sides] for embedding in (known[0] if in_list else known)])
        joined = [move_to_device(interleave(of_adapter), device) for of_adapter in zip(*rows, strict=True)]
        return joined if in_list else joined[0]

    return recorded


def content_hash(value: object) -> str:
    """A hash of an image or a tensor, alone or in a list."""
    if isinstance(value, (list, tuple)):
        return " ".join(map(content_hash, value))
    if isinstance(value, Image.Image):
        return hashlib.sha256(f"{value.mode} {value.size} ".encode() + value.tobytes()).hexdigest()
    tensor = torch.as_tensor(value).detach().cpu().contiguous()
    digest = hashlib.sha256(f"{tensor.dtype} {tuple(tensor.shape)} ".encode())
    digest.update(tensor.view(torch.uint8).numpy().data)
    return digest.hexdigest()
