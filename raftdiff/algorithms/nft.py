"""DiffusionNFT (Zheng et al., arXiv 2509.16117): reinforcement learning on the forward process.

No sampling step is replayed. Noise is added to clean samples, as in RAFT, so any sampler works. x_hat is the policy's
prediction of the clean latents, and x_old that of the old policy, the EMA that generated the samples. The loss is

    L = A / beta (rho |x_plus - x_0|^2 / w_plus + (1 - rho) |x_minus - x_0|^2 / w_minus)
    x_plus = x_old + beta (x_hat - x_old),   x_minus = x_old - beta (x_hat - x_old)
    rho = clamp(advantage / (2 A) + 1/2, 0, 1)

where A is `max_advantage`, and w_plus and w_minus are the mean absolute errors of x_plus and x_minus.

So bad samples train the implicit negative policy x_minus, the reflection of x_plus about x_old. A sample with zero
advantage (rho = 1/2) neither attracts nor repels the policy, and only holds it at x_old.

The paper mixes flow velocities. At a given x_t, x_0 is linear in the prediction, for velocities as for eps and v, so
mixing clean latents gives the same result. `ImagePolicy.denoise` converts predictions to clean latents.

Departures from the paper:
- the EMA is updated after every optimizer step (`training.ema_decay`), not once a round;
- samples may use guidance. They are then better than samples of either model in the loss, and only the differences
  between samples give a learning signal;
- rows with a dropped prompt (`training.caption_dropout`) are trained like all others.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config import recipes
from raftdiff.config.schema import NonNegativeFloat, PositiveFloat, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import ImagePolicy
from raftdiff.core.types import Batch, Example, Group, Phase
from raftdiff.functional.losses import diffusion_nft_loss, mean_square
from raftdiff.functional.selection import StdScope, group_relative_advantages


@dataclass(frozen=True, kw_only=True)
class Nft(Algorithm):
    """DiffusionNFT: denoise towards good samples and away from bad ones, without replaying the sampler."""

    beta: PositiveFloat = 1.0
    """How far the implicit positive and negative policies extrapolate from the old policy. Smaller values learn
    faster, but are less stable."""
    kl_weight: NonNegativeFloat = 1e-4
    """Weight of the squared difference from the base model's prediction. 0 turns it off and saves a forward pass."""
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
        return recipes.NFT

    def validate(self, config: RunConfig) -> None:
        """Require an EMA of the weights to sample from. See `Algorithm.validate`."""
        if not config.training.ema_decay:
            raise ConfigError("nft: training.ema_decay must be above 0, because samples come from the EMA")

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

    @property
    def reference_passes(self) -> float:
        """One for the KL penalty. See `Algorithm.reference_passes`."""
        return int(self.kl_weight > 0)

    def loss(self, policy: ImagePolicy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Compute the DiffusionNFT loss plus the KL penalty. See `Algorithm.loss`."""
        # The policy, its EMA and the base model all get the same noise, timesteps and caption dropout.
        with torch.no_grad(), batch.use_ema():
            old_output = policy.denoise(batch.samples, batch.noise)
        output = policy.denoise(batch.samples, batch.noise)
        loss_B, metrics = diffusion_nft_loss(
            output.x0,
            output.predicted_x0,
            old_output.predicted_x0,
            batch.weight_B,
            beta=self.beta,
            max_advantage=self.max_advantage,
        )
        if not self.kl_weight:
            return loss_B, metrics
        with torch.no_grad(), policy.reference():
            base_output = policy.denoise(batch.samples, batch.noise)
        kl_B = output.loss_weight_B * mean_square(output.prediction - base_output.prediction)
        return loss_B + self.kl_weight * kl_B, metrics | {"kl": kl_B.detach()}
