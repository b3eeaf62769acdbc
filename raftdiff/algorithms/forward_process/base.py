"""What the methods on the forward process share: DiffusionNFT and RAM.

They replay no sampling step. Finished samples are noised again, as in RAFT, so any sampler works. The samples come from
the moving average of the weights, which is also the old policy in each loss.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from functools import cache

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import NonNegativeFloat, PositiveFloat
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import DenoiserOutput, ImagePolicy
from raftdiff.core.types import Batch, Example, Group, Phase
from raftdiff.functional.losses import Metrics, norm_guard_penalty
from raftdiff.functional.selection import StdScope, group_relative_advantages


@dataclass(frozen=True, kw_only=True)
class ForwardProcessAlgorithm(Algorithm):
    """Learn from the advantages of finished samples that are noised again."""

    max_advantage: PositiveFloat = 5.0
    """Advantages are clipped to plus and minus this value."""
    std: StdScope = "group"
    """Std to divide advantages by: of the prompt's rewards (`group`) or of all rewards of the round (`batch`)."""
    std_floor: NonNegativeFloat = 1e-4
    """Added to the std, so that a prompt with almost equal rewards does not get huge advantages."""
    norm_weight: NonNegativeFloat = 0.0
    """Weight of NormGuard's penalty on predictions that are larger than the base model's, against oversharpened images
    (arXiv 2606.27771)."""

    supported_policies = (ImagePolicy,)
    trains_on = "own samples"
    min_samples_per_prompt = 2

    def validate(self, config: RunConfig) -> None:
        """Raise ConfigError if there is no moving average to sample."""
        if not config.training.ema_decay:
            raise ConfigError(
                f"{config.algorithm.name}: training.ema_decay must be above 0: the moving average is sampled"
            )

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Every sample that has an advantage within its prompt, which is clipped and becomes its weight."""
        advantage, limit = self.advantages(groups), self.max_advantage
        return [
            Example(sample=scored.sample, weight=min(max(advantage[scored.sample.id], -limit), limit))
            for group in groups
            for scored in group.samples
            if scored.sample.id in advantage
        ]

    def advantages(self, groups: Sequence[Group]) -> dict[str, float]:
        """Map the id of each sample that has a finite reward to its advantage."""
        return group_relative_advantages(groups, deviation=self.std, floor=self.std_floor)

    def loss(self, policy: ImagePolicy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """The loss of each example. Policy, average and base model share noise, timesteps and dropped prompts."""

        @cache
        def base() -> torch.Tensor:
            with torch.no_grad(), policy.reference():
                return policy.denoised(batch.samples, batch.noise).prediction

        with torch.no_grad(), batch.use_ema():
            old = policy.denoised(batch.samples, batch.noise)
        new = policy.denoised(batch.samples, batch.noise)
        loss_B, metrics = self.objective(new, old, base, batch.weight_B)
        if not self.norm_weight:
            return loss_B, metrics
        excess_B, norms = norm_guard_penalty(new.prediction, base())
        return loss_B + self.norm_weight * excess_B, metrics | norms

    @abstractmethod
    def objective(
        self, new: DenoiserOutput, old: DenoiserOutput, base: Callable[[], torch.Tensor], advantage_B: torch.Tensor
    ) -> tuple[torch.Tensor, Metrics]:
        """The loss of each example without the penalty on the norm, and metrics, both [B].

        Args:
            new, old: predictions of the policy, with gradients, and of the one that sampled.
            base: returns the base model's prediction, [B, ...], for one more pass.
        """
