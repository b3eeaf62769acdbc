"""Learn a new subject in two stages: supervised training on its images, then a short stage of reward gradients.

A reward can only strengthen what the model already draws, so round 1 trains on the examples with the denoising loss, as
DreamBooth does (Ruiz et al., arXiv 2208.12242), without its prior preservation. The other rounds are those of
`reward-gradient`, usually on the similarity to the same examples. docs/example-images.md has results.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.schema import PositiveFloat, RunConfig
from raftdiff.core.policy import ImagePolicy
from raftdiff.core.types import Batch, Phase, RoundReport

from .reward_gradient import RewardGradient
from .sft import NUM_SUBJECT_STEPS, Sft, get_subject_recipe


@dataclass(frozen=True, kw_only=True)
class Subject(RewardGradient):
    """A round of `sft` on your example images, then rounds of `reward-gradient`.

    The settings `steps`, `epochs`, `batch_size` and `learning_rate` of `training` apply to the first round alone.
    """

    reward_cap: PositiveFloat | None = None
    """As in `reward-gradient`. It is off, because the first round already exceeds the base model by far."""

    trains_on = "data, then prompts"  # type: ignore[assignment]

    def recipe(self, config: RunConfig) -> dict[str, object]:
        """Add the length of the supervised round to the recipe of reward gradients. See `Algorithm.recipe`."""
        recipe = super().recipe(config) | get_subject_recipe(config, NUM_SUBJECT_STEPS)
        del recipe["training.timesteps"]  # the details of a subject are learned at low noise levels
        return recipe

    def phase(self, round: int, reports: Sequence[RoundReport]) -> Phase:
        """Train on the examples in round 1. See `Algorithm.phase`."""
        return Phase(sampled_round=round, on_data=round == 1)

    def loss(self, policy: ImagePolicy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Compute the denoising loss of examples, or the negative reward of new images. See `Algorithm.loss`."""
        if batch.reward is None:
            return Sft().loss(policy, batch)
        return super().loss(policy, batch)
