"""Collect the rewards and the prompts that mixes of several LoRAs are judged by, from all their runs."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from raftdiff.assembly.prompts import build_prompts
from raftdiff.assembly.rewards import bind_to_run
from raftdiff.config.schema import RewardConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt

from .lora_source import LoraSource, name_sources


class _Use(NamedTuple):
    """A reward of a run, or of the caller."""

    reward: RewardConfig
    owner: str
    is_trained: bool

    @property
    def measure(self) -> str:
        """Equal for rewards that give the same scores."""
        return json.dumps([self.reward.name, self.reward.options], sort_keys=True, default=str)

    @property
    def goal(self) -> tuple[str, bool]:
        """Equal for rewards that ask for the same."""
        return self.measure, self.reward.weight > 0


def collect_rewards(
    sources: Sequence[LoraSource], given: Sequence[RewardConfig], given_held_out: Sequence[RewardConfig]
) -> tuple[list[RewardConfig], list[RewardConfig]]:
    """Return the goals of a mix, and the rewards that must not fall.

    The goals are the rewards that tell the runs apart, and the caller's. One that all runs train on, such as CLIP,
    only protects something, and joins their held-out rewards. Each counts once, and with the weight 1 or -1.

    Raises:
        ConfigError: there is no goal.
    """
    uses = []
    runs = {name: source.run.config for name, source in zip(name_sources(sources), sources, strict=True) if source.run}
    for owner, config in runs.items():
        for reward in (*config.rewards, *config.evaluation.held_out_rewards):
            uses.append(_Use(bind_to_run(config, reward), owner, reward in config.rewards and reward.weight != 0))
    trained = [use for use in uses if use.is_trained]
    num_owners = Counter(goal for goal, _ in {(use.goal, use.owner) for use in trained})
    distinct = [use for use in trained if num_owners[use.goal] < len(runs)]
    goals = distinct if len({use.goal for use in distinct}) >= 2 else trained
    goals = [*goals, *(_Use(reward, "given", True) for reward in given if reward.weight)]
    if not goals:
        raise ConfigError("these LoRAs have no rewards of their own: add --reward (in Python, reward=...)")

    uses += [_Use(reward, "given", False) for reward in (*given, *given_held_out)]
    goal_by_key: dict[tuple[str, bool], _Use] = {}
    for use in goals:
        goal_by_key.setdefault(use.goal, use)
    check_by_measure: dict[str, _Use] = {}
    for use in sorted(uses, key=lambda use: use.reward.weight == 0):
        if all(use.measure != goal.measure for goal in goals):
            check_by_measure.setdefault(use.measure, use)
    rewards = _label_rewards([*goal_by_key.values(), *check_by_measure.values()])
    return rewards[: len(goal_by_key)], rewards[len(goal_by_key) :]


def _label_rewards(uses: Sequence[_Use]) -> list[RewardConfig]:
    """Give each reward the weight 1, -1 or 0, and add its run to a name that several have."""
    counts = Counter(use.reward.reported_name for use in uses)
    rewards = []
    for reward, owner, _ in uses:
        label = reward.label if counts[reward.reported_name] == 1 else f"{reward.reported_name}-{owner}"
        sign = float((reward.weight > 0) - (reward.weight < 0))
        rewards.append(reward.model_copy(update={"label": label, "weight": sign}))
    return rewards


def collect_prompts(sources: Sequence[LoraSource]) -> list[Prompt]:
    """Return the held-out prompts of all runs. Raises ConfigError if there are only files."""
    prompts: dict[str, Prompt] = {}
    for source in sources:
        if source.run:
            _, held_out = build_prompts(source.run.config, source.pipeline, trains=False)
            prompts |= {prompt.id: prompt for prompt in held_out}
    if not prompts:
        raise ConfigError("name the prompts to evaluate on with --prompts (in Python, prompts=...)")
    return list(prompts.values())
