"""The base class of DiffusionNFT and RAM, which train on the forward (noising) process.

They replay no sampling step. Noise is added to finished samples, as in RAFT, so any sampler works. The samples come
from the EMA of the weights, which is also the old policy in each loss.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config import recipes
from raftdiff.config.schema import NonNegativeFloat, PositiveFloat, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import DenoiserOutput, ImagePolicy
from raftdiff.core.types import Batch, Example, Group, Phase
from raftdiff.functional.losses import Metrics
from raftdiff.functional.selection import StdScope, group_relative_advantages


@dataclass(frozen=True, kw_only=True)
class ForwardProcessAlgorithm(Algorithm):
    """Base class of algorithms that add noise to finished samples and train on their advantages."""

    max_advantage: PositiveFloat = 5.0
    """Advantages are clipped to plus and minus this value."""
    std: StdScope = "group"
    """Normalize advantages by the std of the prompt's rewards (`group`) or of all rewards of the round (`batch`)."""
    std_floor: NonNegativeFloat = 1e-4
    """Added to the std, so that a prompt with almost equal rewards does not get huge advantages."""

    supported_policies = (ImagePolicy,)
    trains_on = "own samples"
    imitates_samples = False  # the advantages of a prompt sum to zero
    min_samples_per_prompt = 2

    @classmethod
    def takes_small_rounds(cls, config: RunConfig) -> bool:
        """Return True for an image model. See `Algorithm.takes_small_rounds`."""
        return config.model.modality == "image"

    @classmethod
    def recipe(cls, config: RunConfig) -> recipes.Recipe:
        """Keep an EMA of the weights to sample from. See `Algorithm.recipe`."""
        return recipes.FORWARD_PROCESS

    def validate(self, config: RunConfig) -> None:
        """Require an EMA of the weights to sample from. See `Algorithm.validate`."""
        if not config.training.ema_decay:
            raise ConfigError(
                f"{config.algorithm.name}: training.ema_decay must be above 0, because samples come from the EMA"
            )

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Select every sample that has an advantage, with the clipped advantage as weight. See `Algorithm.select`."""
        advantages = group_relative_advantages(groups, std_scope=self.std, eps=self.std_floor)
        examples = []
        for group in groups:
            for scored in group.samples:
                if scored.sample.id in advantages:
                    weight = min(max(advantages[scored.sample.id], -self.max_advantage), self.max_advantage)
                    examples.append(Example(sample=scored.sample, weight=weight))
        return examples

    @property
    def old_passes(self) -> float:
        """One of the EMA. See `Algorithm.old_passes`."""
        return 1

    def loss(self, policy: ImagePolicy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Compute `compute_objective`. See `Algorithm.loss`."""

        # The policy, its EMA and the base model all get the same noise, timesteps and caption dropout.
        def predict_base() -> torch.Tensor:
            with torch.no_grad(), policy.reference():
                return policy.denoise(batch.samples, batch.noise).prediction

        with torch.no_grad(), batch.use_ema():
            old_output = policy.denoise(batch.samples, batch.noise)
        output = policy.denoise(batch.samples, batch.noise)
        return self.compute_objective(output, old_output, predict_base, batch.weight_B)

    @abstractmethod
    def compute_objective(
        self,
        output: DenoiserOutput,
        old_output: DenoiserOutput,
        predict_base: Callable[[], torch.Tensor],
        advantage_B: torch.Tensor,
    ) -> tuple[torch.Tensor, Metrics]:
        """Compute the loss of each example.

        Args:
            output: the output of the policy, with gradients.
            old_output: the output of the old policy, which is the EMA.
            predict_base: returns the base model's prediction, [B, ...]. A call costs a forward pass.
            advantage_B: the clipped advantages, [B].

        Returns:
            The losses [B] with gradients, and metrics [B] to log.
        """
