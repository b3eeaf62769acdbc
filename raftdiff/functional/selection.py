"""Pure functions that select the samples of a round and compute their advantages and weights.

The `select_*` functions take the scored samples of each prompt, as groups. All except the random control rank by a key,
highest first, which is by default the reward minus its penalty. Samples without a reward, or whose key is not finite,
are never selected. Ties go to the earlier group, then to the earlier sample. The result is ordered by group, and by
rank within a group.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Literal, cast

import numpy as np
import scipy  # loads its submodules on first use

from raftdiff.core.types import Example, Group, ScoredSample

logger = logging.getLogger(__name__)

Key = Callable[[ScoredSample], float]
StdScope = Literal["group", "batch"]


def reward_key(scored: ScoredSample) -> float:
    """Return the combined reward of a sample that has one, minus its penalty. This is the default ranking key."""
    assert scored.reward is not None
    return scored.reward - scored.penalty


def rank_group(group: Group, key: Key = reward_key) -> list[ScoredSample]:
    """Sort the samples of a prompt, best first.

    Args:
        group: the scored samples of the prompt.
        key: the value to rank by.

    Returns:
        The samples that have a reward and a finite key. Ties keep their order.
    """
    candidates = [scored for scored in group.samples if _has_finite_key(scored, key)]
    return sorted(candidates, key=key, reverse=True)


def weigh_pairs_by_range(examples: Sequence[Example], groups: Sequence[Group]) -> list[Example]:
    """Multiply the weight of each pair by the range of its prompt's rewards, relative to the largest of the round.

    Selection lets all prompts count the same. That wastes a reward whose gaps mean the same for every prompt: a rare
    class would count no more than a chance difference between two frequent ones.
    """
    ranges = {}
    for group in groups:
        if ranked := rank_group(group):
            ranges[group.prompt.id] = reward_key(ranked[0]) - reward_key(ranked[-1])
    largest_range = max(ranges.values(), default=0.0) or 1.0
    weighted = []
    for example in examples:
        factor = ranges[example.sample.prompt.id] / largest_range if example.others else 1.0
        weighted.append(replace(example, weight=factor * example.weight))
    return weighted


def _has_finite_key(scored: ScoredSample, key: Key) -> bool:
    return scored.reward is not None and math.isfinite(key(scored))


def _rank_groups(groups: Sequence[Group], key: Key = reward_key) -> list[ScoredSample]:
    """Return the samples of all groups in one list: group by group, and best first within each."""
    ranked = []
    for group in groups:
        ranked.extend(rank_group(group, key))
    return ranked


def _keep_top_k(samples: Sequence[ScoredSample], k: int) -> list[ScoredSample]:
    """Return the best k samples in their original order."""
    ranked_indices = sorted(range(len(samples)), key=lambda index: reward_key(samples[index]), reverse=True)
    return [samples[index] for index in sorted(ranked_indices[:k])]


def drop_tied_groups(groups: Sequence[Group], round: int) -> list[Group]:
    """Drop the prompts with several samples whose rewards are all the same, and log their number."""
    kept = [group for group in groups if not _is_tied(group)]
    if num_tied := len(groups) - len(kept):
        logger.info("round %d: skipping %d of %d prompts with equal rewards", round, num_tied, len(groups))
    return kept


def find_tied_prompts(groups: Sequence[Group], examples: Sequence[Example]) -> tuple[str, ...]:
    """Return the ids of the prompts whose samples all have the same reward, and are in none of the examples."""
    tied_groups = [group for group in groups if _is_tied(group)]
    if not tied_groups:  # the examples may be a large data set
        return ()
    trained_ids = {sample.id for example in examples for sample in example.samples}
    return tuple(
        group.prompt.id for group in tied_groups if trained_ids.isdisjoint(scored.sample.id for scored in group.samples)
    )


def _is_tied(group: Group) -> bool:
    rewards = {scored.reward for scored in group.scored}
    return len(group.samples) > 1 and len(rewards) == 1


def find_tied_for_last(groups: Sequence[Group]) -> set[str]:
    """Find the samples that share the lowest reward of their prompt, or of the whole round, with another sample.

    Returns:
        Their ids. These include all samples of a prompt whose samples score the same, unless it has only one.
    """
    tied_ids: set[str] = set()
    for pool in [*map(rank_group, groups), _rank_groups(groups)]:
        lowest = min((cast(float, scored.reward) for scored in pool), default=math.nan)
        last = [scored.sample.id for scored in pool if scored.reward == lowest]
        if len(last) > 1:
            tied_ids.update(last)
    return tied_ids


def select_best_per_group(groups: Sequence[Group], keep: int = 1) -> list[ScoredSample]:
    """Select the best samples of each prompt (RAFT's `local` selection).

    Args:
        groups: the scored samples of each prompt.
        keep: the number of samples to keep for each prompt.

    Returns:
        At most `keep` samples of each prompt.
    """
    selected = []
    for group in groups:
        selected.extend(rank_group(group)[:keep])
    return selected


def select_best_overall(groups: Sequence[Group], keep: int) -> list[ScoredSample]:
    """Select the best `keep` samples of the whole round, regardless of their prompts (RAFT's `global` selection)."""
    return _keep_top_k(_rank_groups(groups), keep)


def select_hybrid(groups: Sequence[Group], keep: int) -> list[ScoredSample]:
    """Select the best sample of each prompt, then the best `keep` of those (the RAFT authors' diffusion notebook)."""
    return _keep_top_k(select_best_per_group(groups), keep)


def select_pareto_front(groups: Sequence[Group]) -> list[ScoredSample]:
    """Select the Pareto front of each prompt: the samples that no other sample dominates.

    A sample dominates another one if it is at least as good in every objective and better in one.
    """
    selected = []
    for group in groups:
        ranked = rank_group(group)
        for scored in ranked:
            if not any(_dominates(other, scored) for other in ranked):
                selected.append(scored)
    return selected


def _dominates(a: ScoredSample, b: ScoredSample) -> bool:
    names = a.objectives.keys() & b.objectives.keys()  # the user's data may lack a column that the prompt has
    is_never_worse = all(a.objectives[name] >= b.objectives[name] for name in names)
    is_ever_better = any(a.objectives[name] > b.objectives[name] for name in names)
    return is_never_worse and is_ever_better


def select_above_global(groups: Sequence[Group], threshold: float) -> list[ScoredSample]:
    """Select by a threshold on rewards that are scaled to [0, 1] over all groups (ReST's `global` rule).

    Args:
        groups: the scored samples of each prompt.
        threshold: in [0, 1). At 0 every sample is kept, even the worst.

    Returns:
        Every sample whose scaled reward is strictly above `threshold`.
    """
    scaled_rewards = min_max_scale(groups)
    ranked = _rank_groups(groups, key=lambda scored: scaled_rewards.get(scored.sample.id, math.nan))
    return [scored for scored in ranked if threshold == 0 or scaled_rewards[scored.sample.id] > threshold]


def min_max_scale(groups: Sequence[Group]) -> dict[str, float]:
    """Scale rewards to [0, 1] by their minimum and maximum over all groups.

    Returns:
        The scaled reward of each sample with a finite reward, by sample id. All are 0 if the rewards are equal.
    """
    rewards = {scored.sample.id: reward_key(scored) for scored in _rank_groups(groups)}
    low = min(rewards.values(), default=0.0)
    high = max(rewards.values(), default=0.0)
    reward_range = (high - low) or 1.0
    return {sample_id: (reward - low) / reward_range for sample_id, reward in rewards.items()}


def select_above_percentile(groups: Sequence[Group], quantile: float) -> list[ScoredSample]:
    """Select the samples above a quantile of their prompt's rewards (ReST's `percentile` rule).

    Args:
        groups: the scored samples of each prompt.
        quantile: in [0, 1], with linear interpolation between samples.

    Returns:
        The samples above the quantile, and at least the best one of each prompt.
    """
    return _select_above_prompt_threshold(groups, lambda rewards: float(np.quantile(rewards, quantile)))


def select_above_interpolation(groups: Sequence[Group], gamma: float) -> list[ScoredSample]:
    """Select the samples above gamma * max + (1 - gamma) * mean of their prompt (ReST's `interpolation` rule).

    Args:
        groups: the scored samples of each prompt.
        gamma: from 0 for the mean reward to 1 for the maximum.

    Returns:
        The samples above the threshold, and at least the best one of each prompt.
    """

    def compute_threshold(rewards: list[float]) -> float:
        return gamma * max(rewards) + (1 - gamma) * math.fsum(rewards) / len(rewards)

    return _select_above_prompt_threshold(groups, compute_threshold)


def _select_above_prompt_threshold(
    groups: Sequence[Group], compute_threshold: Callable[[list[float]], float]
) -> list[ScoredSample]:
    """Select the samples above a threshold that is computed from their prompt's rewards."""
    selected = []
    for group in groups:
        ranked = rank_group(group)
        if not ranked:
            continue
        rewards = [reward_key(scored) for scored in ranked]
        threshold = compute_threshold(rewards)
        above = [scored for scored in ranked if reward_key(scored) > threshold]
        selected.extend(above or ranked[:1])  # keep the best sample, so that no prompt is lost
    return selected


def select_random_per_group(groups: Sequence[Group], keep: int = 1, *, round: int, seed: int) -> list[ScoredSample]:
    """Select random samples of each prompt, as a control. The choice does not depend on the values of the rewards.

    Args:
        groups: the scored samples of each prompt.
        keep: the number of samples to keep for each prompt.
        round: the number of the round, which seeds the choice together with `seed` and the prompt.
        seed: the seed of the run.

    Returns:
        At most `keep` samples of each prompt that have a finite reward, in random order.
    """
    selected = []
    for group in groups:
        candidates = [scored for scored in group.samples if _has_finite_key(scored, reward_key)]
        rng = np.random.default_rng([seed, round, int(group.prompt.id, 16)])
        for index in rng.permutation(len(candidates))[:keep]:
            selected.append(candidates[index])
    return selected


def centered_advantages(groups: Sequence[Group]) -> dict[str, float]:
    """Compute A = r - V(x), where the baseline V(x) is the prompt's mean reward, as in a one-step bandit.

    Returns:
        The advantage of each sample with a finite reward, by sample id.
    """
    advantages = {}
    for group in groups:
        ranked = rank_group(group)
        if not ranked:
            continue
        mean_reward = math.fsum(reward_key(scored) for scored in ranked) / len(ranked)
        for scored in ranked:
            advantages[scored.sample.id] = reward_key(scored) - mean_reward
    return advantages


def group_relative_advantages(groups: Sequence[Group], *, std_scope: StdScope, eps: float) -> dict[str, float]:
    """Compute A = (r - mean) / (std + eps) within each prompt (GRPO, arXiv 2402.03300; Flow-GRPO, arXiv 2505.05470).

    The std is the population std, which divides by K, while trl's divides by K - 1.

    Args:
        groups: the scored samples of each prompt.
        std_scope: `group` for the std of the prompt's rewards, `batch` for that of all rewards of the round.
        eps: added to the std. With `group`, it keeps a prompt whose rewards are nearly equal from getting
            advantages as large as those of other prompts.

    Returns:
        The advantage of each sample with a finite reward, by sample id. It is 0 if a prompt's rewards are all equal.
    """
    centered = centered_advantages(groups)
    all_rewards = [reward_key(scored) for scored in _rank_groups(groups)]
    advantages: dict[str, float] = {}
    for group in groups:
        rewards = {scored.sample.id: reward_key(scored) for scored in rank_group(group)}
        if len(set(rewards.values())) <= 1:
            advantages.update(dict.fromkeys(rewards, 0.0))
            continue
        std = float(np.std(all_rewards if std_scope == "batch" else list(rewards.values())))
        for sample_id in rewards:
            advantages[sample_id] = centered[sample_id] / (std + eps)
    return advantages


def compute_gae(rewards: Sequence[float], values: Sequence[float], *, gamma: float, gae_lambda: float) -> list[float]:
    """Compute generalized advantage estimates for the tokens of one completion (arXiv 1506.02438, eq. 16).

        A_t = sum_k (gamma lambda)^k delta_{t+k},   delta_t = r_t + gamma V_{t+1} - V_t

    Args:
        rewards: the reward r of each token, [T].
        values: the value V of each token, [T]. The value after the last token is 0.
        gamma: the discount factor, 0 to 1.
        gae_lambda: lambda, 0 to 1.

    Returns:
        The advantage of each token, [T].
    """
    advantages = []
    advantage = 0.0
    next_value = 0.0
    for reward, value in zip(reversed(rewards), reversed(values), strict=True):
        delta = reward + gamma * next_value - value
        advantage = delta + gamma * gae_lambda * advantage
        advantages.append(advantage)
        next_value = value
    return advantages[::-1]


def whiten(rows: Sequence[Sequence[float]]) -> list[np.ndarray]:
    """Standardize values by the mean and the population std of all rows together.

    Args:
        rows: at least one sequence, of any lengths.

    Returns:
        The standardized rows. All values are 0 if they were equal.
    """
    all_values = np.concatenate(rows)
    mean = all_values.mean()
    std = all_values.std()
    return [(np.array(row) - mean) / (std + 1e-8) for row in rows]


def vmpo_weights(advantage_N: Sequence[float], epsilon: float) -> list[float]:
    """Compute the sample weights of V-MPO (arXiv 1909.12238).

    Args:
        advantage_N: the advantages A, [N].
        epsilon: the KL bound in nats. See `vmpo_temperature`.

    Returns:
        The weights [N]: softmax(A / eta) over the top half by advantage, scaled to a mean of 1, and 0 for the others.
        If N is odd, the median is in the top half.
    """
    num_top = (len(advantage_N) + 1) // 2
    top_indices = np.argsort(-np.array(advantage_N), kind="stable")[:num_top]
    top_advantages = [advantage_N[index] for index in top_indices]
    temperature = vmpo_temperature(top_advantages, epsilon)
    weight_N = np.zeros(len(advantage_N))
    weight_N[top_indices] = scipy.special.softmax(np.array(top_advantages) / temperature) * num_top
    return weight_N.tolist()


def vmpo_temperature(advantage_N: Sequence[float], epsilon: float) -> float:
    """Find the temperature eta that minimizes V-MPO's dual, eta * epsilon + eta * log mean exp(A / eta).

    Args:
        advantage_N: the advantages A, [N].
        epsilon: the KL divergence of softmax(A / eta) from the uniform distribution at the optimum, in nats.

    Returns:
        The temperature, between 0.001 and 1000 times the range of A. It is 1 if all advantages are equal.
    """
    shifted_N = np.array(advantage_N) - max(advantage_N)  # changes the dual only by a constant
    advantage_range = -shifted_N.min()
    if not advantage_range:
        return 1.0

    def dual(log_scale: float) -> float:
        eta = advantage_range * math.exp(log_scale)
        return float(eta * (epsilon + scipy.special.logsumexp(shifted_N / eta) - math.log(len(shifted_N))))

    bound = math.log(1000)
    result = scipy.optimize.minimize_scalar(dual, bounds=(-bound, bound), method="bounded")
    return float(advantage_range * math.exp(result.x))


def compute_mix_counts(num_selected: int, pools: Sequence[tuple[int, float]]) -> list[int]:
    """Compute how many examples of other pools to mix into the examples of a round.

    Args:
        num_selected: the number of examples that were selected from the round's samples.
        pools: (size, fraction of the final mix) for each pool. The fraction of an empty pool goes to the selected
            examples.

    Returns:
        The number of examples to draw from each pool.
    """
    selected_fraction = 1 - sum(fraction for size, fraction in pools if size)
    counts = []
    for size, fraction in pools:
        exact_count = num_selected * fraction / selected_fraction if size else 0
        counts.append(int(exact_count + 0.5))  # rounds halves up, unlike `round`
    return counts
