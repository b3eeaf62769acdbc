"""Check the arguments that a user's own loop passes. A run has checked its own in `build`."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from numbers import Integral

from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, DataError, short_repr
from raftdiff.core.policy import AdaptedSampler
from raftdiff.core.references import ReferenceReward
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import Message, Prompt
from raftdiff.data.input_images import check_input_images
from raftdiff.data.prompts import ONE_PROMPT_HINT, iter_prompts
from raftdiff.reward_models.function import FunctionReward
from raftdiff.reward_models.requirements import list_columns

PromptLike = Prompt | str | Mapping[str, object] | Sequence[Message]
RewardLike = WeightedReward | Reward | Callable


def check_config(config: object) -> None:
    """Raise ConfigError unless these are the settings of a run."""
    if not isinstance(config, RunConfig):
        raise ConfigError(f"config: {short_repr(config)} is no RunConfig; pass one, such as `run.config`")


def check_round(round: object) -> None:
    """Raise ConfigError unless this is the number of a round."""
    if not isinstance(round, Integral) or int(round) < 1:
        raise ConfigError(f"round is {short_repr(round)}, but rounds start at 1: count them with `range(1, n + 1)`")


def as_history(history: object) -> RewardHistory:
    """Return an empty history for None. Raises ConfigError for anything else that is no history."""
    if history is not None and not isinstance(history, RewardHistory):
        raise ConfigError(f"history: {short_repr(history)} is no RewardHistory; create one before the first round")
    return history or RewardHistory()


def as_prompts(prompts: Sequence[PromptLike], policy: AdaptedSampler) -> list[Prompt]:
    """Read a list of prompts as a run of this policy would.

    Raises:
        ConfigError: `policy` is no Policy, `prompts` is no list, or a prompt is repeated.
        DataError: there is no prompt, or one is invalid or does not fit the policy.
    """
    if not isinstance(policy, AdaptedSampler):
        raise ConfigError(f"policy: a {type(policy).__name__} is no Policy; pass `build(config, pipeline=...).policy`")
    if isinstance(prompts, str | os.PathLike):
        raise ConfigError(
            f"prompts: {short_repr(prompts)} is no list of prompts; {ONE_PROMPT_HINT}, and `build` reads files"
        )
    is_text = policy.modality == "text"
    if isinstance(prompts, list) and prompts == [""] and not is_text:  # that of an unconditional model
        prompts = [Prompt(text="")]
    converted = list(
        iter_prompts(prompts, image_arguments=policy.image_arguments, verbatim=is_text, system_messages=is_text)
    )
    if not converted:
        raise DataError("prompts: the list contains no prompts; add at least one")
    counts = Counter(prompt.id for prompt in converted)
    for prompt in converted:
        if counts[prompt.id] > 1:  # its copies would get the same seeds
            raise ConfigError(
                f"prompts: {short_repr(prompt.text)} is listed twice; list it once, and take more samples of it"
            )
        if prompt.messages and not is_text:
            raise DataError("the prompts are lists of messages, which an image model does not take: give texts")
    check_input_images(converted, policy.image_arguments, policy.required_images, "the model")
    return converted


def as_rewards(rewards: Sequence[RewardLike], prompts: Sequence[Prompt]) -> list[WeightedReward]:
    """Give functions and rewards a weight of 1. Raises ConfigError unless they are a list that is ready to score."""
    if isinstance(rewards, Mapping):
        raise ConfigError("rewards: a mapping is no list of rewards; list `WeightedReward(reward=..., weight=...)`")
    if isinstance(rewards, str) or not isinstance(rewards, Sequence):
        raise ConfigError(f"rewards: {short_repr(rewards)} is no list of rewards; put it into one")
    return [_as_weighted(reward, list_columns(prompts)) for reward in rewards]


def _as_weighted(reward: RewardLike, columns: Sequence[str]) -> WeightedReward:
    scorer, weight = (reward.reward, reward.weight) if isinstance(reward, WeightedReward) else (reward, 1.0)
    if isinstance(scorer, str):
        raise ConfigError(f"rewards: {scorer!r} is a name; put it into the settings of `build`, and pass `run.rewards`")
    if not isinstance(scorer, Reward):
        if not callable(scorer):
            raise ConfigError(f"rewards: {short_repr(scorer)} is neither a function nor a Reward")
        scorer = FunctionReward(scorer).with_columns(columns)
    settings = validate_settings(RewardConfig, {"name": scorer.name, "weight": weight}, where=f"reward {scorer.name!r}")
    if isinstance(scorer, ReferenceReward) and scorer.needs_baseline:
        raise ConfigError(
            f"reward {scorer.name!r} compares with the base model: call its `set_baseline` with samples of that "
            "model, on seeds that you use nowhere else"
        )
    return WeightedReward(reward=scorer, weight=settings.weight)
