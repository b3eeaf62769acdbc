"""Build rewards from names, functions and settings."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, cast

import torch

from raftdiff.config.schema import PREFERENCE_REWARD, REFERENCE_REWARD, RewardConfig, RunConfig
from raftdiff.core.class_reward import ClassReward
from raftdiff.core.errors import ConfigError, RaftdiffError, short_repr
from raftdiff.core.references import ReferenceReward
from raftdiff.core.registry import REWARDS, validate_options
from raftdiff.core.reward import ModelSize, PromptRequirement, Reward, WeightedReward

from .devices import get_reward_device

BUILTINS_WITH_TARGETS = {"balance"}
"""The built-in rewards that `declares_targets`. Importing them to ask would take longer than all of `raftdiff plan`."""


def list_weighted_rewards(reward: object) -> tuple[list[object], list[float]]:
    """Unpack the `reward` argument of `align` and `best_of`."""
    if isinstance(reward, Mapping):
        return list(reward.keys()), list(reward.values())
    rewards = list(reward) if isinstance(reward, list | tuple) else [reward]
    return rewards, [1.0] * len(rewards)


def assign_reward_names(values: Sequence[object]) -> tuple[list[str], dict[str, Reward]]:
    """Name each reward. Callables and Reward objects whose name is taken get a suffix: `-2`, `-3`, ...

    Returns:
        The names in order, and the Reward objects of all values that are not registered names, by name.

    Raises:
        ConfigError: a value is neither a registered name, nor a callable, nor a Reward.
    """
    taken = {value for value in values if isinstance(value, str)}
    taken.add(PREFERENCE_REWARD)  # with this name, a run would read its data as votes
    names: list[str] = []
    reward_objects: dict[str, Reward] = {}
    for value in values:
        if isinstance(value, str):
            names.append(value)
            continue
        reward = as_reward(value)
        name = reward.name
        number = 1
        while name in taken:
            number += 1
            name = f"{reward.name}-{number}"
        names.append(name)
        taken.add(name)
        reward_objects[name] = reward
    return names, reward_objects


def as_reward(value: object) -> Reward:
    """Convert a value to a Reward.

    Raises:
        ConfigError: the value is neither a Reward nor a callable.
    """
    from raftdiff.reward_models.function import FunctionReward

    if isinstance(value, Reward):
        return value
    if not callable(value):
        raise ConfigError(f"reward: {short_repr(value)} is neither a registered name, nor a callable, nor a Reward")
    return FunctionReward(value)


def build_reward(
    reward: RewardConfig,
    *,
    run_config: RunConfig | None = None,
    device: str = "cpu",
    reward_objects: Mapping[str, Reward] | None = None,
    columns: Collection[str] = (),
    allow_code: bool = False,
) -> WeightedReward:
    """Build a reward from its configuration.

    Args:
        reward: the name, weight and options of the reward.
        run_config: the run that the reward belongs to, if any, which provides its example images and votes.
        device: the device for its models and for the images of a `DifferentiableFunction`, unless its options name
            another.
        reward_objects: existing Reward objects by name, used instead of registered ones. They are not modified.
        columns: the columns of the prompts that it will get, see `FunctionReward.with_columns`.
        allow_code: whether names like `module:Class` may be imported.

    Raises:
        ConfigError: the name or an option is unknown, the device is unavailable, or the class is not a Reward.
    """
    from raftdiff.reward_models.function import DifferentiableFunction, FunctionReward

    instance = find_reward_object(reward, reward_objects or {}, allow_code=allow_code)
    if isinstance(instance, DifferentiableFunction):
        instance = instance.to(device)
    if isinstance(instance, FunctionReward) and columns:
        instance = instance.with_columns(columns)
    if isinstance(instance, ReferenceReward):
        instance = copy.copy(instance)  # a run sets its baseline
    if instance is None:
        if run_config is not None:
            reward = bind_to_run(run_config, reward)
        reward_class, options = resolve_reward_class(reward, device=device, allow_code=allow_code)
        reward_device = get_reward_device(reward)
        instance = reward_class(**options)
        if reward_device is not None and not _is_same_device(reward_device, torch.device(device)):
            instance.is_on_other_device = True
    if instance.name != reward.reported_name:
        instance = copy.copy(instance)
        instance.name = reward.reported_name
    return WeightedReward(reward=instance, weight=reward.weight)


def find_reward_object(
    reward: RewardConfig, reward_objects: Mapping[str, Reward], *, allow_code: bool = False
) -> Reward | None:
    """Return the reward that a name refers to, or None if that is a class, which `resolve_reward_class` handles.

    The options of a function are passed to it as keyword arguments.

    Raises:
        ConfigError: the name or an option is unknown.
    """
    if reward.name in reward_objects:
        return as_reward(reward_objects[reward.name])
    target = REWARDS.load(reward.name, allow_code=allow_code)
    if inspect.isclass(target):
        return None
    if not reward.options:
        return as_reward(target)
    if isinstance(target, Reward):
        raise ConfigError(f"rewards: {reward.name} is a {type(target).__name__}, which takes no options; remove them")
    try:
        inspect.signature(target).bind_partial(**reward.options)
    except TypeError as error:
        raise ConfigError(f"rewards: {reward.name} does not take these options ({error})") from None
    return as_reward(partial(target, **reward.options))


def bind_to_run(config: RunConfig, reward: RewardConfig) -> RewardConfig:
    """Give a reward the example images or the fitted preference model of a run, if it has none of its own.

    Raises:
        ConfigError: the reward needs examples or votes, and the run has none.
    """
    if reward.uses_run_votes:
        if config.data is None or not config.data.path:
            raise ConfigError(f"the reward {reward.name} needs the option 'path', or votes in data.path to learn from")
        return reward.model_copy(update={"options": reward.options | {"path": str(config.paths.reward)}})
    if not reward.uses_run_references:
        return reward
    if config.references is None:
        raise ConfigError(
            f"the reward {REFERENCE_REWARD} needs example images: give their folder with --references FOLDER to train, "
            f"or with --option {reward.reported_name}.references=FOLDER to evaluate, or drop them into the app"
        )
    is_held_out = reward not in config.rewards and config.references.eval_fraction > 0
    defaults = {"references": config.references.model_dump(), "split": "held-out" if is_held_out else "train"}
    return reward.model_copy(update={"options": defaults | reward.options})


def resolve_reward_class(
    reward: RewardConfig, *, device: str = "cpu", allow_code: bool = False
) -> tuple[Any, dict[str, Any]]:
    """Look up the class of a reward and validate its options, without loading weights.

    Raises:
        ConfigError: the name or an option is unknown, or the class is not a Reward.
    """
    reward_class = REWARDS.load(reward.name, allow_code=allow_code)
    if not issubclass(reward_class, Reward):
        raise ConfigError(f"rewards: {reward.name} is not a Reward; its class must inherit from raftdiff.Reward")
    options: dict[str, object] = {}
    if "device" in inspect.signature(reward_class).parameters:
        options["device"] = device
    options.update(reward.options)
    return reward_class, validate_options(reward_class, options, f"rewards: {reward.name}", page="docs/rewards.md")


def declares_targets(reward: object) -> bool:
    """Return whether a reward, or the class of one, has target shares."""
    reward_class = reward if inspect.isclass(reward) else type(reward)
    return issubclass(reward_class, ClassReward) and bool(cast(ClassReward, reward).targets)


def trains_on_shares(config: RunConfig, reward_objects: Mapping[str, Reward], *, allow_code: bool) -> bool:
    """Return whether a reward with a weight has target shares, without building it. Unknown rewards have none."""

    def counts_shares(name: str) -> bool:
        if name in reward_objects:
            return declares_targets(reward_objects[name])
        if REWARDS.is_builtin(name):
            return name in BUILTINS_WITH_TARGETS
        try:
            return declares_targets(REWARDS.load(name, allow_code=allow_code))
        except RaftdiffError:  # saved settings must resolve without their code; `check_rewards` reports this
            return False

    return any(counts_shares(reward.name) for reward in config.rewards if reward.weight)


def list_model_sizes(reward: RewardConfig) -> list[ModelSize]:
    """Return the sizes that a reward declares with its options. Empty unless it is registered."""
    if reward.name not in REWARDS.names():
        return []
    reward_class = REWARDS.load(reward.name)
    if not (inspect.isclass(reward_class) and issubclass(reward_class, Reward)):
        return []
    return reward_class.list_model_sizes(_add_default_options(reward_class, reward.options))


def get_requirement(
    config: RunConfig,
    reward: RewardConfig,
    reward_objects: Mapping[str, Reward],
    columns: Collection[str],
    *,
    allow_code: bool,
) -> PromptRequirement | None:
    """Return what a reward of a run needs of a prompt, without loading its weights."""
    from raftdiff.reward_models.function import FunctionReward

    instance = find_reward_object(reward, reward_objects, allow_code=allow_code)
    if isinstance(instance, FunctionReward) and columns:
        instance = instance.with_columns(columns)
    if instance is not None:
        return instance.requirement
    reward_class, options = resolve_reward_class(bind_to_run(config, reward), allow_code=allow_code)
    return reward_class.get_requirement(_add_default_options(reward_class, options))


def _add_default_options(reward_class: type, options: Mapping[str, object]) -> dict[str, object]:
    parameters = inspect.signature(reward_class).parameters.values()
    defaults = {
        parameter.name: parameter.default for parameter in parameters if parameter.default is not parameter.empty
    }
    return {**defaults, **options}


def _is_same_device(first: torch.device, second: torch.device) -> bool:
    """Compare two devices. A device without an index matches any device of its type."""
    if first.type != second.type:
        return False
    return first.index is None or second.index is None or first.index == second.index
