"""RAM: Reinforce Adjoint Matching (arXiv 2605.10759), the loss of pretraining with a target that the reward
corrects.

Let y be what pretraining would have the model predict for a noised sample, and A the sample's advantage. f, f_old and
f_base are the predictions of the policy, of the policy that sampled, and of the base model. The loss is

    L = mean (f - (f_base + m A (y - f_old)))^2

The base model's prediction is the anchor, so there is no KL penalty: a smaller m holds closer to it. At a given x_t, y
is linear in the noise for eps, v and flow velocities alike, so one formula serves them all.

The authors noise each sample 8 times (`training.epochs`), with timesteps towards noise (`training.timesteps:
high-noise`).

Departures from the paper:
- the average that samples is updated after every optimizer step (`training.ema_decay`), not once a round;
- advantages and gradients are clipped, unless you raise `max_advantage` and `training.max_grad_norm`;
- with `sampling.pruning`, a pruned candidate is trained on as its preview, and advantages are those of ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.sections import PositiveFloat
from raftdiff.core.policy import DenoiserOutput
from raftdiff.core.types import Group
from raftdiff.functional.losses import Metrics, adjoint_matching_loss
from raftdiff.functional.selection import rank_advantages

from .base import ForwardProcessAlgorithm


@dataclass(frozen=True, kw_only=True)
class Ram(ForwardProcessAlgorithm):
    """RAM: predict what the base model does, moved towards good samples and away from bad ones."""

    multiplier: PositiveFloat = 10.0
    """m: how far advantages move the target from the base model's prediction. The paper has 100 to 1000 for SD 3.5."""

    needs_previews = True

    def num_samples_needed(self, samples_per_prompt: int) -> int:
        """One: previews stand in for the others."""
        return 1

    def passes(self, steps: int) -> int:
        """Those of the policy, of its moving average and of the base model."""
        return 3 + 1 + 1

    def advantages(self, groups: Sequence[Group]) -> dict[str, float]:
        pruned = any(scored.sample.pruned for group in groups for scored in group.samples)
        return rank_advantages(groups) if pruned else super().advantages(groups)

    def objective(
        self, new: DenoiserOutput, old: DenoiserOutput, base: Callable[[], torch.Tensor], advantage_B: torch.Tensor
    ) -> tuple[torch.Tensor, Metrics]:
        return adjoint_matching_loss(
            new.prediction, old.prediction, base(), new.target, advantage_B, multiplier=self.multiplier
        )
