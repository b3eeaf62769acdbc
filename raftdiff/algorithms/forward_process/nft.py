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

from collections.abc import Callable

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.schema import NonNegativeFloat, PositiveFloat
from raftdiff.core.policy import DenoiserOutput
from raftdiff.functional.losses import Metrics, diffusion_nft_loss, mean_square

from .base import ForwardProcessAlgorithm


@dataclass(frozen=True, kw_only=True)
class Nft(ForwardProcessAlgorithm):
    """DiffusionNFT: denoise towards good samples and away from bad ones, without replaying the sampler."""

    beta: PositiveFloat = 1.0
    """How far the implicit positive and negative policies extrapolate from the old policy. Smaller values learn
    faster, but are less stable."""
    kl_weight: NonNegativeFloat = 1e-4
    """Weight of the squared difference from the base model's prediction. 0 turns it off and saves a forward pass."""

    @property
    def reference_passes(self) -> float:
        """One for the KL penalty. See `Algorithm.reference_passes`."""
        return int(self.kl_weight > 0)

    def compute_objective(
        self,
        output: DenoiserOutput,
        old_output: DenoiserOutput,
        predict_base: Callable[[], torch.Tensor],
        advantage_B: torch.Tensor,
    ) -> tuple[torch.Tensor, Metrics]:
        """Compute the DiffusionNFT loss plus the KL penalty. See `ForwardProcessAlgorithm.compute_objective`."""
        loss_B, metrics = diffusion_nft_loss(
            output.x0,
            output.predicted_x0,
            old_output.predicted_x0,
            advantage_B,
            beta=self.beta,
            max_advantage=self.max_advantage,
        )
        if not self.kl_weight:
            return loss_B, metrics
        kl_B = output.loss_weight_B * mean_square(output.prediction - predict_base())
        return loss_B + self.kl_weight * kl_B, metrics | {"kl": kl_B.detach()}
