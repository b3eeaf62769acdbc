"""Reward-weighted regression (RWR; Peters and Schaal, 2007).

For text-to-image models, see Lee et al. (arXiv 2302.12192) and the RWR baseline of DDPO (arXiv 2305.13301). It trains
on every sample, with higher weights for better ones:

    minimize E_x sum_k w_k * -log pi(y_k|x),   w_k = K * softmax_k(r(x, y_k) / beta)

Departures from the papers:
- weights are normalized within each prompt, not over the batch, so that all prompts count equally. K is the number
  of the prompt's scored samples, so the mean weight is 1, as in unweighted training;
- for images, the denoising loss (`Policy.per_sample_loss`) is a surrogate for -log pi.

A low beta approaches RAFT's `local` selection. A high beta approaches equal training on all samples.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.schema import PositiveFloat, UnitInterval
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.policy import Policy
from raftdiff.core.types import Batch, Example, Group, Phase
from raftdiff.functional.losses import weighted_loss
from raftdiff.functional.selection import rank_group, reward_key, softmax_weights


@dataclass(frozen=True, kw_only=True)
class Rwr(Algorithm):
    """Fine-tune on all of the model's own samples, weighted by exp(reward / beta) within each prompt."""

    beta: PositiveFloat = 1.0
    """Softmax temperature, on the scale of the combined reward, which by default is standardized over the round."""
    min_weight: UnitInterval = 0.0
    """Discard samples with a smaller weight, to save compute. The mean weight is 1."""

    min_samples_per_prompt = 2
    imitates_samples = True

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Select the samples with a weight of at least `min_weight`, best first. See `Algorithm.select`."""
        examples = []
        for group in groups:
            ranked = rank_group(group)
            if not ranked:
                continue
            weights = softmax_weights([reward_key(scored) for scored in ranked], self.beta)
            for scored, weight in zip(ranked, weights, strict=True):
                if weight >= self.min_weight:
                    examples.append(Example(sample=scored.sample, weight=weight))
        return examples

    def loss(self, policy: Policy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Compute the weighted negative log-likelihood or denoising loss of each sample. See `Algorithm.loss`."""
        return weighted_loss(policy.per_sample_loss(batch.samples, batch.noise), batch.weight_B)
