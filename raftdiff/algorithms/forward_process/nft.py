"""DiffusionNFT (Zheng et al., arXiv 2509.16117): reinforcement learning on the forward process, from good and bad
samples.

No sampling step is replayed. Clean samples are noised again, as in RAFT, so any sampler works. x_hat is the policy's
prediction of the clean latents, and x_old that of the policy that sampled, a moving average of the weights. With rho =
clamp(advantage / (2 A) + 1/2, 0, 1), the loss is

    L = A / beta (rho |x_plus - x_0|^2 / w_plus + (1 - rho) |x_minus - x_0|^2 / w_minus)
    x_plus, x_minus = x_old + beta (x_hat - x_old), x_old - beta (x_hat - x_old);   w = mean |x_plus - x_0|

So a bad sample teaches through the policy's mirror image, reflected in x_old. A sample without an advantage (rho = 1/2)
pulls the policy neither towards itself nor away, and only holds it at x_old.

The paper mixes flow velocities. At a given x_t, x_0 is linear in the prediction, for velocities as for eps and v, so
mixing clean latents gives the same result. `ImagePolicy.denoised` converts predictions to clean latents.

Departures from the paper:
- the average that samples is updated after every optimizer step (`training.ema_decay`), not once a round;
- the loss is linear in the error of the clean latents, so a timestep is weighted by how much a change of the prediction
  changes these: by t for flow matching, as in the paper, by sigma_t for v, and by sigma_t / alpha_t for eps, which is
  14.6 at the noisiest timestep of SD 1.5;
- samples may use guidance. They are then better than samples of either model in the loss, and only the differences
  between them teach;
- rows with a dropped prompt (`training.caption_dropout`) are trained like all others.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.sections import NonNegativeFloat, PositiveFloat
from raftdiff.core.policy import DenoiserOutput
from raftdiff.functional.losses import Metrics, diffusion_nft_loss, mean_square

from .base import ForwardProcessAlgorithm


@dataclass(frozen=True, kw_only=True)
class Nft(ForwardProcessAlgorithm):
    """DiffusionNFT: denoise towards good samples and away from bad ones, without replaying the sampler."""

    beta: PositiveFloat = 1.0
    """How far the loss extrapolates the policy from the one that sampled. Small values learn faster, but less
    steadily."""
    kl_weight: NonNegativeFloat = 1e-4
    """Weight of the squared difference from the base model's prediction. 0 turns it off and saves a forward pass."""

    def passes(self, steps: int) -> int:
        """Those of the policy, of its moving average and, for a penalty, of the base model."""
        return 3 + 1 + (self.kl_weight > 0 or self.norm_weight > 0)

    def objective(
        self, new: DenoiserOutput, old: DenoiserOutput, base: Callable[[], torch.Tensor], advantage_B: torch.Tensor
    ) -> tuple[torch.Tensor, Metrics]:
        loss_B, metrics = diffusion_nft_loss(
            new.x0, new.predicted_x0, old.predicted_x0, advantage_B, beta=self.beta, max_advantage=self.max_advantage
        )
        if not self.kl_weight:
            return loss_B, metrics
        kl_B = mean_square(new.prediction - base())
        return loss_B + self.kl_weight * kl_B, metrics | {"kl": kl_B.detach()}
