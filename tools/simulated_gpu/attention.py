"""CPU versions of torch's fused attention kernels, which both SDPA and xformers call on a GPU.

They take and return tensors as `[batch, tokens, heads, head_dim]`, and accumulate in fp32 like the CUDA kernels.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch._ops import OpOverload

from .memory import CPU

CAUSAL_FROM_TOP_LEFT = 1  # values of `custom_mask_type`
CAUSAL_FROM_BOTTOM_RIGHT = 2
LOGSUMEXP_ALIGNMENT = 32  # of the memory-efficient kernel


@dataclass(frozen=True)
class Attention:
    """One call of an attention kernel."""

    query: Tensor
    key: Tensor
    value: Tensor
    bias: Tensor | None
    mask_type: int
    scale: float | None
    dropout_p: float
    dropout_seed: Tensor

    def forward(self) -> tuple[Tensor, Tensor]:
        """Return the output, and the log-sum-exp of the scores as `[batch, heads, tokens]`."""
        scores = self._scores()
        weights = _softmax(scores)
        output = (weights * self._dropout_mask(scores)) @ self._heads_first(self.value)
        return output.transpose(1, 2).to(self.query.dtype).contiguous(), scores.logsumexp(-1)

    def backward(self, grad_output: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Return the gradients of query, key, value and scores (arXiv 2205.14135, appendix B.2)."""
        scores = self._scores()
        weights = _softmax(scores)
        dropout_mask = self._dropout_mask(scores)
        grad_output = self._heads_first(grad_output)

        grad_value = (weights * dropout_mask).mT @ grad_output
        grad_weights = dropout_mask * (grad_output @ self._heads_first(self.value).mT)
        grad_scores = weights * (grad_weights - (grad_weights * weights).sum(-1, keepdim=True))
        grad_query = self._scale * grad_scores @ self._heads_first(self.key)
        grad_key = self._scale * grad_scores.mT @ self._heads_first(self.query)
        return (
            _tokens_first(grad_query, like=self.query),
            _tokens_first(grad_key, like=self.key),
            _tokens_first(grad_value, like=self.value),
            grad_scores.to(self.query.dtype),
        )

    @property
    def _scale(self) -> float:
        return 1 / math.sqrt(self.query.shape[-1]) if self.scale is None else self.scale

    def _heads_first(self, tensor: Tensor) -> Tensor:
        """Convert to fp32 `[batch, heads, tokens, head_dim]`, repeating the heads of grouped-query attention."""
        tensor = tensor.float().transpose(1, 2)
        return tensor.repeat_interleave(self.query.shape[2] // tensor.shape[1], dim=1)

    def _scores(self) -> Tensor:
        scores = self._scale * self._heads_first(self.query) @ self._heads_first(self.key).mT
        if self.bias is not None:
            scores = scores + self.bias
        if self.mask_type:
            num_queries, num_keys = scores.shape[-2:]
            diagonal = 0 if self.mask_type == CAUSAL_FROM_TOP_LEFT else num_keys - num_queries
            visible = torch.ones(num_queries, num_keys, dtype=torch.bool, device=CPU).tril(diagonal)
            scores = scores.masked_fill(~visible, -math.inf)
        return scores

    def _dropout_mask(self, scores: Tensor) -> Tensor | float:
        if not self.dropout_p:
            return 1.0
        generator = torch.Generator().manual_seed(int(self.dropout_seed.flatten()[0]))
        is_kept = torch.rand(scores.shape, generator=generator, device=CPU) >= self.dropout_p
        return is_kept / (1 - self.dropout_p)


def _softmax(scores: Tensor) -> Tensor:
    """Softmax in which a query that sees no key gets weights of 0 instead of NaN, as in the CUDA kernels."""
    sees_nothing = scores.isneginf().all(-1, keepdim=True)
    return scores.softmax(-1).masked_fill(sees_nothing, 0.0)


def _tokens_first(grad: Tensor, like: Tensor) -> Tensor:
    """Invert `Attention._heads_first` for a gradient, which sums over repeated heads."""
    grad = grad.transpose(1, 2).unflatten(2, (like.shape[2], -1)).sum(3)
    return grad.to(like.dtype).contiguous()


def _draw_dropout_seed(dropout_p: float) -> Tensor:
    """Draw from the CUDA generator, as the real kernels do, so that gradient checkpointing can repeat the mask."""
    seed = int(torch.randint(2**31, (), device="cuda")) if dropout_p else 0
    return torch.tensor(seed, device=CPU)


def _check_supported(sequence_offsets: Tensor | None, options: dict[str, Any]) -> None:
    unsupported = [name for name, value in options.items() if isinstance(value, Tensor) or value not in (None, -1)]
    if sequence_offsets is not None or unsupported:
        raise RuntimeError(f"the simulated GPU has no attention with packed sequences or options {unsupported}")


def flash_forward(
    query, key, value, offsets_q, offsets_k, max_q, max_k, dropout_p, is_causal, debug, *, scale=None, **options
):
    """Implement `aten._flash_attention_forward`."""
    _check_supported(offsets_q, options)
    seed = _draw_dropout_seed(dropout_p)
    mask_type = CAUSAL_FROM_BOTTOM_RIGHT if is_causal else 0
    output, logsumexp = Attention(query, key, value, None, mask_type, scale, dropout_p, seed).forward()
    return output, logsumexp, seed.repeat(2), seed, query.new_empty(0)


def flash_backward(
    grad, query, key, value, output, logsumexp, offsets_q, offsets_k, max_q, max_k, dropout_p, is_causal, seed, unused,
    *, scale=None, **options,
):  # fmt: skip
    """Implement `aten._flash_attention_backward`."""
    mask_type = CAUSAL_FROM_BOTTOM_RIGHT if is_causal else 0
    return Attention(query, key, value, None, mask_type, scale, dropout_p, seed).backward(grad)[:3]


def efficient_forward(
    query, key, value, bias, offsets_q, offsets_k, max_q, max_k, dropout_p, mask_type, needs_logsumexp=False,
    *, scale=None, **options,
):  # fmt: skip
    """Implement `aten._efficient_attention_forward`."""
    _check_supported(offsets_q, options)
    seed = _draw_dropout_seed(dropout_p)
    output, logsumexp = Attention(query, key, value, bias, mask_type, scale, dropout_p, seed).forward()
    logsumexp = F.pad(logsumexp, (0, -query.shape[1] % LOGSUMEXP_ALIGNMENT), value=math.inf)
    return output, logsumexp, seed, seed, query.shape[1], key.shape[1]


def efficient_backward(
    grad, query, key, value, bias, output, offsets_q, offsets_k, max_q, max_k, logsumexp, dropout_p, seed, offset,
    mask_type, bias_requires_grad, *, scale=None, **options,
):  # fmt: skip
    """Implement `aten._efficient_attention_backward`."""
    *grads, grad_scores = Attention(query, key, value, bias, mask_type, scale, dropout_p, seed).backward(grad)
    return *grads, grad_scores if bias_requires_grad else None


ATTENTION_KERNELS: dict[OpOverload, Callable[..., Any]] = {
    torch.ops.aten._flash_attention_forward.default: flash_forward,
    torch.ops.aten._flash_attention_backward.default: flash_backward,
    torch.ops.aten._efficient_attention_forward.default: efficient_forward,
    torch.ops.aten._efficient_attention_backward.default: efficient_backward,
}
