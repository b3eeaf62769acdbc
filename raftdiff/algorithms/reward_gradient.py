"""Gradients of a differentiable reward, backpropagated through the VAE and the last steps of sampling.

For the image x_0 that the model samples for a prompt c, the loss is -r(x_0, c). The variants differ in the steps that
they backpropagate through:

    draft      the last k steps: DRaFT-K (Clark et al., arXiv 2309.17400)
    draft-lv   the last step, averaged over n new noisings of the finished image: DRaFT-LV (the same paper)
    alignprop  a random number of last steps, 1 to k: AlignProp (Prabhudesai et al., arXiv 2310.03739)
    refl       one prediction of x_0, made at a random one of the last k steps: ReFL (Xu et al., arXiv 2304.05977)

All other steps are taken without gradients. The pipeline samples with its own scheduler and guidance, because training
improves the images of the sampler that it backpropagates through, and can degrade those of other samplers.

Departures from the papers:
- the random step is drawn for each image, not for each batch, so that it does not depend on micro-batches;
- ReFL's hinge is at a number of standard deviations above the base model's mean, for each reward (`reward_cap`), and
  applies to all variants. There is no pretraining term; `kl_weight` keeps the model near its base instead;
- rewards are standardized by the base model's mean and std on the held-out prompts, as in evaluations.
"""

from __future__ import annotations

from typing import Literal

import torch
from pydantic.dataclasses import dataclass

from raftdiff.config import recipes
from raftdiff.config.schema import NonNegativeFloat, PositiveFloat, PositiveInt, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import ImagePolicy
from raftdiff.core.types import Batch

Variant = Literal["draft", "draft-lv", "alignprop", "refl"]


@dataclass(frozen=True, kw_only=True)
class RewardGradient(Algorithm):
    """ReFL, DRaFT and AlignProp: backpropagate a differentiable reward through the last sampling steps."""

    variant: Variant = "refl"
    """Steps to backpropagate through. `draft`: the last k; `draft-lv`: the last one, averaged over n noise draws;
    `alignprop`: the last 1 to k, at random; `refl`: one prediction of the clean image, at one of the last k steps."""
    last_steps: PositiveInt
    """k: number of final steps to backpropagate through, or to draw a random step from. If absent, runs with `refl`
    take the last third of the steps, those with `alignprop` all, and others 1."""
    noisings: PositiveInt = 2
    """n: number of times that `draft-lv` adds new noise to each image."""
    kl_weight: NonNegativeFloat = 0.0
    """Weight of the squared difference from the base model's prediction, at the first step with gradients. 0
    turns it off and saves a forward pass."""
    reward_cap: PositiveFloat | None = 2.0
    """A reward has no gradient once it is this many of the base model's standard deviations above its mean, where
    further gains tend to be reward hacking. `null` for no cap."""

    supported_policies = (ImagePolicy,)
    trains_on = "prompts"
    needs_reward_gradients = True

    @classmethod
    def recipe(cls, config: RunConfig) -> recipes.Recipe:
        """Average the weights, and choose `last_steps` for the variant. See `Algorithm.recipe`."""
        variant = config.algorithm.options.get("variant", cls.variant)
        if variant == "alignprop":
            return recipes.ALIGNPROP
        return recipes.REFL if variant == "refl" else recipes.REWARD_GRADIENT

    @property
    def predictions(self) -> int:
        """The predictions with gradients in memory at once: one per noise draw, since steps are checkpointed."""
        return self.noisings if self.variant == "draft-lv" else 1

    def validate(self, config: RunConfig) -> None:
        """Reject an invalid `last_steps`. See `Algorithm.validate`."""
        steps = config.sampling.num_rollout_steps
        problems = []
        if self.last_steps > steps:
            problems.append(f"last_steps must be at most the {steps} sampling steps")
        if self.variant == "draft-lv" and self.last_steps > 1:
            problems.append("last_steps must be 1 with variant: draft-lv")
        if problems:
            raise ConfigError(f"reward-gradient: {'; '.join(problems)}")

    def passes(self, steps: int) -> int:
        """Count the passes of the rollout, at most, and of the base model for the penalty. See `Algorithm.passes`."""
        base_passes = self.predictions if self.kl_weight > 0 else 0
        if self.variant in ("draft", "alignprop") or (self.variant == "refl" and self.last_steps == 1):
            return steps + 2 * self.last_steps + base_passes
        return steps + 3 * self.predictions + base_passes

    def loss(self, policy: ImagePolicy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Generate images with gradients, and return their negative reward plus the penalty. See `Algorithm.loss`."""
        assert batch.reward is not None
        with_kl = self.kl_weight > 0
        if self.variant in ("alignprop", "refl"):
            last_steps_B = 1 + (batch.noise.quantile_B * self.last_steps).long()
        else:
            last_steps_B = torch.full((len(batch.samples),), self.last_steps)
        if self.variant in ("draft", "alignprop"):
            images, kl_N = policy.rollout(batch.samples, last_steps_B, with_kl=with_kl)
        else:
            noisings = self.noisings if self.variant == "draft-lv" else 0
            images, kl_N = policy.one_step_rollout(batch.samples, last_steps_B, noisings=noisings, with_kl=with_kl)

        # Each sample has `predictions` consecutive images.
        prompts = []
        for sample in batch.samples:
            prompts.extend([sample.prompt.text] * self.predictions)
        reward_B = batch.reward(images, prompts).view(-1, self.predictions).mean(1)
        kl_B = kl_N.view(-1, self.predictions).mean(1)
        metrics = {"reward": reward_B.detach()}
        if with_kl:
            metrics["kl"] = kl_B.detach()
        return self.kl_weight * kl_B - reward_B, metrics
