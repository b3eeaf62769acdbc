"""The log-probabilities of tokens, without the memory for a softmax of all logits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

PART = 1 << 22  # logits that are in float32 at a time: 16 MB


def token_log_prob(logits_NV: torch.Tensor, tokens_N: torch.Tensor, temperature_N: torch.Tensor) -> torch.Tensor:
    """Log-probability of each token under softmax(logits / temperature), float32 [N].

    It is computed in float32, for some tokens at a time. Autograd would keep the softmax of all logits; here, the
    backward pass computes it again.
    """
    log_prob_N: torch.Tensor = _TokenLogProb.apply(logits_NV, tokens_N, temperature_N)
    return log_prob_N


class _TokenLogProb(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, logits_NV: torch.Tensor, tokens_N: torch.Tensor, temperature_N: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(logits_NV, tokens_N, temperature_N)
        log_prob_N = torch.empty(tokens_N.shape, device=logits_NV.device)
        for rows, part in _log_probs(logits_NV, temperature_N):
            log_prob_N[rows] = part.gather(1, tokens_N[rows, None])[:, 0]
        return log_prob_N

    @staticmethod
    def backward(ctx: Any, grad_N: torch.Tensor) -> Any:
        logits_NV, tokens_N, temperature_N = ctx.saved_tensors
        scaled_N1 = (grad_N / temperature_N)[:, None]
        grad_NV = torch.empty_like(logits_NV)
        for rows, part in _log_probs(logits_NV, temperature_N):
            scaled = scaled_N1[rows]
            grad_NV[rows] = part.exp_().mul_(-scaled).scatter_add_(1, tokens_N[rows, None], scaled)
        return grad_NV, None, None


def _log_probs(logits_NV: torch.Tensor, temperature_N: torch.Tensor) -> Iterator[tuple[slice, torch.Tensor]]:
    """Yield the log-softmax for some tokens at a time, float32 [n, V], with their slice of N."""
    step = max(1, PART // logits_NV.shape[1])
    for start in range(0, len(logits_NV), step):
        rows = slice(start, start + step)
        yield rows, (logits_NV[rows].float() / temperature_N[rows, None]).log_softmax(1)
