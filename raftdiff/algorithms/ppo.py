"""PPO for texts: Proximal Policy Optimization (Schulman et al., arXiv 1707.06347) with a value head and a penalty for
leaving the base model (Ziegler et al., arXiv 1909.08593).

Each token is an action in the state of all tokens before it. Its reward is the penalty, and the last token also gets
the reward r of the text:

    r_t = -beta (log p_old(y_t) - log p_ref(y_t)) + [t = T] r,
    A_t = sum_k (gamma lambda)^k delta_{t+k},   delta_t = r_t + gamma V_old(t+1) - V_old(t),   R_t = A_t + V_old(t)

The advantages A are standardized over all tokens of the round. With rho = p / p_old, the loss of a token is

    L = max(-rho A, -clamp(rho, 1 - clip, 1 + clip) A) + value_coefficient max((V - R)^2, (V_clipped - R)^2) / 2,
    V_clipped = V_old + clamp(V - V_old, -value_clip, value_clip)

and the loss of a batch is its mean over tokens. KL is the mean of log p_old(y) - log p_ref(y) over the N texts of a
round. After the round, beta adapts to it:

    beta <- beta (1 + N / horizon clamp(KL / target - 1, -.2, .2))

Departures from the papers:
- the mean over tokens uses the mean length of the round's texts, not of each batch, so that batches can be split
  freely;
- the penalty is that of the policy that sampled, at the sampling temperature and over the whole vocabulary, even if
  top-p cut it off;
- a text that was cut off at its maximum length ends there, like one that ended by itself;
- `scale_rewards` divides rewards by their std in the round, not by a running one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from pydantic.dataclasses import dataclass

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import NonNegativeFloat, PositiveFloat, UnitInterval
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.policy import TextPolicy
from raftdiff.core.types import Batch, Example, Group, Phase, RoundReport, Sample, ScoredSample, pad_rows
from raftdiff.functional.losses import clipped_value_loss, masked_mean, ppo_clip_loss, update_kl_coefficient
from raftdiff.functional.selection import compute_gae, reward_key, whiten
from raftdiff.runtime.memory import to_device

from .policy_gradient import (
    FP32_ROUNDING,
    check_clip,
    check_ratio,
    estimate_rounding,
    find_off_policy_settings,
    measure_ratio_deviation,
)


@dataclass(frozen=True, kw_only=True)
class Ppo(Algorithm):
    """PPO: make tokens more likely if the text turns out better than a value head expected."""

    clip: PositiveFloat = 0.2
    """How far a token's ratio may move from 1 before its gradient stops."""
    value_clip: PositiveFloat = 0.2
    """How far a value may move from its value while sampling before its gradient stops, in units of the reward."""
    value_coefficient: NonNegativeFloat = 0.1
    """Weight of the value head's loss."""
    gamma: UnitInterval = 1.0
    """Discount factor of later rewards, per token."""
    gae_lambda: UnitInterval = 0.95
    """How much advantages rely on actual rewards (1) instead of the value head's estimates after the token (0)."""
    kl_coefficient: NonNegativeFloat = 0.05
    """Weight of the penalty for leaving the base model. With `kl_target`, this is the weight in the first round."""
    kl_target: PositiveFloat | None = 6.0
    """Target for the divergence of a text from the base model, in nats. The weight adapts to reach it. None keeps the
    weight."""
    kl_horizon: PositiveFloat = 10_000.0
    """Number of texts after which the weight has changed by the relative error of the divergence, which counts as at
    most a fifth."""
    scale_rewards: bool = False
    """Divide the rewards of texts by their std in the round."""
    max_reward: PositiveFloat | None = None
    """Clip the rewards of texts, after any scaling, to plus and minus this value."""

    supported_policies = (TextPolicy,)
    value_head = True
    trains_on = "own samples"

    def validate(self, config: RunConfig) -> None:
        """Raise ConfigError if the trained policy would not be the one that sampled."""
        if reasons := find_off_policy_settings(config):
            raise ConfigError(f"PPO: {'; '.join(reasons)}")

    def phase(self, round: int, reports: Sequence[RoundReport]) -> Phase:
        """Sample new texts in every round. The weight of the penalty follows from the divergence in earlier rounds."""
        coefficient = self.kl_coefficient
        for report in reports:
            if self.kl_target is not None and report.scored:
                kl, share = report.rewards["log_ratio"], report.scored / self.kl_horizon
                coefficient = update_kl_coefficient(coefficient, kl, target=self.kl_target, share=share)
        return Phase(sampled_round=round, kl_coefficient=coefficient)

    def select(self, groups: Sequence[Group], *, round: int, seed: int, phase: Phase) -> list[Example]:
        """All texts that have a reward, with the advantage and return of each token, weighted by their length.

        Raises:
            DataError: a text was generated without a value head.
        """
        texts = [scored for group in groups for scored in group.scored]
        if not texts:
            return []
        values, advantages = [], []
        for scored, reward in zip(texts, self._transform_rewards(texts), strict=True):
            value_T, reference_T = _sampled_values(scored.sample)
            reward_T = phase.kl_coefficient * (reference_T - scored.sample.log_prob_T(None))
            reward_T[-1] += reward
            values.append(value_T)
            advantages.append(compute_gae(reward_T.tolist(), value_T.tolist(), gamma=self.gamma, decay=self.gae_lambda))
        mean_length = sum(map(len, values)) / len(values)
        return [
            Example(
                sample=scored.sample,
                weight=len(value_T) / mean_length,
                advantage_T=torch.tensor(white_T, dtype=torch.float32),
                return_T=torch.tensor(advantage_T) + value_T,
            )
            for scored, value_T, advantage_T, white_T in zip(texts, values, advantages, whiten(advantages), strict=True)
        ]

    def _transform_rewards(self, texts: Sequence[ScoredSample]) -> list[float]:
        """The rewards of the texts, scaled and clipped."""
        reward_N = np.array([reward_key(scored) for scored in texts])
        if self.scale_rewards:
            reward_N = reward_N / (reward_N.std() or 1.0)  # equal rewards stay as they are
        limit = self.max_reward or math.inf
        return reward_N.clip(-limit, limit).tolist()

    def measure_rounding(self, policy: TextPolicy, examples: Iterable[Example]) -> float:
        if policy.log_prob_rounding <= FP32_ROUNDING:
            return 0.0
        changes = [measure_ratio_deviation(policy, example) for example in examples]
        rounding = estimate_rounding(changes, policy.log_prob_rounding)
        check_clip(self.clip, rounding)
        return rounding

    def loss(self, policy: TextPolicy, batch: Batch) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
        """The weighted loss of each text over its tokens, and how far ratios and values have moved.

        Raises:
            TrainingError: ratios differ from 1 before the first update, so another model generated the texts.
        """
        log_prob_BT, value_BT = policy.log_prob_and_value(batch.samples)
        old_BT, mask_BT = batch.sampled_log_prob()
        if batch.updates == 0:
            check_ratio(log_prob_BT, old_BT, mask_BT, policy.log_prob_rounding)
            old_BT = log_prob_BT.detach()  # the ratio is 1; any difference is rounding

        def pad(rows: Iterable[torch.Tensor | None]) -> torch.Tensor:
            return to_device(pad_rows([row_T for row_T in rows if row_T is not None])[0], log_prob_BT.device)

        old_value_BT, reference_BT = map(pad, zip(*map(_sampled_values, batch.samples), strict=True))
        advantage_BT = pad(example.advantage_T for example in batch.examples)
        return_BT = pad(example.return_T for example in batch.examples)
        policy_B, metrics = ppo_clip_loss(log_prob_BT, old_BT, advantage_BT, mask_BT, clip=self.clip)
        value_B, value_metrics = clipped_value_loss(value_BT, old_value_BT, return_BT, mask_BT, clip=self.value_clip)
        kl_B = masked_mean(log_prob_BT.detach() - reference_BT, mask_BT)
        loss_B = batch.weight_B * (policy_B + self.value_coefficient * value_B)
        return loss_B, metrics | value_metrics | {"policy_loss": policy_B.detach(), "kl": kl_B}


def _sampled_values(sample: Sample) -> tuple[torch.Tensor, torch.Tensor]:
    """The value and the base model's log-probability of each token at the time of sampling, float32 [T]."""
    completion = sample.completion
    if completion is None or completion.value_T is None or completion.reference_log_prob_T is None:
        raise DataError(f"sample {sample.id} has no values for its tokens; generate it again")
    return completion.value_T, completion.reference_log_prob_T
