"""Choose samples of a round and weight them, with pure functions.

Selections take scored groups and return the samples that they choose. All except the random control rank by `key`, the
highest first; the default key is the reward. Samples without a reward, or whose key is not finite, are never chosen.
Ties go to the earlier group, then to the smaller k. The result is in the order of the groups, and by rank within a
group.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Literal

import numpy as np
from scipy.optimize import minimize_scalar
from scipy.special import logsumexp, ndtri, softmax

from raftdiff.core.types import Group, ScoredSample

Key = Callable[[ScoredSample], float]
StdScope = Literal["group", "batch"]


def reward_key(scored: ScoredSample) -> float:
    """The combined reward. The sample must have one."""
    assert scored.reward is not None
    return scored.reward


def make_kl_regularized_key(beta: float) -> Key:
    """Rank by r - beta * log(p_current(y|x) / p_reference(y|x)), RAFT's KL-regularized ranking (arXiv 2304.06767)."""
    return lambda scored: reward_key(scored) - beta * scored.log_ratio


def rank_group(group: Group, key: Key = reward_key) -> list[ScoredSample]:
    """The samples of a group that have a finite key, the best first."""
    return sorted((s for s in group.samples if _has_finite(s, key)), key=key, reverse=True)  # stable: ties stay by k


def select_best_per_group(groups: Sequence[Group], keep: int = 1, *, key: Key = reward_key) -> list[ScoredSample]:
    """RAFT's `local` selection: the best `keep` samples of each prompt."""
    return [scored for group in groups for scored in rank_group(group, key)[:keep]]


def select_best_overall(groups: Sequence[Group], keep: int, *, key: Key = reward_key) -> list[ScoredSample]:
    """RAFT's `global` selection: the best `keep` samples of the whole round, whatever their prompts."""
    return _best([scored for group in groups for scored in rank_group(group, key)], keep, key)


def select_hybrid(groups: Sequence[Group], keep: int, *, key: Key = reward_key) -> list[ScoredSample]:
    """The best sample of each prompt, then the best `keep` of those (the RAFT authors' diffusion notebook)."""
    return _best(select_best_per_group(groups, key=key), keep, key)


def select_pareto_front(groups: Sequence[Group]) -> list[ScoredSample]:
    """The samples of each prompt that no other sample dominates.

    A sample dominates another one if it is at least as good in every objective and better in one. Samples that miss a
    floor are only considered if all samples of the prompt miss one.
    """
    chosen = []
    for group in groups:
        ranked = rank_group(group)
        candidates = [scored for scored in ranked if not scored.missed_floors] or ranked
        chosen += [s for s in candidates if not any(_dominates(other, s) for other in candidates)]
    return chosen


def _dominates(a: ScoredSample, b: ScoredSample) -> bool:
    pairs = [(a.objectives[name], b.objectives[name]) for name in b.objectives]
    return all(x >= y for x, y in pairs) and any(x > y for x, y in pairs)


def select_above_threshold(groups: Sequence[Group], threshold: float, *, key: Key = reward_key) -> list[ScoredSample]:
    """Every sample whose key is above `threshold` (the filter of ReST, arXiv 2308.08998)."""
    return [scored for group in groups for scored in rank_group(group, key) if key(scored) > threshold]


def select_above_global(groups: Sequence[Group], threshold: float) -> list[ScoredSample]:
    """ReST's `global` rule: every sample whose reward, `min_max_scale` over all groups, is above `threshold`.

    `threshold` is 0 to below 1. At 0 every sample is kept, even the worst.
    """
    scaled_reward = min_max_scale(groups)
    return select_above_threshold(groups, threshold or -math.inf, key=lambda scored: scaled_reward[scored.sample.id])


def min_max_scale(groups: Sequence[Group]) -> dict[str, float]:
    """Map each sample id to its reward, scaled to [0, 1] over all groups together. 0 if all rewards are equal."""
    reward_of = {scored.sample.id: reward_key(scored) for group in groups for scored in rank_group(group)}
    low = min(reward_of.values(), default=0.0)
    spread = max(reward_of.values(), default=0.0) - low or 1.0
    return {sample_id: (reward - low) / spread for sample_id, reward in reward_of.items()}


def select_above_percentile(groups: Sequence[Group], share: float) -> list[ScoredSample]:
    """ReST's `percentile` rule: the samples above the quantile `share` of their prompt's rewards.

    `share` is 0 to 1. The quantile is linear between samples. Candidates that were pruned count as worse than
    all others.
    """
    return _above_prompt_threshold(groups, lambda rewards: float(np.quantile(rewards, share)))


def select_above_interpolation(groups: Sequence[Group], gamma: float) -> list[ScoredSample]:
    """ReST's `interpolation` rule: the samples above gamma * max + (1 - gamma) * mean of their prompt's rewards."""
    return _above_prompt_threshold(groups, lambda r: gamma * max(r) + (1 - gamma) * math.fsum(r) / len(r))


def _above_prompt_threshold(
    groups: Sequence[Group], threshold_of: Callable[[list[float]], float]
) -> list[ScoredSample]:
    """The samples above a threshold that is computed from their prompt's rewards. The best one is always kept, so that
    no prompt is lost."""
    chosen = []
    for group in groups:
        if ranked := rank_group(group):
            rewards = [reward_key(scored) for scored in ranked]
            pruned = sum(scored.sample.pruned is not None for scored in group.samples)
            threshold = threshold_of(rewards + [min(rewards) - 1] * pruned)
            chosen += [scored for scored in ranked if reward_key(scored) > threshold] or ranked[:1]
    return chosen


def select_random_per_group(groups: Sequence[Group], keep: int = 1, *, round: int, seed: int) -> list[ScoredSample]:
    """The control: `keep` random samples of each prompt, in random order, among those that have a finite reward.

    The choice depends on the seed, the round and the prompt, but not on any reward.
    """
    chosen = []
    for group in groups:
        candidates = [scored for scored in group.samples if _has_finite(scored, reward_key)]
        rng = np.random.default_rng([seed, round, int(group.prompt.id, 16)])
        chosen += [candidates[index] for index in rng.permutation(len(candidates))[:keep]]
    return chosen


def centered_advantages(groups: Sequence[Group]) -> dict[str, float]:
    """Map each sample id to A = r - V(x), where V(x) is the mean of the prompt's rewards: an image is a one-step
    bandit."""
    advantage: dict[str, float] = {}
    for group in groups:
        ranked = rank_group(group)
        total = math.fsum(map(reward_key, ranked))
        advantage |= {scored.sample.id: reward_key(scored) - total / len(ranked) for scored in ranked}
    return advantage


def group_relative_advantages(groups: Sequence[Group], *, deviation: StdScope, floor: float) -> dict[str, float]:
    """Map each sample id to A = (r - mean) / (std + floor) (GRPO, arXiv 2402.03300; Flow-GRPO, arXiv 2505.05470).

    The mean is that of the prompt's rewards. The std is that of the prompt's rewards (`group`) or of all rewards of the
    round (`batch`). It is the population std, which divides by K, while trl's divides by K - 1.

    A is 0 if a prompt's rewards are all equal. If they are almost equal, dividing by the prompt's own std makes the
    small differences as large as any others. Only the floor prevents that.
    """
    relative = centered_advantages(groups)
    round_rewards = [reward_key(scored) for group in groups for scored in rank_group(group)]
    advantage: dict[str, float] = {}
    for group in groups:
        rewards = {scored.sample.id: reward_key(scored) for scored in rank_group(group)}
        if len(set(rewards.values())) <= 1:
            advantage |= dict.fromkeys(rewards, 0.0)
            continue
        std = float(np.std(round_rewards if deviation == "batch" else list(rewards.values())))
        advantage |= {sample_id: relative[sample_id] / (std + floor) for sample_id in rewards}
    return advantage


def rank_advantages(groups: Sequence[Group]) -> dict[str, float]:
    """Map each sample id to an advantage from its rank within its prompt, also for candidates that were pruned.

    Previews and finished samples have rewards on different scales. So a candidate is better if it came further, and
    otherwise if its last reward was higher. A rank stands for that quantile of a normal distribution, and these values
    are standardized. Equal candidates share a rank.
    """
    advantage: dict[str, float] = {}
    for group in groups:
        standing = {scored.sample.id: (math.inf, reward_key(scored)) for scored in rank_group(group)}
        for sample in (scored.sample for scored in group.samples):
            if sample.pruned is not None and sample.pruned.reward is not None:
                standing[sample.id] = sample.pruned.after, sample.pruned.reward
        every = [*standing.values()]
        if every:
            rank_K = np.array([sum(other < own for other in every) + every.count(own) / 2 for own in every])
            advantage |= zip(standing, whiten([ndtri(rank_K / len(every))])[0].tolist(), strict=True)
    return advantage


def compute_gae(rewards: Sequence[float], values: Sequence[float], *, gamma: float, decay: float) -> list[float]:
    """Generalized advantage estimation over the tokens of one completion (arXiv 1506.02438, eq. 16):

    A_t = sum_k (gamma decay)^k delta_{t+k},   delta_t = r_t + gamma V_{t+1} - V_t,   V = 0 after the last token
    """
    advantage = value_after = 0.0
    result = []
    for reward, value in zip(reversed(rewards), reversed(values), strict=True):
        advantage = reward + gamma * value_after - value + gamma * decay * advantage
        value_after = value
        result.append(advantage)
    return result[::-1]


def whiten(rows: Sequence[Sequence[float]]) -> list[np.ndarray]:
    """Standardize the values of all rows together, with the population std. 0 if all values are equal."""
    all_values = np.concatenate(rows) if rows else np.zeros(0)
    return [(np.array(row) - all_values.mean()) / (all_values.std() + 1e-8) for row in rows]


def softmax_weights(values: Sequence[float], temperature: float) -> list[float]:
    """softmax(values / temperature) times the number of values, so that the mean weight is 1. Needs at least one
    value."""
    return [float(weight) for weight in softmax(np.array(values) / temperature) * len(values)]


def vmpo_weights(advantage_N: Sequence[float], epsilon: float) -> list[float]:
    """V-MPO (arXiv 1909.12238): psi = softmax(A / eta) over the better half, times its size; 0 for the others.

    With an odd number of samples, the middle one is in the better half.
    """
    better = np.argsort(-np.array(advantage_N), kind="stable")[: (len(advantage_N) + 1) // 2]
    top = [advantage_N[i] for i in better]
    weight_N = np.zeros(len(advantage_N))
    weight_N[better] = softmax_weights(top, vmpo_temperature(top, epsilon))
    return weight_N.tolist()


def vmpo_temperature(advantage_N: Sequence[float], epsilon: float) -> float:
    """The eta that minimizes V-MPO's dual, eta * epsilon + eta * log mean exp(A / eta).

    At this eta, softmax(A / eta) is `epsilon` nats from uniform. The search covers a thousandth to a thousand times the
    range of A.
    """
    relative_N = np.array(advantage_N) - max(advantage_N)  # shifts the dual by a constant
    spread = -relative_N.min()

    def dual(log_eta: float) -> float:
        eta = spread * math.exp(log_eta)
        return float(eta * (epsilon + logsumexp(relative_N / eta) - math.log(len(relative_N))))

    limit = math.log(1000)
    return spread * math.exp(minimize_scalar(dual, bounds=(-limit, limit), method="bounded").x) if spread else 1.0


def _has_finite(scored: ScoredSample, key: Key) -> bool:
    return scored.reward is not None and math.isfinite(key(scored))


def _best(samples: Sequence[ScoredSample], keep: int, key: Key) -> list[ScoredSample]:
    """The best `keep` samples, in their order."""
    best = sorted(range(len(samples)), key=lambda i: key(samples[i]), reverse=True)[:keep]
    return [samples[i] for i in sorted(best)]


def compute_mix_counts(own: int, pools: Sequence[tuple[int, float]]) -> list[int]:
    """How many examples of each pool to mix into `own` examples.

    Args:
        pools: the size of each pool and its share of the whole. The others fill the share of an empty pool.
    """
    room = 1 - sum(share for size, share in pools if size)
    return [int(own * share / room + 0.5) if size else 0 for size, share in pools]
