"""Gradients of a differentiable reward, backpropagated through the VAE and the last steps of sampling.

For the image x_0 that the model samples for a prompt c, the loss is -r(x_0, c). The variants differ in the steps that
the gradient passes:

    draft      the last k steps: DRaFT-K (Clark et al., arXiv 2309.17400)
    draft-lv   the last step, averaged over n new noisings of the finished image: DRaFT-LV (the same paper)
    alignprop  a random number of last steps, 1 to k: AlignProp (Prabhudesai et al., arXiv 2310.03739)
    refl       one prediction of x_0, made at a random one of the last k steps: ReFL (Xu et al., arXiv 2304.05977)

All other steps are taken without gradients. The pipeline samples with its own scheduler and guidance, because gradients
improve images of the sampler that they pass, and can spoil those of others.

Departures from the papers:
- the random step is drawn for each image, not for each batch, so that it does not depend on micro-batches;
- ReFL's loss has no map of the reward and no pre-training term; `kl_weight` keeps the model near its base instead;
- rewards are standardized by the base model's mean and std on the held-out prompts, as in evaluations.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import NonNegativeFloat, PositiveInt
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import ImagePolicy
from raftdiff.core.types import Batch, Example, Group, Phase

Variant = Literal["draft", "draft-lv", "alignprop", "refl"]


@dataclass(frozen=True, kw_only=True)
class RewardGradient(Algorithm):
    """ReFL, DRaFT and AlignProp: follow the gradient of a differentiable reward through the last steps of sampling."""

    variant: Variant = "draft"
    """What the gradient passes: `draft`, `draft-lv`, `alignprop` or `refl`."""
    last_steps: PositiveInt = 1
    """k: number of last steps that the gradient passes, or that a random one is drawn from."""
    noisings: PositiveInt = 2
    """n: new noisings of each image, for `draft-lv`."""
    kl_weight: NonNegativeFloat = 0.0
    """Weight of the squared difference from the base model's prediction where the gradient starts. 0 turns it off and
    saves a forward pass."""

    supported_policies = (ImagePolicy,)
    trains_on = "rollouts"

    @property
    def predictions(self) -> int:
        """One for each noising. Of several steps, the backward pass repeats one at a time."""
        return self.noisings if self.variant == "draft-lv" else 1

    def validate(self, config: RunConfig) -> None:
        """Raise ConfigError for more steps than sampling has, and for settings that need samples."""
        steps = config.trajectory_length
        refused = {
            f"last_steps must be at most the {steps} sampling steps": self.last_steps > steps,
            "last_steps must be 1 with variant: draft-lv": self.variant == "draft-lv" and self.last_steps > 1,
            "model.offload must be none: the gradient passes the VAE on the GPU": config.model.offload
            not in ("auto", "none"),
            "rewards must not have a floor, which only ranks samples": any(r.floor is not None for r in config.rewards),
        }
        if reasons := [reason for reason, applies in refused.items() if applies]:
            raise ConfigError(f"reward-gradient: {'; '.join(reasons)}")

    def passes(self, steps: int) -> int:
        """Those of all steps, at most, and of the base model for the KL penalty."""
        penalty = self.predictions * (self.kl_weight > 0)
        if self.variant in ("draft", "alignprop") or (self.variant == "refl" and self.last_steps == 1):
            return steps + 2 * self.last_steps + penalty
        return steps + 3 * self.predictions + penalty

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Return no examples. The training loop makes them from the round's prompts and seeds."""
        return []

    def loss(self, policy: ImagePolicy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Minus the reward of each image, with the KL penalty."""
        assert batch.reward is not None
        with_kl = self.kl_weight > 0
        last_B = torch.full((len(batch.samples),), self.last_steps)
        if self.variant in ("alignprop", "refl"):
            last_B = 1 + (batch.noise.quantile_B * self.last_steps).long()
        if self.variant in ("draft", "alignprop"):
            images, kl_N = policy.rollout(batch.samples, last_B, with_kl=with_kl)
        else:
            noisings = self.noisings if self.variant == "draft-lv" else 0
            images, kl_N = policy.leap(batch.samples, last_B, noisings=noisings, with_kl=with_kl)
        prompts = [sample.prompt.text for sample in batch.samples for _ in range(self.predictions)]
        reward_B = batch.reward(images, prompts).view(-1, self.predictions).mean(1)
        kl_B = kl_N.view(-1, self.predictions).mean(1)
        metrics = {"reward": reward_B.detach()} | ({"kl": kl_B.detach()} if with_kl else {})
        return self.kl_weight * kl_B - reward_B, metrics
