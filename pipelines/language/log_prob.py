"""Memory-efficient token log-probabilities, computed in chunks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

CHUNK_NUMEL = 2**22  # logits converted to float32 at a time: 16 MB


def token_log_prob(logits_NV: torch.Tensor, tokens_N: torch.Tensor, temperature_N: torch.Tensor) -> torch.Tensor:
    """Compute the log-probability of each token under softmax(logits / temperature).

    The softmax is computed in float32, in chunks of tokens. Autograd would save it for all logits; here, the backward
    pass recomputes it.

    Args:
        logits_NV: the logits over the vocabulary, [N, V]. Gradients flow only to them.
        tokens_N: the token ids, int64 [N].
        temperature_N: the temperature of each token, [N].

    Returns:
        The log-probabilities, float32 [N].
    """
    log_prob_N: torch.Tensor = _TokenLogProb.apply(logits_NV, tokens_N, temperature_N)
    return log_prob_N


class _TokenLogProb(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, logits_NV: torch.Tensor, tokens_N: torch.Tensor, temperature_N: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(logits_NV, tokens_N, temperature_N)
        log_prob_N = torch.empty(tokens_N.shape, device=logits_NV.device)
        for rows, log_prob_CV in _iter_log_softmax(logits_NV, temperature_N):
            log_prob_N[rows] = log_prob_CV.gather(1, tokens_N[rows, None])[:, 0]
        return log_prob_N

    @staticmethod
    def backward(ctx: Any, grad_N: torch.Tensor) -> Any:
        logits_NV, tokens_N, temperature_N = ctx.saved_tensors
        scale_N1 = (grad_N / temperature_N)[:, None]
        grad_NV = torch.empty_like(logits_NV)
        for rows, log_prob_CV in _iter_log_softmax(logits_NV, temperature_N):
            # scale * (one_hot(token) - softmax), in place
            scale_C1 = scale_N1[rows]
            grad_CV = log_prob_CV.exp_().mul_(-scale_C1)
            grad_NV[rows] = grad_CV.scatter_add_(1, tokens_N[rows, None], scale_C1)
        return grad_NV, None, None


def _iter_log_softmax(logits_NV: torch.Tensor, temperature_N: torch.Tensor) -> Iterator[tuple[slice, torch.Tensor]]:
    """Yield the slice of N and the log-softmax, float32 [C, V], of each chunk of C tokens."""
    chunk_size = max(1, CHUNK_NUMEL // logits_NV.shape[1])
    for start in range(0, len(logits_NV), chunk_size):
        rows = slice(start, start + chunk_size)
        yield rows, (logits_NV[rows].float() / temperature_N[rows, None]).log_softmax(1)
