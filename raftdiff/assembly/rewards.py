"""Build rewards from names, functions and settings."""

from __future__ import annotations

import copy
import inspect
import re
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain, count
from typing import Any

import torch

from raftdiff.config.sections import RewardConfig
from raftdiff.core.errors import ConfigError, short_repr
from raftdiff.core.registry import REWARDS, validate_options
from raftdiff.core.reward import Reward, WeightedReward

from .devices import get_reward_device


def assign_reward_names(values: Sequence[object]) -> tuple[list[str], dict[str, Reward]]:
    """Give each reward a unique name.

    Returns:
        The names in order, and the Reward objects of all values that are not registered names, by name.

    Raises:
        ConfigError: a value is neither a registered name, nor a callable, nor a Reward.
    """
    taken = {value for value in values if isinstance(value, str)}
    names: list[str] = []
    live: dict[str, Reward] = {}
    for value in values:
        if isinstance(value, str):
            names.append(value)
            continue
        built = as_reward(value)
        numbered = chain([built.name], (f"{built.name}-{i}" for i in count(2)))
        names.append(next(free for free in numbered if free not in taken))
        live[names[-1]] = built
        taken.add(names[-1])
    return names, live


def as_reward(value: object) -> Reward:
    """Return a Reward unchanged, and wrap a callable `f(images, prompts) -> scores` as one.

    Raises:
        ConfigError: the value is neither.
    """
    from raftdiff.reward_models.function import FunctionReward

    if isinstance(value, Reward):
        return value
    if not callable(value):
        raise ConfigError(f"reward: {short_repr(value)} is neither a registered name, nor a callable, nor a Reward")
    function = value.func if isinstance(value, partial) else value
    name = getattr(function, "__name__", type(function).__name__)
    return FunctionReward(value, name=re.sub(r"[^\w.-]", "", name))  # the name of a lambda is <lambda>


def build_reward(
    reward: RewardConfig, *, device: str = "cpu", live: Mapping[str, Reward] | None = None, allow_code: bool = False
) -> WeightedReward:
    """Build a configured reward, with the name that reports show.

    Raises:
        ConfigError: the name or an option is unknown.
    """
    built = (live or {}).get(reward.name)
    if built is None:
        kind, options = resolve_reward_class(reward, device=device, allow_code=allow_code)
        own = get_reward_device(reward)
        built = kind(**options)
        if not isinstance(built, Reward):
            raise ConfigError(f"rewards: {reward.name} is not a Reward; its class must inherit from raftdiff.Reward")
        if own is not None and _differ(own, torch.device(device)):
            built.is_remote = True
    frames = reward.frames or built.frames
    if (built.name, built.frames) != (reward.reported_name, frames):
        built = copy.copy(built)
        built.name, built.frames = reward.reported_name, frames
    return WeightedReward(reward=built, weight=reward.weight)


def resolve_reward_class(
    reward: RewardConfig, *, device: str = "cpu", allow_code: bool = False
) -> tuple[Any, dict[str, object]]:
    """Find the class of a configured reward, and check its options. No weights are loaded.

    Raises:
        ConfigError: the name or an option is unknown.
    """
    kind = REWARDS.load(reward.name, allow_code=allow_code)
    options = ({"device": device} if "device" in inspect.signature(kind).parameters else {}) | reward.options
    return kind, validate_options(kind, options, f"rewards: {reward.name}", page="docs/rewards.md")


def _differ(device: torch.device, other: torch.device) -> bool:
    """Whether these are two devices. One without an index is the same as any of its type."""
    indices = {device.index, other.index} - {None}
    return device.type != other.type or len(indices) > 1
