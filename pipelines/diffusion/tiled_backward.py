"""Backpropagate through a VAE in tiles, so that the memory of a reward's gradient does not grow with the image.

This is part of `model.vae_tiling`. The forward pass is unchanged, so a reward scores what the pipeline generates. The
gradient is approximate: normalization and attention see one tile at a time.
`python -m benchmarks.tiled_gradients` measures its error.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import product
from typing import Any, NamedTuple

import torch
from diffusers import ModelMixin
from diffusers.models.autoencoders.vae import DecoderOutput

from raftdiff.runtime.patching import patch_attribute

MAX_TILE_SIZE = 64  # in latents, with the margins; usually 512 pixels
MARGIN = 8  # latents of context on each side of a tile

DecodeFn = Callable[[torch.Tensor], torch.Tensor]
"""Maps latents [B, C, h, w] to images [B, 3, s * h, s * w]."""


class Span(NamedTuple):
    """The extent of a tile along one axis, in latents."""

    core: range
    padded: range
    """The core with its margins."""


def list_tiles(
    height: int, width: int, max_tile_size: int = MAX_TILE_SIZE, margin: int = MARGIN
) -> list[tuple[Span, Span]]:
    """Return the rows and the columns of each tile. Their cores are of equal size, and cover the latents once."""

    def split(length: int) -> list[Span]:
        num_tiles = 1 if length <= max_tile_size else math.ceil(length / (max_tile_size - 2 * margin))
        spans = []
        for index in range(num_tiles):
            start = index * length // num_tiles
            stop = (index + 1) * length // num_tiles
            spans.append(Span(range(start, stop), range(max(0, start - margin), min(length, stop + margin))))
        return spans

    return list(product(split(height), split(width)))


def decode_with_tiled_backward(
    decode: DecodeFn, latents: torch.Tensor, *, max_tile_size: int = MAX_TILE_SIZE, margin: int = MARGIN
) -> torch.Tensor:
    """Decode latents, and keep only them for the backward pass, which decodes them again in tiles.

    Args:
        decode: a convolutional decoder without trainable parameters.
        latents: [B, C, ..., h, w].
        max_tile_size: the longest side of a tile, in latents. Latents that fit into one are decoded as usual.
        margin: the context on each side of a tile, in latents.

    Returns:
        `decode(latents)`.
    """
    tiles = list_tiles(latents.shape[-2], latents.shape[-1], max_tile_size, margin)
    if len(tiles) == 1:
        return decode(latents)
    images: torch.Tensor = _TiledBackward.apply(latents, decode, tiles)
    return images


def tile_backward_passes(vae: ModelMixin) -> AbstractContextManager[None]:
    """Return a context manager in which `vae.decode` is `decode_with_tiled_backward`."""
    original = vae.decode

    @functools.wraps(original)
    def decode(latents: torch.Tensor, *args: Any, return_dict: bool = True, **kwargs: Any) -> Any:
        # A mask or an image, which some decoders are conditioned on, would not fit the tiles.
        is_conditioned = any(isinstance(value, torch.Tensor) for value in (*args, *kwargs.values()))
        if is_conditioned or not latents.requires_grad:
            return original(latents, *args, return_dict=return_dict, **kwargs)
        images = decode_with_tiled_backward(lambda tile: original(tile, *args, return_dict=False, **kwargs)[0], latents)
        return DecoderOutput(sample=images) if return_dict else (images,)

    return patch_attribute(vae, "decode", decode)


def _crop(tensor: torch.Tensor, rows: range, columns: range, scale: int = 1) -> torch.Tensor:
    return tensor[..., scale * rows.start : scale * rows.stop, scale * columns.start : scale * columns.stop]


class _TiledBackward(torch.autograd.Function):
    """Each tile backpropagates the gradient of the pixels in its core to all of its latents."""

    @staticmethod
    def forward(ctx: Any, latents: torch.Tensor, decode: DecodeFn, tiles: list[tuple[Span, Span]]) -> torch.Tensor:
        ctx.save_for_backward(latents)
        ctx.decode = decode
        ctx.tiles = tiles
        return decode(latents)

    @staticmethod
    def backward(ctx: Any, image_gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        [latents] = ctx.saved_tensors
        scale = image_gradient.shape[-1] // latents.shape[-1]
        latent_gradient = torch.zeros_like(latents)
        for rows, columns in ctx.tiles:
            core_gradient = torch.zeros_like(image_gradient)
            core = _crop(core_gradient, rows.core, columns.core, scale)
            core.copy_(_crop(image_gradient, rows.core, columns.core, scale))
            tile = _crop(latents, rows.padded, columns.padded).detach().requires_grad_()
            with torch.enable_grad():
                pixels = ctx.decode(tile)
            [gradient] = torch.autograd.grad(pixels, tile, _crop(core_gradient, rows.padded, columns.padded, scale))
            _crop(latent_gradient, rows.padded, columns.padded).add_(gradient)
        return latent_gradient, None, None
