"""Best-of-N: generate N candidates for each image and keep the one with the highest reward. Nothing is trained.

How far this moves the model is bounded: KL(best of N || model) <= log N - (N - 1)/N (arXiv 2009.01325; proved to be an
upper bound in arXiv 2401.01879).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any

import torch

from raftdiff.config.loading import validate_settings
from raftdiff.config.sections import PruningStage, RewardConfig
from raftdiff.core.errors import ScoringError
from raftdiff.core.policy import Sampler
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import Group, Modality, Prompt, Sample, ScoredSample
from raftdiff.functional.intervals import paired_interval
from raftdiff.functional.selection import reward_key, select_best_per_group
from raftdiff.loop.scoring import check_rewards, score_samples
from raftdiff.pipelines.diffusion.search import BestOfNPipeline, check_num_candidates
from raftdiff.runtime.hub_kernels import block_hub_kernels
from raftdiff.runtime.terminal import Table

from .devices import get_default_device
from .rewards import assign_reward_names, build_reward

COMBINED = "combined"


@block_hub_kernels()
def best_of(
    pipeline: Any, reward: str | Callable | Reward | Mapping[Any, float] = "clip", n: int = 8, *, batch_size: int = 1
) -> BestOfNPipeline:
    """Wrap a diffusers pipeline so that it returns the best of n images instead of one.

        best = raftdiff.best_of(pipe, "clip", n=8)
        image = best("a red circle", num_inference_steps=25).images[0]

    Args:
        pipeline: any text-to-image pipeline, on its device.
        reward: a registered name, a callable `f(images, prompts) -> scores` for PIL images, a Reward, or a mapping from
            any of these to weights, combined as in `score_candidates`.
        n: number of candidates for each image, 2 or more.
        batch_size: number of candidates of an image in one call of the pipeline.

    Raises:
        ConfigError: a name is unknown, or n is out of range.
    """
    check_num_candidates(n)
    weighted = list(reward.items()) if isinstance(reward, Mapping) else [(reward, 1.0)]
    names, live = assign_reward_names([value for value, _ in weighted])
    plain = [{"name": name, "weight": weight} for name, (_, weight) in zip(names, weighted, strict=True)]
    configs = [validate_settings(RewardConfig, settings, where="best_of()") for settings in plain]
    rewards = [build_reward(config, device=get_default_device(), live=live) for config in configs]
    return BestOfNPipeline(pipeline, CombinedReward(rewards), n, batch_size=batch_size)


class CombinedReward(Reward):
    """The combined reward of `score_candidates` as a single Reward. Samples on which a reward fails have none."""

    name = "ranking"
    modality: Modality = "image"

    def __init__(self, rewards: Sequence[WeightedReward]):
        check_rewards(rewards)
        self._rewards = rewards

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each sample, float32 [B], NaN if a reward fails on it. Raises ScoringError if all fail."""
        return torch.tensor(
            [math.nan if s.reward is None else s.reward for s in score_candidates(samples, self._rewards)]
        )


def score_candidates(samples: Sequence[Sample], rewards: Sequence[WeightedReward]) -> list[ScoredSample]:
    """Score the samples with the reward to rank them by.

    For one reward, that is its raw value. For several, it is the weighted mean of their values, each standardized over
    all the samples.

    Raises:
        ConfigError: two rewards have the same name, or none has a weight.
        ScoringError: no sample could be scored.
    """
    total = sum(abs(weighted.weight) for weighted in rewards) or 1.0
    shares = [replace(weighted, weight=weighted.weight / total) for weighted in rewards]
    # The images are already generated, so keep all that can be scored, however many fail.
    scored = score_samples(samples, shares, combine="standardized" if len(rewards) > 1 else "sum", max_failed=1.0)
    if all(s.reward is None for s in scored):
        flaws = [f"the first flaw: {s.invalid_reason}" for s in samples if s.invalid_reason]
        reason = flaws[0] if flaws else "the warnings contain the error of each reward"
        raise ScoringError(f"none of the {len(samples)} candidates could be scored; {reason}")
    return scored


def generate_candidates(
    sampler: Sampler,
    prompts: Sequence[Prompt],
    rewards: Sequence[WeightedReward],
    *,
    n: int,
    seeds: int,
    first_seed: int = 0,
    pruning: Sequence[PruningStage] = (),
) -> list[Group]:
    """Generate `seeds` groups of n ranked candidates for each prompt.

    The k-th group of a prompt has the seeds first_seed + k * n to first_seed + k * n + n - 1.

    Args:
        pruning: when to prune candidates before they are finished.

    Raises:
        ConfigError, ScoringError: as in `score_candidates`, or n is out of range.
    """
    check_num_candidates(n)
    jobs = [(prompt, first_seed + i) for prompt in prompts for i in range(seeds * n)]
    if pruning:
        samples = _finish_the_best(sampler, jobs, rewards, n, seeds, pruning)
    else:
        samples = sampler.sample([prompt for prompt, _ in jobs], [seed for _, seed in jobs])
    scored = score_candidates([replace(sample, latents=None) for sample in samples], rewards)
    rows = [scored[start : start + n] for start in range(0, len(scored), n)]
    return [Group(prompt=row[0].sample.prompt, samples=tuple(row)) for row in rows]


def _finish_the_best(
    sampler: Sampler,
    jobs: Sequence[tuple[Prompt, int]],
    rewards: Sequence[WeightedReward],
    n: int,
    seeds: int,
    pruning: Sequence[PruningStage],
) -> list[Sample]:
    """Generate the samples of `jobs`, whose candidates are compared in groups of n."""

    def reward_of(previews: Sequence[Sample]) -> list[float | None]:
        try:
            return [scored.reward for scored in score_candidates(previews, rewards)]
        except ScoringError:  # of these candidates; others may be scored
            return [None] * len(previews)

    samples: dict[int, Sample] = {}
    for k in range(seeds):  # the groups of one prompt must not be compared with each other
        rows = [start + i for start in range(k * n, len(jobs), seeds * n) for i in range(n)]
        found = sampler.sample_best(
            [jobs[row][0] for row in rows], [jobs[row][1] for row in rows], pruning=pruning, rank=reward_of
        )
        samples |= zip(rows, found, strict=True)
    return [samples[row] for row in range(len(jobs))]


@dataclass(frozen=True, kw_only=True)
class BestCandidate:
    """The best sample of a group, with the group.

    BestCandidate(scored=<ScoredSample>, group=<Group>)
    """

    scored: ScoredSample
    group: Group

    @property
    def record(self) -> dict[str, object]:
        """The fields for metadata.jsonl: the scores of the sample, and statistics of the group's rewards."""
        rewards = [reward_key(s) for s in self.group.scored]
        return {
            "scores": dict(self.scored.parts),
            "reward": reward_key(self.scored),
            "candidates": len(self.group.samples),
            "scored": len(rewards),
            "mean_reward": fmean(rewards),
            "worst_reward": min(rewards),
        }


def select_best(groups: Sequence[Group]) -> list[BestCandidate]:
    """Choose the best sample of each group. Groups in which no sample has a reward are skipped."""
    return [BestCandidate(scored=scored, group=group) for group in groups for scored in select_best_per_group([group])]


def compute_kl_bound(n: int) -> float:
    """Upper bound of KL(best of n || model) in nats: log n - (n - 1)/n.

    >>> round(compute_kl_bound(8), 3)
    1.204
    """
    return math.log(n) - (n - 1) / n


def build_results_table(winners: Sequence[BestCandidate]) -> Table:
    """Compare the mean of all candidates with the mean of the best ones, for each reward.

    If there are several, the last row is for the combined reward. The interval is that of the gain, over prompts.
    """
    comparison = Table("reward", "mean of all", "mean of the best", "gain", "95% interval")
    prompts = [one.group.prompt.id for one in winners]
    names = list(winners[0].scored.parts)
    for name in [*names, COMBINED] if len(names) > 1 else names:
        top = [_read_reward(one.scored, name) for one in winners]
        every = [fmean(_read_reward(scored, name) for scored in one.group.scored) for one in winners]
        gain = paired_interval([t - e for t, e in zip(top, every, strict=True)], prompts)
        interval = f"{gain.low:.4g} to {gain.high:.4g}" if gain.count > 1 else "one prompt: none"
        mean = round(fmean(every), 9) + 0.0  # standardized values have a mean of 0, up to rounding errors
        comparison.add_row(name, f"{mean:.4g}", f"{fmean(top):.4g}", f"{gain.mean:+.4g}", interval)
    return comparison


def _read_reward(scored: ScoredSample, name: str) -> float:
    return reward_key(scored) if name == COMBINED else scored.parts.get(name, math.nan)


def format_summary(groups: Sequence[Group]) -> str:
    """Describe in one line the number of candidates, those without a score, and the KL bound."""
    n = len(groups[0].samples)
    pruned = sum(scored.sample.pruned is not None for group in groups for scored in group.samples)
    failed = sum(n - len(group.scored) for group in groups) - pruned
    empty = sum(not group.scored for group in groups)
    parts = [f"best of {n}, {len(groups)} times: {n * len(groups)} candidates"]
    if pruned:
        parts.append(f"{pruned} pruned before they were finished")
    if failed:
        parts.append(f"{failed} without a score")
    if empty:
        parts.append(f"{empty} of {len(groups)} images skipped because no candidate has a score")
    bound = f"KL(best of {n} || model) <= log {n} - {n - 1}/{n} = {compute_kl_bound(n):.3f} nats"
    return f"{', '.join(parts)}; {bound}"
