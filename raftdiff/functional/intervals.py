"""Means and proportions with 95% confidence intervals, by Student's t over prompts.

Values of one prompt, such as two seeds or several votes, are not independent observations, so each prompt counts once.
If only one prompt has values, as for an unconditional model, its samples are the observations. A bootstrap would be too
narrow for the few prompts that many runs evaluate on. `python -m benchmarks.error_rates` measures the error rates.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import scipy  # loads `scipy.special` on first use

from raftdiff.core.types import Interval

CONFIDENCE_LEVEL = 0.95
MIN_COUNT = 6  # fewer observations all have the same sign in more than 5% of cases, by chance alone
NUM_DRAWS = 4999


def paired_interval(
    values: np.ndarray | Sequence[float], clusters: Sequence[str] | None = None, *, level: float = CONFIDENCE_LEVEL
) -> Interval:
    """Compute a mean with Student's t interval.

    Args:
        values: [N], the values of one model or the paired differences of two. NaN values are ignored.
        clusters: [N], the prompt of each value. Values are averaged within a prompt. With None, all values count as
            independent.
        level: the confidence level, 0 to 1.

    Returns:
        The mean over prompts. `count` is the number of prompts, or of values without `clusters`. If all values are
        equal, both bounds are the mean. If they also belong to a single prompt, the bounds are NaN, because they may
        be copies of one measurement, such as its diversity. Everything is NaN if there is no value.
    """
    observations = np.asarray(values, dtype=np.float64)
    if clusters is not None:
        observations = _average_by_prompt(observations[None], clusters)[0]
    observations = observations[~np.isnan(observations)]
    count = len(observations)
    if count == 0:
        return Interval(mean=math.nan, low=math.nan, high=math.nan, count=0)

    mean = float(observations.mean())
    # Means of equal values can differ in the last bit, so a comparison with 0 would miss them.
    if np.ptp(observations) <= 1e-12 * np.abs(observations).max():
        is_single_prompt = clusters is not None and has_single_prompt(~np.isnan(values), clusters)
        bound = math.nan if is_single_prompt else mean
        return Interval(mean=mean, low=bound, high=bound, count=count)
    standard_error = observations.std(ddof=1) / math.sqrt(count)
    half_width = float(scipy.special.stdtrit(count - 1, 0.5 + level / 2) * standard_error)
    return Interval(mean=mean, low=mean - half_width, high=mean + half_width, count=count)


def two_way_interval(values: np.ndarray | Sequence[float], prompts: Sequence[str], seeds: Sequence[str]) -> Interval:
    """Compute `paired_interval` for samples whose prompts may share seeds, and thus their noise.

    The variance is clustered by both (Cameron, Gelbach and Miller, 2011), and is at least that of either clustering.
    The one with fewer clusters gives the degrees of freedom.

    Args:
        values: [N]. NaN values are ignored.
        prompts: [N], the prompt of each value.
        seeds: [N], a label for the seed of each value.

    Returns:
        The mean over prompts with its 95% interval. The bounds are NaN if all prompts share a single seed.
    """
    interval = paired_interval(values, prompts)
    present_N = ~np.isnan(values)
    _, prompt_N = np.unique(np.asarray(prompts)[present_N], return_inverse=True)
    unique_seeds, seed_N = np.unique(np.asarray(seeds)[present_N], return_inverse=True)
    cells, cell_N = np.unique(prompt_N * len(unique_seeds) + seed_N, return_inverse=True)
    if len(cells) == len(unique_seeds):  # no seed is shared
        return interval
    if len(unique_seeds) == 1:
        return replace(interval, low=math.nan, high=math.nan)

    weight_N = 1 / (interval.count * np.bincount(prompt_N)[prompt_N])
    influence_N = weight_N * (np.asarray(values)[present_N] - interval.mean)

    def count_clusters(cluster_N: np.ndarray) -> float:
        """Return Kish's effective number, because a few seeds may have most of the samples, as after best-of-N."""
        return max(2.0, 1 / np.square(np.bincount(cluster_N, weights=weight_N)).sum())

    def compute_variance(cluster_N: np.ndarray) -> float:
        count = count_clusters(cluster_N)
        return float(np.square(np.bincount(cluster_N, weights=influence_N)).sum()) * count / (count - 1)

    by_prompt = compute_variance(prompt_N)
    by_seed = compute_variance(seed_N)
    variance = max(by_prompt + by_seed - compute_variance(cell_N), by_prompt, by_seed)
    degrees_of_freedom = min(interval.count, count_clusters(seed_N)) - 1
    half_width = float(scipy.special.stdtrit(degrees_of_freedom, 0.5 + CONFIDENCE_LEVEL / 2) * math.sqrt(variance))
    return replace(interval, low=interval.mean - half_width, high=interval.mean + half_width)


def gain_interval(
    gain_N: np.ndarray | Sequence[float], clusters: Sequence[str], *, level: float = CONFIDENCE_LEVEL
) -> Interval:
    """Compute `paired_interval` of paired differences. That of a few equal ones is widened to include 0.

    With scores such as 0 or 1, a few prompts often gain the same amount by chance.
    """
    interval = paired_interval(gain_N, clusters, level=level)
    if interval.count < MIN_COUNT and interval.low == interval.high:
        return replace(interval, low=interval.mean - abs(interval.mean), high=interval.mean + abs(interval.mean))
    return interval


def difference_interval(after: Interval, before: Interval, *, level: float = CONFIDENCE_LEVEL) -> Interval:
    """Compute the difference of two estimates from their 95% intervals (Newcombe, 1998), at the confidence `level`."""
    scale = float(scipy.special.ndtri(0.5 + level / 2) / scipy.special.ndtri(0.5 + CONFIDENCE_LEVEL / 2))
    mean = after.mean - before.mean
    low = mean - scale * math.hypot(after.mean - after.low, before.high - before.mean)
    high = mean + scale * math.hypot(after.high - after.mean, before.mean - before.low)
    return Interval(mean=mean, low=low, high=high, count=after.count)


def bonferroni_level(num_intervals: int) -> float:
    """Return the confidence level at which several intervals all hold in at least 95% of cases."""
    return 1 - (1 - CONFIDENCE_LEVEL) / max(1, num_intervals)


def estimate_choice_bias(gain_P: np.ndarray, lead_P: np.ndarray, num_candidates: int) -> float:
    """Estimate by how much choosing the best of equal candidates raises a later gain on the same prompts.

    Fresh seeds remove the winner's luck with seeds, but not its luck with prompts. The expected lead of the winner is
    the maximum of normal values (Blom, 1958), and the regression of the gains on the leads says how much of it remains.

    Args:
        gain_P: the winner's gain on each prompt, on fresh seeds. NaN marks a missing one.
        lead_P: its lead over the mean of the other candidates when it was chosen. NaN for a prompt that had no say.
        num_candidates: the number of candidates, at least 2.

    Returns:
        The bias of the mean of `gain_P`, in its unit. It is negative for a metric that falls as the lead rises.
    """
    has_gain_P = ~np.isnan(gain_P)
    is_shared_P = has_gain_P & ~np.isnan(lead_P)
    num_shared = int(is_shared_P.sum())
    if num_shared < MIN_COUNT or np.ptp(lead_P[is_shared_P]) == 0:
        return 0.0
    (_, covariance), (_, lead_variance) = np.cov(gain_P[is_shared_P], lead_P[is_shared_P])
    expected_max = scipy.special.ndtri((num_candidates - 0.375) / (num_candidates + 0.25))
    expected_lead = expected_max * math.sqrt(lead_variance / num_shared * num_candidates / (num_candidates - 1))
    return float(covariance / lead_variance * expected_lead * num_shared / has_gain_P.sum())


def has_single_prompt(present_N: np.ndarray, clusters: Sequence[str]) -> bool:
    """Return whether the values that are present all belong to one prompt. Prompts without a value do not count."""
    return len(np.unique(np.asarray(clusters)[present_N])) == 1


def _average_by_prompt(value_RN: np.ndarray, clusters: Sequence[str]) -> np.ndarray:
    """Return the mean of each prompt, [R, P], NaN if it has no value. A single prompt's values are not averaged."""
    prompts, prompt_index_N = np.unique(np.asarray(clusters), return_inverse=True)
    assert len(prompt_index_N) == value_RN.shape[1]
    present_RN = ~np.isnan(value_RN)
    if len(prompts) == 1 or has_single_prompt(present_RN.any(axis=0), clusters):
        return value_RN
    sums = [np.bincount(prompt_index_N, weights=row) for row in np.where(present_RN, value_RN, 0.0)]
    counts = [np.bincount(prompt_index_N, weights=row) for row in present_RN]
    with np.errstate(invalid="ignore"):
        return np.stack(sums) / np.stack(counts)


def prompt_interval(estimate: float, influence_N: np.ndarray, clusters: Sequence[str]) -> Interval:
    """Add a cluster-robust 95% interval to an estimate from pairs or votes. Those of a prompt count together.

    Args:
        estimate: the estimate from all N pairs or votes.
        influence_N: [N], the influence of each on the estimate. The influences sum to 0.
        clusters: [N], the prompt of each.

    Returns:
        The estimate with its interval. `count` is N.
    """
    _, prompt_index_N = np.unique(np.asarray(clusters), return_inverse=True)
    influence_P = np.bincount(prompt_index_N, weights=influence_N)
    num_prompts = len(influence_P)
    interval = paired_interval(estimate + num_prompts * influence_P)
    return replace(interval, mean=estimate, count=len(influence_N))


def proportion_interval(outcome_N: np.ndarray, clusters: Sequence[str]) -> Interval:
    """Compute a proportion of pairs or votes with its 95% interval.

    The interval is that of `prompt_interval`, but at least as wide as the Wilson interval, which treats pairs as
    independent. If all prompts agree, as for a proportion of 1, the variance between prompts cannot be estimated.
    The Wilson interval is then computed with the number of prompts instead of pairs.

    Args:
        outcome_N: [N], 1 for yes, 0 for no, and a value in between for a tie.
        clusters: [N], the prompt of each.

    Returns:
        The proportion with its interval, within 0 to 1. `count` is N. Everything is NaN if N is 0.
    """
    count = len(outcome_N)
    if not count:
        return Interval(mean=math.nan, low=math.nan, high=math.nan, count=0)
    proportion = float(np.mean(outcome_N))
    interval = prompt_interval(proportion, (outcome_N - proportion) / count, clusters)
    num_independent = count if interval.high > interval.low else len(set(clusters))
    wilson_low, wilson_high = _compute_wilson_bounds(proportion, num_independent)
    low = min(interval.low, wilson_low)
    high = max(interval.high, wilson_high)
    return replace(interval, low=float(max(low, 0.0)), high=float(min(high, 1.0)))


def _compute_wilson_bounds(p: float, n: int) -> tuple[float, float]:
    """Return the 95% Wilson score interval of a proportion p of n independent trials."""
    z = scipy.special.ndtri(0.5 + CONFIDENCE_LEVEL / 2)
    center = (p + z**2 / (2 * n)) / (1 + z**2 / n)
    half_width = z / (1 + z**2 / n) * math.sqrt(p * (1 - p) / n + z**2 / (4 * n**2))
    return center - half_width, center + half_width


def seeds_interval(value_SN: np.ndarray, clusters: Sequence[str]) -> Interval:
    """Compute the mean over training seeds and prompts with its 95% interval, which covers the variance of both.

    The errors of the means over seeds and over prompts are each drawn from Student's t, and added (Behrens-Fisher).
    With one seed the interval is over prompts alone, as in `paired_interval`.

    Args:
        value_SN: the values of S training seeds on the same N samples, [S, N]. NaN marks a missing value.
        clusters: [N], the prompt of each sample.

    Returns:
        The mean with its interval. `count` is the number of prompts.
    """
    mean_SP = _average_by_prompt(value_SN, clusters)
    has_values_P = ~np.isnan(mean_SP).all(axis=0)
    mean_SP = mean_SP[:, has_values_P]
    num_prompts = mean_SP.shape[1]
    if len(mean_SP) == 1 or num_prompts == 0:
        return paired_interval(value_SN[0], clusters)

    prompt_mean_P = np.nanmean(mean_SP, axis=0)
    has_values_S = ~np.isnan(mean_SP).all(axis=1)
    seed_mean_S = np.nanmean(mean_SP[has_values_S], axis=1)
    num_seeds = len(seed_mean_S)
    if num_seeds == 1:
        return paired_interval(prompt_mean_P)

    rng = np.random.default_rng(0)
    error_B = np.zeros(NUM_DRAWS)
    for means in (seed_mean_S, prompt_mean_P):
        if len(means) > 1:
            error_B += rng.standard_t(len(means) - 1, size=NUM_DRAWS) * means.std(ddof=1) / math.sqrt(len(means))
    mean = float(prompt_mean_P.mean())
    half_width = float(np.quantile(np.abs(error_B), CONFIDENCE_LEVEL))
    return Interval(mean=mean, low=mean - half_width, high=mean + half_width, count=num_prompts)
