"""Intervals: of means, choices, training seeds, over prompts."""

from __future__ import annotations

import math

import numpy as np
import pytest
import scipy

from raftdiff.core.types import Interval
from raftdiff.functional.intervals import (
    difference_interval,
    estimate_choice_bias,
    gain_interval,
    paired_interval,
    seeds_interval,
    two_way_interval,
)


def test_mean_skips_missing_values():
    interval = paired_interval([1.0, math.nan, 2.0, 6.0])
    assert (interval.mean, interval.count) == (3.0, 3)
    assert interval.low < 3.0 < interval.high


def test_values_are_averaged_within_prompt_first():
    # prompt a: (1 + 3) / 2 = 2, prompt b: 8; the plain mean would be 4
    interval = paired_interval([1.0, 8.0, 3.0], ["a", "b", "a"])
    assert (interval.mean, interval.count) == (5.0, 2)


def test_clustered_interval_ignores_repeated_values():
    values = np.random.default_rng(1).normal(size=20)
    once = paired_interval(values)
    repeated = np.repeat(values, 8)
    clustered = paired_interval(repeated, [f"{i:02}" for i in np.repeat(np.arange(20), 8)])
    naive = paired_interval(repeated)
    assert (clustered.low, clustered.high) == pytest.approx((once.low, once.high))
    # eight copies look like eight times the data: narrower by about the square root of 8, 2.83
    assert 2.3 < (clustered.high - clustered.low) / (naive.high - naive.low) < 3.4


def test_clustered_interval_narrows_if_seeds_cancel():
    values = np.array([5.0, -5.0] * 10) + np.repeat(np.linspace(-0.1, 0.1, 10), 2)
    clusters = [str(i // 2) for i in range(20)]
    clustered, naive = paired_interval(values, clusters), paired_interval(values)
    assert clustered.high - clustered.low < 0.1 * (naive.high - naive.low)


@pytest.mark.parametrize(("prompt_std", "seed_std"), [(0, 0), (3, 0), (0, 3), (1, 1), (3, 3)])
@pytest.mark.parametrize("missing", [0.0, 0.3])
def test_two_way_interval_holds_its_level_with_shared_seeds(prompt_std, seed_std, missing):
    rng = np.random.default_rng(0)
    prompts, seeds = np.indices((12, 4)).reshape(2, -1).astype(str).tolist()
    covered = []
    for _ in range(1000):
        value_PS = rng.normal(0, prompt_std, (12, 1)) + rng.normal(0, seed_std, 4) + rng.normal(size=(12, 4))
        value_PS[rng.random((12, 4)) < missing] = math.nan
        interval = two_way_interval(value_PS.ravel(), prompts, seeds)
        covered.append(interval.low < 0 < interval.high)
    assert np.mean(covered) > 0.93


@pytest.mark.parametrize("prompts", ["aabb", "aaaa"])
def test_two_way_interval_is_over_prompts_if_no_seed_is_shared(prompts):
    values = [1.0, 2.0, 4.0, 8.0]
    assert two_way_interval(values, list(prompts), list("0123")) == paired_interval(values, list(prompts))


def test_single_shared_seed_gives_no_interval():
    assert math.isnan(two_way_interval([1.0, 2.0, 4.0], list("abc"), list("000")).low)


def test_interval_matches_normal_approximation():
    values = np.random.default_rng(2).normal(loc=1.0, size=400)
    interval = paired_interval(values)
    half_width = 1.96 * values.std(ddof=1) / 20
    assert interval.low == pytest.approx(values.mean() - half_width, abs=0.015)
    assert interval.high == pytest.approx(values.mean() + half_width, abs=0.015)


@pytest.mark.parametrize("count", [2, 5, 60])
def test_interval_matches_scipy_t_test(count):
    values = np.random.default_rng(3).exponential(size=count)
    interval = paired_interval(values, level=0.99)
    assert (interval.low, interval.high) == pytest.approx(scipy.stats.ttest_1samp(values, 0).confidence_interval(0.99))


@pytest.mark.parametrize(("count", "is_significant"), [(2, False), (5, False), (6, True)])
def test_equal_gains_need_as_many_prompts_as_a_sign_test(count, is_significant):
    assert gain_interval([1.0] * count, [str(index) for index in range(count)]).excludes_zero == is_significant


def test_difference_of_intervals_adds_their_variances():
    after = Interval(mean=0.9, low=0.6, high=0.96, count=20)
    before = Interval(mean=0.5, low=0.42, high=0.9, count=20)
    difference = difference_interval(after, before)
    assert (difference.low, difference.mean, difference.high) == pytest.approx((-0.1, 0.4, 0.5))
    assert difference_interval(after, before, level=0.99).high == pytest.approx(0.4 + 0.1 * 2.576 / 1.96, abs=1e-3)


def test_interval_detects_gain():
    noise = np.random.default_rng(4).normal(size=50)
    noise -= noise.mean()
    assert paired_interval(noise + 1.0).excludes_zero
    assert paired_interval(noise - 1.0).excludes_zero
    assert not paired_interval(noise + 0.05).excludes_zero


def test_interval_is_deterministic():
    values = np.random.default_rng(5).normal(size=30)
    assert paired_interval(values) == paired_interval(values)


def test_single_prompt_interval_is_over_samples():
    values = np.random.default_rng(0).normal(size=20)
    assert paired_interval(values, ["p"] * 20) == paired_interval(values) == seeds_interval(values[None], ["p"] * 20)
    same = paired_interval([0.3] * 20, ["p"] * 20)
    assert same.mean == pytest.approx(0.3) and np.isnan(same.low) and not same.excludes_zero


def test_constant_values_give_zero_width_interval():
    assert paired_interval([2.5]) == Interval(mean=2.5, low=2.5, high=2.5, count=1)
    # thrice .1 averages to another last bit than once .1
    interval = paired_interval([0.1, 0.1, 0.1, 0.1], ["a", "a", "a", "b"])
    assert interval.low == interval.mean == interval.high == pytest.approx(0.1)


def test_empty_input_gives_nan():
    interval = paired_interval([math.nan, math.nan])
    assert interval.count == 0
    assert math.isnan(interval.mean)
    assert not interval.excludes_zero


def test_method_comparison_holds_its_level_on_two_prompts():
    rng = np.random.default_rng(6)
    differences = [rng.normal(size=2) + 0.01 * rng.normal(size=(3, 2)) for _ in range(200)]
    assert sum(seeds_interval(difference_SN, ["a", "b"]).excludes_zero for difference_SN in differences) <= 16


def test_training_seed_without_values_is_left_out():
    value_SN = np.array([[1.0, 2.0], [np.nan, np.nan], [2.0, 4.0]])
    assert seeds_interval(value_SN, ["a", "b"]) == seeds_interval(value_SN[[0, 2]], ["a", "b"])


def test_method_comparison_controls_false_positives():
    rng = np.random.default_rng(9)
    prompts = [f"p{i // 3}" for i in range(144)]
    called_different = {"seeds and prompts": 0, "prompts alone": 0}
    for _ in range(200):
        # three runs of each, which vary by .3 of an image's deviation
        difference_SN = math.sqrt(2) * (rng.normal(size=(3, 144)) + 0.3 * rng.normal(size=(3, 1)))
        called_different["seeds and prompts"] += seeds_interval(difference_SN, prompts).excludes_zero
        called_different["prompts alone"] += paired_interval(difference_SN.ravel(), prompts * 3).excludes_zero
    assert called_different["seeds and prompts"] <= 14  # 5% of 200 and two deviations
    assert called_different["prompts alone"] >= 80


def test_method_comparison_detects_consistent_difference():
    rng = np.random.default_rng(10)
    value_SN = 1.0 + 0.1 * rng.normal(size=(3, 1)) + rng.normal(size=(3, 48))
    prompts = [f"p{i:02}" for i in range(48)]
    found = seeds_interval(value_SN, prompts)
    assert found.low > 0 and found.mean == pytest.approx(value_SN.mean()) and found.count == 48
    assert seeds_interval(value_SN[:1], prompts) == paired_interval(value_SN[0], prompts)


@pytest.mark.integration
@pytest.mark.parametrize(("num_candidates", "num_shared"), [(4, 24), (4, 48), (12, 48)])
def test_choice_bias_restores_the_error_rate(num_candidates, num_shared):
    """S runs have R rounds whose gains differ by prompt, with a mean of 0. The noise is that of 2 and 7 seeds."""
    rng = np.random.default_rng(0)
    effect_SRP = rng.normal(scale=0.5, size=(4000, num_candidates, 48))
    interim_SRP = effect_SRP + rng.normal(scale=0.35**0.5, size=effect_SRP.shape)
    interim_SRP[:, :, num_shared:] = np.nan
    winners = (np.arange(len(effect_SRP)), interim_SRP[:, :, :num_shared].mean(2).argmax(1))
    lead_SP = interim_SRP[winners] - (interim_SRP.sum(1) - interim_SRP[winners]) / (num_candidates - 1)
    gain_SP = effect_SRP[winners] + rng.normal(scale=0.2**0.5, size=lead_SP.shape)
    low_S = gain_SP.mean(1) - scipy.stats.t.ppf(0.975, 47) * scipy.stats.sem(gain_SP, axis=1)
    bias_S = np.array([estimate_choice_bias(*run, num_candidates) for run in zip(gain_SP, lead_SP, strict=True)])
    assert np.mean(low_S > 0) > 0.045
    assert np.mean(low_S > bias_S.clip(min=0)) == pytest.approx(0.023, abs=0.007)
