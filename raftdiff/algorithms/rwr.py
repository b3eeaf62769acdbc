"""Reward-weighted regression (RWR; Peters and Schaal, 2007).

For text-to-image models, see Lee et al. (arXiv 2302.12192) and the RWR baseline of DDPO (arXiv 2305.13301). It trains
on every sample, with higher weights for better ones:

    minimize E_x sum_k w_k * -log pi(y_k|x),   w_k = K * softmax_k(r(x, y_k) / beta)

Departures from the papers:
- weights are normalized within each prompt, not over the batch, so that all prompts count equally. K is the number
  of the prompt's scored samples, so the mean weight is 1, as in unweighted training;
- for images, the denoising loss (`Policy.per_sample_loss`) is a surrogate for -log pi;
- for images, the mean weight is subtracted as a baseline (see `imitation`). The weights w_k - 1 are trained on as pairs
  of a sample above the mean and one below it;
- a prompt whose samples all score the same is not trained on.

A low beta approaches RAFT's `local` selection. A high beta approaches equal training on all samples.
"""

from __future__ import annotations

from collections.abc import Sequence

from pydantic.dataclasses import dataclass

from raftdiff.config import recipes
from raftdiff.config.schema import PositiveFloat, RunConfig, UnitInterval
from raftdiff.core.types import Example, Group, Phase
from raftdiff.functional.selection import drop_tied_groups, rank_group, reward_key, softmax_weights, split_into_pairs

from .imitation import Imitation


@dataclass(frozen=True, kw_only=True)
class Rwr(Imitation):
    """Fine-tune on all of the model's own samples, weighted by exp(reward / beta) within each prompt."""

    beta: PositiveFloat = 1.0
    """Softmax temperature, on the scale of the combined reward, which by default is standardized over the round."""
    min_weight: UnitInterval = 0.0
    """Discard samples or pairs with a smaller weight, to save compute. The mean weight of the samples is 1."""

    min_samples_per_prompt = 2

    @classmethod
    def recipe(cls, config: RunConfig) -> recipes.Recipe:
        """Train an image model with a baseline. See `Algorithm.recipe`."""
        return recipes.RWR_WITH_BASELINE if cls._uses_baseline(config) else recipes.RWR_WITHOUT_BASELINE

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Select the samples or pairs with a weight of at least `min_weight`, best first. See `Algorithm.select`."""
        examples = []
        for group in groups if self.keep_ties else drop_tied_groups(groups, round):
            ranked = rank_group(group)
            if not ranked:
                continue
            weights = softmax_weights([reward_key(scored) for scored in ranked], self.beta)
            if self.baseline:
                for winner, loser, weight in split_into_pairs(weights):
                    others = (Example(sample=ranked[loser].sample),)
                    examples.append(Example(sample=ranked[winner].sample, weight=weight, others=others))
            else:
                for scored, weight in zip(ranked, weights, strict=True):
                    examples.append(Example(sample=scored.sample, weight=weight))
        return [example for example in examples if example.weight >= self.min_weight]
