"""PPO for texts: Proximal Policy Optimization (Schulman et al., arXiv 1707.06347).

As in Ziegler et al. (arXiv 1909.08593), it has a value head and a KL penalty towards the base model. Each token is an
action, and the tokens before it are the state. Its reward is the KL penalty, and the last token also gets the reward r
of the text:

    r_t = -beta (log p_old(y_t) - log p_ref(y_t)) + [t = T] r,
    A_t = sum_k (gamma lambda)^k delta_{t+k},   delta_t = r_t + gamma V_old(t+1) - V_old(t),   R_t = A_t + V_old(t)

The advantages A are whitened over all tokens of the round. With rho = p / p_old, the loss of a token is

    L = max(-rho A, -clamp(rho, 1 - clip, 1 + clip) A) + value_coefficient max((V - R)^2, (V_clipped - R)^2) / 2,
    V_clipped = V_old + clamp(V - V_old, -value_clip, value_clip)

and the loss of a batch is its mean over tokens. KL is the mean of log p_old(y) - log p_ref(y) over the N texts of a
round. After the round, beta adapts to it:

    beta <- beta (1 + N / horizon clamp(KL / target - 1, -0.2, 0.2))

Departures from the papers:
- the mean over tokens uses the mean length of the round's texts, not of each batch, so that batches can be split
  freely;
- the penalty is that of the policy that sampled, at the sampling temperature and over the whole vocabulary, even if
  top-p truncated the distribution;
- a text that was truncated at the maximum length is treated like one that ended by itself;
- a prompt whose texts all score the same is not trained on, because its advantages are the value head's errors;
- `scale_rewards` divides rewards by their std in the round, not by a running one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from pydantic.dataclasses import dataclass

from raftdiff.config import recipes
from raftdiff.config.schema import NonNegativeFloat, PositiveFloat, RunConfig, UnitInterval
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.policy import FP32_ROUNDING, TextPolicy
from raftdiff.core.types import Batch, Example, Group, Phase, RoundReport, Sample, ScoredSample, pad_rows
from raftdiff.functional.losses import clipped_value_loss, masked_mean, ppo_clip_loss, update_kl_weight
from raftdiff.functional.selection import compute_gae, drop_tied_groups, reward_key, whiten
from raftdiff.runtime.devices.memory import to_device

from .policy_gradient import (
    check_clip,
    estimate_rounding,
    find_off_policy_settings,
    get_old_log_prob,
    measure_ratio_deviation,
)


@dataclass(frozen=True, kw_only=True)
class Ppo(Algorithm):
    """PPO: make tokens more likely if the text turns out better than a value head expected."""

    clip: PositiveFloat = 0.2
    """Clip range: how far a token's probability ratio may move from 1 before its gradient stops."""
    value_clip: PositiveFloat = 0.2
    """Clip range of the value head around its predictions at sampling time, on the scale of the reward."""
    value_coefficient: NonNegativeFloat = 0.1
    """Weight of the value loss."""
    gamma: UnitInterval = 1.0
    """Discount factor of later rewards, per token."""
    gae_lambda: UnitInterval = 0.95
    """Lambda of generalized advantage estimation: 1 uses the actual returns, 0 the value of the next token."""
    kl_weight: NonNegativeFloat = 0.05
    """Weight of the KL penalty towards the base model. With `kl_target`, this is the initial weight."""
    kl_target: PositiveFloat | None = 6.0
    """Target KL divergence of a text from the base model, in nats. The weight of the penalty adapts to reach it. `null`
    keeps the weight fixed."""
    kl_horizon: PositiveFloat = 10_000.0
    """Horizon of the adaptive KL controller: over this many texts, the weight changes by the relative error of the
    divergence, which is clipped to 20%."""
    scale_rewards: bool = False
    """Divide the rewards of texts by their std in the round."""
    max_reward: PositiveFloat | None = None
    """Clip the rewards of texts, after any scaling, to plus and minus this value."""
    keep_ties: bool = False
    """Also train on a prompt with several texts that all score the same. `true` is the paper's."""

    supported_policies = (TextPolicy,)
    value_head = True
    trains_on = "own samples"

    @classmethod
    def recipe(cls, config: RunConfig) -> recipes.Recipe:
        """Keep the scale of the reward from round to round. See `Algorithm.recipe`."""
        return recipes.PPO

    def validate(self, config: RunConfig) -> None:
        """Reject settings that make training off-policy. See `Algorithm.validate`."""
        problems = find_off_policy_settings(config)
        if problems:
            raise ConfigError(f"PPO: {'; '.join(problems)}")

    def phase(self, round: int, reports: Sequence[RoundReport]) -> Phase:
        """Sample new texts, with the KL weight adapted to the last round. See `Algorithm.phase`."""
        last = reports[-1]
        weight = last.phase.state.get("kl_weight", self.kl_weight)
        if self.kl_target is not None and last.scored:
            step_size = last.scored / self.kl_horizon
            weight = update_kl_weight(weight, last.rewards["log_ratio"], target=self.kl_target, step_size=step_size)
        return Phase(sampled_round=round, state={"kl_weight": weight})

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """Compute the advantages and returns of the tokens of every text that has a reward. See `Algorithm.select`.

        Each text is weighted by its relative length, so that the mean over texts is a mean over tokens.

        Raises:
            DataError: a text was generated without a value head.
        """
        kept = groups if self.keep_ties else drop_tied_groups(groups, round)
        texts = [scored for group in kept for scored in group.scored]
        if not texts:
            return []

        kl_weight = phase.state.get("kl_weight", self.kl_weight)
        values = []
        advantages = []
        for scored, reward in zip(texts, self._transform_rewards(texts), strict=True):
            value_T, reference_log_prob_T = _get_rollout_outputs(scored.sample)
            reward_T = kl_weight * (reference_log_prob_T - scored.sample.log_prob_T(None))
            reward_T[-1] += reward
            advantage_T = compute_gae(reward_T.tolist(), value_T.tolist(), gamma=self.gamma, gae_lambda=self.gae_lambda)
            values.append(value_T)
            advantages.append(advantage_T)

        whitened = whiten(advantages)
        mean_length = sum(len(value_T) for value_T in values) / len(values)
        examples = []
        for scored, value_T, advantage_T, whitened_T in zip(texts, values, advantages, whitened, strict=True):
            targets = {
                "advantage_T": torch.tensor(whitened_T, dtype=torch.float32),
                "return_T": torch.tensor(advantage_T) + value_T,
            }
            examples.append(Example(sample=scored.sample, weight=len(value_T) / mean_length, targets=targets))
        return examples

    def _transform_rewards(self, texts: Sequence[ScoredSample]) -> list[float]:
        """Return the rewards of the texts, scaled and clipped."""
        reward_N = np.array([reward_key(scored) for scored in texts])
        if self.scale_rewards:
            reward_N = reward_N / (reward_N.std() or 1.0)  # equal rewards stay as they are
        limit = self.max_reward or math.inf
        return reward_N.clip(-limit, limit).tolist()

    def measure_rounding(self, policy: TextPolicy, examples: Iterable[Example]) -> float:
        """Measure the rounding error of the token ratios. See `Algorithm.measure_rounding`."""
        if policy.log_prob_rounding <= FP32_ROUNDING:
            return 0.0
        deviations = [measure_ratio_deviation(policy, example) for example in examples]
        rounding = estimate_rounding(deviations, policy.log_prob_rounding)
        check_clip(self.clip, rounding)
        return rounding

    def loss(self, policy: TextPolicy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """Compute the weighted policy and value loss of each text. See `Algorithm.loss`.

        Raises:
            TrainingError: ratios differ from 1 before the first update, so another model generated the texts.
        """
        log_prob_BT, value_BT = policy.log_prob_and_value(batch.samples)
        old_log_prob_BT, mask_BT = get_old_log_prob(policy, batch, log_prob_BT)

        def pad(rows: Iterable[torch.Tensor]) -> torch.Tensor:
            padded_BT, _ = pad_rows(list(rows))
            return to_device(padded_BT, log_prob_BT.device)

        rollout_outputs = [_get_rollout_outputs(sample) for sample in batch.samples]
        old_value_BT = pad(value_T for value_T, _ in rollout_outputs)
        reference_log_prob_BT = pad(log_prob_T for _, log_prob_T in rollout_outputs)
        advantage_BT = pad(example.targets["advantage_T"] for example in batch.examples)
        return_BT = pad(example.targets["return_T"] for example in batch.examples)

        policy_loss_B, metrics = ppo_clip_loss(log_prob_BT, old_log_prob_BT, advantage_BT, mask_BT, clip=self.clip)
        value_loss_B, value_metrics = clipped_value_loss(
            value_BT, old_value_BT, return_BT, mask_BT, clip=self.value_clip
        )
        loss_B = batch.weight_B * (policy_loss_B + self.value_coefficient * value_loss_B)
        metrics.update(value_metrics)
        metrics["policy_loss"] = policy_loss_B.detach()
        metrics["kl"] = masked_mean(log_prob_BT.detach() - reference_log_prob_BT, mask_BT)
        return loss_B, metrics


def _get_rollout_outputs(sample: Sample) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the values and the base model's log-probabilities that were stored at sampling time, float32 [T]."""
    completion = sample.completion
    if completion is None or completion.value_T is None or completion.reference_log_prob_T is None:
        raise DataError(f"sample {sample.id} has no values for its tokens; generate it again")
    return completion.value_T, completion.reference_log_prob_T
