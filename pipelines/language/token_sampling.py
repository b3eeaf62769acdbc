"""Sample the next token of each row from the row's own seed, so that a text does not depend on its batch."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from transformers import LogitsProcessor

from raftdiff.runtime.devices.memory import to_device


class TokenSampler(LogitsProcessor):
    """A logits processor that samples a token for each row, records its log-probability, and masks all others."""

    def __init__(self, seeds: Sequence[int], num_steps: int, temperature: float, top_p: float, device: torch.device):
        # With CPU generators, a seed gives the same text on every device, up to rounding.
        rows = []
        for seed in seeds:
            generator = torch.Generator().manual_seed(seed)
            rows.append(torch.rand(num_steps, generator=generator, dtype=torch.float64))
        self._uniform_BT = to_device(torch.stack(rows).to(_get_widest_dtype(device)), device)
        self._temperature = temperature
        self._top_p = top_p
        self.log_probs: list[torch.Tensor] = []

    def __call__(self, input_ids: torch.Tensor, scores: torch.Tensor) -> torch.Tensor:
        """Return scores [B, V] under which greedy decoding takes the sampled tokens."""
        step = len(self.log_probs)
        log_prob_BV = (scores.float() / self._temperature).log_softmax(-1)
        token_B1 = sample_tokens(log_prob_BV, self._uniform_BT[:, step], self._top_p)[:, None]
        self.log_probs.append(log_prob_BV.gather(1, token_B1)[:, 0])
        return torch.full_like(scores, -torch.inf).scatter(1, token_B1, 0.0)


def sample_tokens(log_prob_BV: torch.Tensor, uniform_B: torch.Tensor, top_p: float) -> torch.Tensor:
    """Sample one token for each row by inverse transform sampling.

    Args:
        log_prob_BV: the log-probabilities over the vocabulary, [B, V].
        uniform_B: uniform random numbers in [0, 1), [B].
        top_p: if below 1, sample only from the smallest set of most likely tokens that has this total probability
            (nucleus sampling, arXiv 1904.09751).

    Returns:
        The first token of each row at which the CDF exceeds `uniform_B`, int64 [B].
    """
    prob_BV = log_prob_BV.exp().to(_get_widest_dtype(log_prob_BV.device))
    order_BV = None
    if top_p < 1:
        prob_BV, order_BV = prob_BV.sort(dim=-1, descending=True)
        in_nucleus_BV = prob_BV.cumsum(-1) - prob_BV < top_p
        prob_BV = prob_BV.where(in_nucleus_BV, 0.0)
    cumulative_BV = prob_BV.cumsum_(-1)  # in place: on a CPU, allocation takes longer than the sum
    threshold_B1 = uniform_B.to(cumulative_BV)[:, None] * cumulative_BV[:, -1:]
    index_B1 = torch.searchsorted(cumulative_BV, threshold_B1, right=True).clamp(max=prob_BV.shape[-1] - 1)
    token_B1 = index_B1 if order_BV is None else order_BV.gather(1, index_B1)
    return token_B1[:, 0]


def _get_widest_dtype(device: torch.device) -> torch.dtype:
    return torch.float32 if device.type == "mps" else torch.float64
