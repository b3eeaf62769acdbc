"""Best-of-N: generate N candidates for each image and keep the one with the highest reward. Nothing is trained."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import Any

from raftdiff.config.loading import validate_settings
from raftdiff.config.schema import ModelConfig, RewardConfig
from raftdiff.core.policy import Sampler
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import Group, Prompt, ScoredSample
from raftdiff.functional.best_of_n import check_num_candidates, find_best_in_groups
from raftdiff.functional.selection import reward_key
from raftdiff.pipelines.diffusion.search import BestOfNPipeline
from raftdiff.reward_models.combined import score_candidates
from raftdiff.reward_models.scoring import check_rewards
from raftdiff.runtime.network.hub_kernels import block_hub_kernels

from .build import load_model
from .devices import get_default_device
from .rewards import assign_reward_names, build_reward, list_weighted_rewards


@block_hub_kernels()
def best_of(
    pipeline: Any,
    reward: str | Callable | Reward | Sequence[Any] | Mapping[Any, float] = "clip",
    n: int = 8,
    *,
    batch_size: int = 1,
    allow_code: bool = False,
) -> BestOfNPipeline:
    """Wrap a diffusers pipeline so that it returns the best of n images instead of one.

        best = raftdiff.best_of(pipe, "clip", n=8)
        image = best("a red circle", num_inference_steps=25).images[0]

    Args:
        pipeline: any text-to-image pipeline, on its device. Or the Hub id, folder or file of one, to load it.
        reward: a registered name, a callable `f(images, prompts) -> scores` for PIL images, a Reward, a list of
            these, or a mapping to weights, combined as in `score_candidates`.
        n: number of candidates for each image, 2 or more.
        batch_size: number of candidates of an image in one call of the pipeline.
        allow_code: whether names like `file.py:function` may be imported.

    Returns:
        A wrapper that is called like the pipeline.

    Raises:
        ConfigError: a name is unknown, or n is out of range.
        WeightsError: the named model cannot be loaded.
    """
    check_num_candidates(n)
    values, weights = list_weighted_rewards(reward)
    names, reward_objects = assign_reward_names(values)
    configs = []
    for name, weight in zip(names, weights, strict=True):
        configs.append(validate_settings(RewardConfig, {"name": name, "weight": weight}, where="best_of()"))
    device = get_default_device()
    build = partial(build_reward, device=device, reward_objects=reward_objects, allow_code=allow_code)
    rewards = [build(config) for config in configs]
    check_rewards(rewards)
    if isinstance(pipeline, str | os.PathLike):
        pipeline = load_model(ModelConfig(path=os.fspath(pipeline)), device)
    return BestOfNPipeline(pipeline, partial(score_candidates, rewards=rewards), n, batch_size=batch_size)


def generate_candidates(
    sampler: Sampler,
    prompts: Sequence[Prompt],
    rewards: Sequence[WeightedReward],
    *,
    n: int,
    groups_per_prompt: int,
    first_seed: int = 0,
) -> list[Group]:
    """Generate and score groups of n candidates for each prompt.

    Args:
        sampler: the model to sample from.
        prompts: the prompts.
        rewards: the rewards to rank by, see `score_candidates`.
        n: number of candidates in each group, 2 or more.
        groups_per_prompt: number of groups for each prompt.
        first_seed: the k-th group of a prompt has the seeds first_seed + k * n to first_seed + k * n + n - 1.

    Returns:
        The groups, ordered by prompt and then by seed. Their samples have no latents.

    Raises:
        ConfigError: n is less than 2, two rewards have the same name, or none has a weight.
        ScoringError: no candidate could be scored.
    """
    check_num_candidates(n)
    seeds = list(range(first_seed, first_seed + groups_per_prompt * n))
    samples = sampler.sample([prompt for prompt in prompts for _ in seeds], seeds * len(prompts))
    scored = score_candidates([replace(sample, latents=None) for sample in samples], rewards)
    groups = []
    for start in range(0, len(scored), n):
        candidates = tuple(scored[start : start + n])
        groups.append(Group(prompt=candidates[0].sample.prompt, samples=candidates))
    return groups


@dataclass(frozen=True, kw_only=True)
class BestCandidate:
    """The best sample of a group.

    Attributes:
        scored: the sample with the highest reward.
        group: all candidates, including this one.
    """

    scored: ScoredSample
    group: Group

    @property
    def record(self) -> dict[str, object]:
        """The fields for metadata.jsonl: the scores of the sample, and statistics of the group's rewards."""
        rewards = [reward_key(scored) for scored in self.group.scored]
        return {
            "scores": dict(self.scored.scores),
            "reward": reward_key(self.scored),
            "candidates": len(self.group.samples),
            "scored": len(rewards),
            "mean_reward": fmean(rewards),
            "worst_reward": min(rewards),
        }


def select_best(groups: Sequence[Group]) -> list[BestCandidate]:
    """Select the sample with the highest reward in each group, in order. Groups without any reward are skipped."""
    winners = []
    for group in groups:
        if group.scored:
            [best] = find_best_in_groups([scored.reward for scored in group.samples], len(group.samples))
            winners.append(BestCandidate(scored=group.samples[best], group=group))
    return winners
