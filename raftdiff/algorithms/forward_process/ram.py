"""RAM: Reinforce Adjoint Matching (arXiv 2605.10759), the pretraining loss with a reward-corrected target.

Let y be the pretraining target for a noised sample, and A the sample's advantage. f, f_old and f_base are the
predictions of the policy, of the old policy (the EMA that generated the samples), and of the base model. The loss is

    L = mean (f - (f_base + m A (y - f_old)))^2

The base model's prediction is the anchor, so there is no KL penalty: a smaller m stays closer to it. At a given x_t, y
is linear in the noise for eps, v and flow velocities alike, so one formula serves them all.

The authors noise each sample 8 times (`training.epochs`), and favor high noise levels
(`training.timesteps: high-noise`).

Departures from the paper:
- the EMA is updated after every optimizer step (`training.ema_decay`), not once a round;
- advantages and gradients are clipped, unless you raise `max_advantage` and `training.max_grad_norm`.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.schema import PositiveFloat
from raftdiff.core.policy import DenoiserOutput
from raftdiff.functional.losses import Metrics, adjoint_matching_loss

from .base import ForwardProcessAlgorithm


@dataclass(frozen=True, kw_only=True)
class Ram(ForwardProcessAlgorithm):
    """RAM: regress onto the base model's prediction, shifted towards good samples and away from bad ones."""

    multiplier: PositiveFloat = 10.0
    """m: how far advantages shift the target from the base model's prediction. The paper uses 100-1000 for SD 3.5."""

    @property
    def reference_passes(self) -> float:
        """One for the target. See `Algorithm.reference_passes`."""
        return 1

    def compute_objective(
        self,
        output: DenoiserOutput,
        old_output: DenoiserOutput,
        predict_base: Callable[[], torch.Tensor],
        advantage_B: torch.Tensor,
    ) -> tuple[torch.Tensor, Metrics]:
        """Compute the adjoint matching loss. See `ForwardProcessAlgorithm.compute_objective`."""
        loss_B, metrics = adjoint_matching_loss(
            output.prediction,
            old_output.prediction,
            predict_base(),
            output.target,
            advantage_B,
            multiplier=self.multiplier,
        )
        return output.loss_weight_B * loss_B, metrics
