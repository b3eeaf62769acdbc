"""Patches that make diffusers' calls of xformers compute what its calls of SDPA compute.

diffusers hands xformers the inputs that it prepares for SDPA, and the two differ in three ways:

- SDPA takes part in autocast. xformers does not, and rejects the fp32 queries and keys that normalization layers return
  beside 16-bit values.
- SDPA pads masks and heads. xformers rejects those whose last dimension is not aligned in memory.
- SDPA takes boolean masks. diffusers casts a 4D one to 0 and 1, which xformers adds to the scores: nothing is masked.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from diffusers.models.attention_dispatch import AttentionBackendName
from torch import Tensor

from raftdiff.runtime import _compat

ALIGNMENT = 8  # elements; the kernels read 16 bytes at a time


@functools.cache
def patch_xformers() -> None:
    """Install the patches, once per process. They stay, because gradient checkpointing repeats calls at any time."""
    import xformers.ops

    xformers.ops.memory_efficient_attention = _with_sdpa_inputs(xformers.ops.memory_efficient_attention)
    # This serves the families that use `dispatch_attention_fn`, such as FLUX and Qwen-Image.
    backends = _compat.get_attention_backends()
    backends[AttentionBackendName.XFORMERS] = _with_additive_mask(backends[AttentionBackendName.XFORMERS])


def _with_sdpa_inputs(attention: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Wrap `memory_efficient_attention` so that it follows autocast and aligns its inputs."""

    def wrapper(
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_bias: Any = None,
        p: float = 0.0,
        scale: float | None = None,
        **kwargs: Any,
    ) -> Tensor:
        if torch.is_autocast_enabled("cuda"):
            dtype = torch.get_autocast_dtype("cuda")
            query = query.to(dtype)
            key = key.to(dtype)
            value = value.to(dtype)
        if isinstance(attn_bias, Tensor):
            attn_bias = _align_mask(attn_bias, query.dtype)
        if scale is None:
            scale = query.shape[-1] ** -0.5
        output = attention(_pad(query), _pad(key), _pad(value), attn_bias, p, scale, **kwargs)
        return output[..., : value.shape[-1]]

    return wrapper


def _with_additive_mask(backend: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Wrap diffusers' xformers backend so that it gets an additive mask in place of a boolean one."""

    def wrapper(query: Tensor, key: Tensor, value: Tensor, attn_mask: Tensor | None = None, **kwargs: Any) -> Tensor:
        if attn_mask is not None and attn_mask.dtype == torch.bool:
            attn_mask = torch.zeros_like(attn_mask, dtype=query.dtype).masked_fill(~attn_mask, -math.inf)
        return backend(query, key, value, attn_mask, **kwargs)

    return wrapper


def _align_mask(mask: Tensor, dtype: torch.dtype) -> Tensor:
    """Return the mask in `dtype` with aligned rows. Broadcast dimensions stay so, and take no memory."""
    compact = mask
    for dim in range(mask.ndim - 1):
        if mask.stride(dim) == 0:
            compact = compact.narrow(dim, 0, 1)
    padded = _pad(compact.to(dtype)).contiguous()
    return padded[..., : mask.shape[-1]].expand(mask.shape)


def _pad(tensor: Tensor) -> Tensor:
    """Pad the last dimension with zeros to a multiple of `ALIGNMENT`."""
    padding = -tensor.shape[-1] % ALIGNMENT
    return F.pad(tensor, (0, padding)) if padding else tensor
