"""Check the prompts and rewards that a user's own loop passes. A run has checked its own in `build`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from raftdiff.core.errors import ConfigError, short_repr
from raftdiff.core.references import ReferenceReward
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import Prompt
from raftdiff.reward_models.function import FunctionReward

RewardLike = WeightedReward | Reward | Callable


def as_prompts(prompts: Sequence[Prompt | str]) -> list[Prompt]:
    """Convert texts to prompts. Raises ConfigError unless they are a list of distinct ones."""
    if isinstance(prompts, str) or not prompts:
        raise ConfigError(f"prompts: {short_repr(prompts)} is no list of prompts; pass one, such as `run.held_out`")
    converted = [Prompt(text=prompt) if isinstance(prompt, str) else prompt for prompt in prompts]
    counts = Counter(prompt.id for prompt in converted)
    for prompt in converted:
        if counts[prompt.id] > 1:  # its copies would get the same seeds
            raise ConfigError(f"prompts: {short_repr(prompt.text)} is listed twice; take more samples of it instead")
    return converted


def as_rewards(rewards: Sequence[RewardLike]) -> list[WeightedReward]:
    """Give functions and rewards a weight of 1. Raises ConfigError unless they are a list that is ready to score."""
    if isinstance(rewards, str) or not isinstance(rewards, Sequence):
        raise ConfigError(f"rewards: {short_repr(rewards)} is no list of rewards; put it into one")
    return [_as_weighted(reward) for reward in rewards]


def _as_weighted(reward: RewardLike) -> WeightedReward:
    if isinstance(reward, str):
        raise ConfigError(f"rewards: {reward!r} is a name; put it into the settings of `build`, and pass `run.rewards`")
    if not isinstance(reward, WeightedReward):
        reward = WeightedReward(reward=reward if isinstance(reward, Reward) else FunctionReward(reward))
    if isinstance(reward.reward, ReferenceReward) and reward.reward.needs_baseline:
        raise ConfigError(
            f"reward {reward.reward.name!r} compares with the base model: call its `set_baseline` with samples of that "
            "model, on seeds that you use nowhere else"
        )
    return reward
