"""Means and shares with 95% confidence intervals, by bootstraps over prompts.

Values of one prompt, such as two seeds or several votes, are not independent observations. So prompts are resampled.
If there is only one, as for a model without prompts, its samples are.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from scipy.stats import bootstrap, norm, rankdata
from scipy.stats import t as student_t

from raftdiff.core.types import Interval

CONFIDENCE_LEVEL = 0.95
RESAMPLES = 4999


def paired_interval(
    values: np.ndarray | Sequence[float], clusters: Sequence[str] | None = None, *, level: float = CONFIDENCE_LEVEL
) -> Interval:
    """Mean with its interval by the BCa bootstrap (Efron, 1987). The same values always give the same interval.

    Args:
        values: [N], of one model, or paired differences of two. NaN marks a missing value, which is ignored.
        clusters: [N], the prompt of each value. Values are averaged within a prompt, and prompts are resampled. With
            None, all values count as independent.
        level: the confidence level, 0 to 1.

    Returns:
        The mean over prompts. `count` is the number of prompts, or of values without `clusters`. The interval is the
        mean itself for equal values, and has no ends (NaN) for those of a single prompt: they may be one number, such
        as its diversity. Everything is NaN if no value is left.
    """
    value_N = np.asarray(values, dtype=np.float64)
    units = value_N if clusters is None else _prompt_means(value_N[None], clusters)[0]
    units = units[~np.isnan(units)]
    if len(units) == 0:
        return Interval(mean=math.nan, low=math.nan, high=math.nan, count=0)
    mean = float(units.mean())
    # Means of equal values can differ in the last bit, so a comparison with 0 would miss them.
    if np.ptp(units) <= 1e-12 * np.abs(units).max():
        end = math.nan if clusters is not None and len(set(clusters)) == 1 else mean
        return Interval(mean=mean, low=end, high=end, count=len(units))
    interval = bootstrap(
        (units,),
        np.mean,
        n_resamples=RESAMPLES,
        batch=500,
        method="BCa",
        confidence_level=level,
        rng=np.random.default_rng(0),
    ).confidence_interval
    return Interval(mean=mean, low=float(interval.low), high=float(interval.high), count=len(units))


def _prompt_means(value_RN: np.ndarray, clusters: Sequence[str]) -> np.ndarray:
    """Average each row within prompts, [R, P]. NaN if a prompt has no value. The values of a single prompt stay."""
    prompts, index_N = np.unique(np.asarray(clusters), return_inverse=True)
    assert len(index_N) == value_RN.shape[1]
    if len(prompts) == 1:
        return value_RN
    present_RN = ~np.isnan(value_RN)
    sums = [np.bincount(index_N, weights=row) for row in np.where(present_RN, value_RN, 0.0)]
    counts = [np.bincount(index_N, weights=row) for row in present_RN]
    with np.errstate(invalid="ignore"):
        return np.stack(sums) / np.stack(counts)


def simultaneous_level(value_RN: np.ndarray, clusters: Sequence[str]) -> float:
    """The confidence level at which R intervals all hold their means at once in 95% of cases.

    Whichever of the R models you then choose, by any rule, its interval is right in 95% of cases. For a single model
    the level is 95%.

    This is the single-step minimum of p-values (Westfall and Young, 1993), over bootstrap resamples of prompts that the
    R models share. The more alike the models are, the lower the level. The bootstrap falls short far out in the tails,
    so the level is `expanded`.

    Args:
        value_RN: gains of R models on the same N samples, NaN if one is missing.
        clusters: [N], the prompt of each sample.
    """
    unit_RP = _prompt_means(value_RN, clusters)
    present_RP = ~np.isnan(unit_RP)
    unit_RP, present_RP = unit_RP[present_RP.any(1)], present_RP[present_RP.any(1)]
    count = unit_RP.shape[1]
    if len(unit_RP) < 2 or count < 2:
        return CONFIDENCE_LEVEL
    centered_RP = np.where(present_RP, unit_RP - np.nanmean(unit_RP, axis=1, keepdims=True), 0.0)
    resample_BP = np.random.default_rng(0).multinomial(count, np.full(count, 1 / count), size=RESAMPLES)
    distance_BR = np.abs(resample_BP @ centered_RP.T) / np.maximum(resample_BP @ present_RP.T, 1)
    p_BR = (RESAMPLES + 1 - rankdata(distance_BR, method="min", axis=0)) / RESAMPLES
    return expanded(1 - float(np.quantile(p_BR.min(axis=1), 1 - CONFIDENCE_LEVEL)), count)


def expanded(level: float, count: int) -> float:
    """The level at which a bootstrap reaches as far as Student's t does at `level` (Hesterberg, 2015, section 4.3.1).

    A plain bootstrap of few units is too narrow, because resamples vary less than samples. `count` is the number of
    units, at least 2. The result is limited to what the number of resamples can resolve.
    """
    reach = math.sqrt(count / (count - 1)) * student_t.ppf(0.5 + level / 2, count - 1)
    return min(float(2 * norm.cdf(reach) - 1), 1 - 1 / RESAMPLES)


def prompt_interval(estimate: float, influence_N: np.ndarray, clusters: Sequence[str]) -> Interval:
    """Add a 95% interval to an estimate from pairs or votes, by the bootstrap over prompts.

    All pairs or votes of a prompt are resampled together. The level is `expanded`, because there are often few prompts.

    Args:
        estimate: the estimate from all N pairs or votes.
        influence_N: how far each of them moves the estimate. They add up to 0.
        clusters: [N], the prompt of each.

    Returns:
        The estimate with its interval. `count` is N.
    """
    _, index_N = np.unique(np.asarray(clusters), return_inverse=True)
    unit_P = np.bincount(index_N, weights=influence_N)
    count = len(unit_P)
    interval = paired_interval(
        estimate + count * unit_P, level=expanded(CONFIDENCE_LEVEL, count) if count > 1 else CONFIDENCE_LEVEL
    )
    return replace(interval, mean=estimate, count=len(influence_N))


def proportion_interval(right_N: np.ndarray, clusters: Sequence[str]) -> Interval:
    """Share of pairs or votes with its 95% interval.

    The interval is that of the bootstrap over prompts, but at least as wide as Wilson's, which treats pairs as
    independent. If all prompts agree, as for a share of 1, the bootstrap cannot tell how much prompts differ. Wilson's
    interval is then computed with the number of prompts instead of pairs.

    Args:
        right_N: 1 for yes, 0 for no, and a value in between for a tie.
        clusters: [N], the prompt of each.
    """
    count = len(right_N)
    if not count:
        return Interval(mean=math.nan, low=math.nan, high=math.nan, count=0)
    share = float(np.mean(right_N))
    interval = prompt_interval(share, (right_N - share) / count, clusters)
    independent = count if interval.high > interval.low else len(set(clusters))
    z = norm.ppf(0.5 + CONFIDENCE_LEVEL / 2)
    center = (share + z**2 / (2 * independent)) / (1 + z**2 / independent)
    half = z / (1 + z**2 / independent) * math.sqrt(share * (1 - share) / independent + z**2 / (4 * independent**2))
    low, high = min(interval.low, center - half), max(interval.high, center + half)
    return replace(interval, low=float(max(low, 0.0)), high=float(min(high, 1.0)))


def seeds_interval(value_SN: np.ndarray, clusters: Sequence[str]) -> Interval:
    """Mean over training seeds and prompts with its 95% interval, by a bootstrap of two levels: seeds, then prompts.

    Two or three seeds are too few to resample, because they show too little of how much seeds differ. So the mean over
    seeds is drawn from Student's t with S - 1 degrees of freedom, and only the prompts are resampled. With one seed the
    interval is over prompts alone, as in `paired_interval`.

    Args:
        value_SN: values of S training seeds on the same N samples, NaN if one is missing.
        clusters: [N], the prompt of each sample.

    Returns:
        The mean with its interval. `count` is the number of prompts.
    """
    unit_SP = _prompt_means(value_SN, clusters)
    seen_P = ~np.isnan(unit_SP).all(axis=0)
    unit_SP = unit_SP[:, seen_P]
    if len(unit_SP) == 1 or unit_SP.shape[1] == 0:
        return paired_interval(value_SN[0], clusters)
    seed_mean_S, prompt_mean_P = np.nanmean(unit_SP, axis=1), np.nanmean(unit_SP, axis=0)
    seed_mean_S = seed_mean_S[~np.isnan(seed_mean_S)]
    seeds, prompts = len(seed_mean_S), len(prompt_mean_P)
    if seeds == 1:
        return paired_interval(prompt_mean_P)
    rng = np.random.default_rng(0)
    seed_offset_B = rng.standard_t(seeds - 1, size=RESAMPLES) * seed_mean_S.std(ddof=1) / math.sqrt(seeds)
    resampled_mean_B = prompt_mean_P[rng.integers(prompts, size=(RESAMPLES, prompts))].mean(axis=1)
    low, high = np.quantile(seed_offset_B + resampled_mean_B, [0.5 - CONFIDENCE_LEVEL / 2, 0.5 + CONFIDENCE_LEVEL / 2])
    return Interval(mean=float(prompt_mean_P.mean()), low=float(low), high=float(high), count=prompts)
