"""The KL penalty and the guard of several rewards, by hand."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce

import numpy as np
import pytest

from raftdiff.core.types import Group, Phase, Prompt, Sample, ScoredSample
from raftdiff.functional.penalties import (
    MAX_MULTIPLIER,
    RewardProgress,
    observe_rewards,
    penalize_log_ratios,
    protect_rewards,
)
from raftdiff.functional.selection import find_tied_for_last, rank_group, reward_key
from support.algorithms import make_dpo


def make_group(text="a fox", log_ratios=None, weights=None, **scores) -> Group:
    """Return a group whose reward is the weighted sum of some lists of scores."""
    prompt = Prompt(text=text)
    samples = []
    for index, row in enumerate(zip(*scores.values(), strict=True)):
        values = dict(zip(scores, row, strict=True))
        objectives = {name: (weights or {}).get(name, 1.0) * value for name, value in values.items()}
        samples.append(
            ScoredSample(
                sample=Sample(id=f"{text}-{index}", prompt=prompt, seed=index),
                scores=values,
                objectives=objectives,
                reward=sum(objectives.values()),
                log_ratio=log_ratios[index] if log_ratios else 0.0,
            )
        )
    return Group(prompt=prompt, samples=tuple(samples))


def list_penalties(groups) -> list[float]:
    return [scored.penalty for group in groups for scored in group.samples]


def observe(*rounds) -> dict[str, RewardProgress]:
    return reduce(observe_rewards, rounds, {})


def penalize(*rounds, kl_weight=1.0, total_drift=1.0):
    """Return the groups and the metrics of the last of some rounds."""
    return penalize_log_ratios(rounds[-1], observe(*rounds), kl_weight, total_drift)


@pytest.mark.parametrize(("reward_scale", "ratio_scale"), [(1, 1), (100, 1), (1e200, 1), (1, 1e-4)])
def test_penalty_of_images_is_in_the_spread_of_the_reward_and_grows_with_the_drift(reward_scale, ratio_scale):
    group = make_group(r=[4 * reward_scale, 0], log_ratios=[7 * ratio_scale, 9 * ratio_scale])
    groups, metrics = penalize([group], kl_weight=0.6, total_drift=0.25)
    expected = 0.6 * 0.25 * 2 * reward_scale
    assert list_penalties(groups) == pytest.approx([-expected, expected])
    assert metrics == pytest.approx({"gain": 0, "saturation": 1, "correlation": -1, "kl_penalty": 0.15})


def make_correlated_round(correlation, gain):
    """Return a first round, and one whose rewards have risen by `gain` stds and are correlated with the log-ratios."""
    log_ratios = np.array([1, 1, -1, -1])
    rewards = correlation * log_ratios + (1 - correlation**2) ** 0.5 * np.array([1, -1, 1, -1])
    return [make_group(r=rewards)], [make_group(r=rewards + gain, log_ratios=list(log_ratios))]


@pytest.mark.parametrize("correlation", [0.4, 0.7, 1.0])
def test_penalty_balances_every_strong_reward_at_the_same_gain(correlation):
    [group], _ = penalize(*make_correlated_round(correlation, gain=25 / 9), kl_weight=0.6, total_drift=0.1)
    assert np.dot([reward_key(scored) for scored in group.samples], [1, 1, -1, -1]) == pytest.approx(0)


def test_drift_of_noise_does_not_stop_a_strong_reward_that_has_gained_little():
    _, metrics = penalize(*make_correlated_round(0.7, gain=0.5), kl_weight=0.6, total_drift=0.5)
    assert metrics["kl_penalty"] == pytest.approx(0.3)


def test_penalty_grows_with_the_saturation():
    groups, _ = penalize([make_group(r=[8, -4])], [make_group(r=[4, 0], log_ratios=[7, 9])])
    assert list_penalties(groups) == pytest.approx([-6, 6])


def test_statistics_are_of_the_raw_scores():
    groups = [make_group(text, weights={"a": -10.0}, a=[mean - 2, mean + 2]) for text, mean in (("x", 0), ("y", 9))]
    expected = {"mean": 4.5, "std": (4.5**2 + 2**2) ** 0.5, "spread": 2, "error": 4.5 / 2**0.5, "sign": -1}
    assert observe(groups)["a"].first._asdict() == pytest.approx(expected)


def test_groups_may_differ_in_size_and_lack_rewards():
    short = make_group("short", [0, 2], r=[0, 2])
    long = make_group("long", [5, 99, 3], r=[0, 99, 2])
    long = replace(long, samples=(long.samples[0], replace(long.samples[1], reward=None), long.samples[2]))
    groups, _ = penalize([short, long])
    assert list_penalties(groups) == pytest.approx([-1, 1, 1, 0, -1])


def test_progress_survives_a_checkpoint():
    progress = observe([make_group(r=[5, 6, 9])], [make_group(r=[0, 1, 1])])["r"]
    assert RewardProgress.from_tensor(progress.to_tensor()) == progress


@pytest.mark.parametrize(
    ("spreads", "saturation"),
    [
        ({"a": 0, "b": 0}, 1),
        ({"a": 12, "b": 0}, 1),
        ({"a": 2, "b": 0}, 3),
        ({"a": 2, "b": 0.5}, 2),
        ({"a": 2, "b": 1}, 1),
        ({"a": 1e-30, "b": 0}, 4),
    ],
)
def test_saturation_is_that_of_the_reward_with_the_most_left_to_learn(spreads, saturation):
    groups = [make_group(**{name: [-spread, spread] for name, spread in spreads.items()})]
    _, metrics = penalize([make_group(a=[-6, 6], b=[-1, 1])], groups)
    assert metrics["saturation"] == pytest.approx(saturation)


@pytest.mark.parametrize(
    ("scores", "weight", "gain"),
    [
        ([2, 4], 1, 3),
        ([2.5, 3.5], 1, 3),  # in the first round's std
        ([1, 5], 1, 1.5),  # in the present one, which is larger
        ([-4, -2], 1, 0),
        ([-4, -2], -5, 3),
        ([99, 101], 1, 4),
    ],
)
def test_gain_is_that_of_the_reward_that_has_risen_most(scores, weight, gain):
    _, metrics = penalize(*([make_group(weights={"a": weight}, a=a, b=[0, 1])] for a in ([-1, 1], scores)))
    assert metrics["gain"] == pytest.approx(gain)


@pytest.mark.parametrize(("total_drift", "distance"), [(0.1, 0.4), (0.5, 0.5)])
def test_gain_counts_as_drift_where_the_model_has_hardly_moved(total_drift, distance):
    groups, _ = penalize([make_group(r=[0, -2])], [make_group(r=[2, 0], log_ratios=[7, 9])], total_drift=total_drift)
    assert list_penalties(groups) == pytest.approx([-distance, distance])


def test_penalty_of_texts_is_in_nats_beyond_half_of_the_spread_of_the_reward():
    [group], _ = penalize([make_group(r=[1, 3, 1, 3], log_ratios=[-2, 7, 1, 2])], kl_weight=0.5, total_drift=None)
    assert list_penalties([group]) == [0, 3, 0, 0.5]
    assert [scored.sample.seed for scored in rank_group(group)][::3] == [3, 1]


def test_a_few_nats_do_not_decide_between_texts_that_are_about_equally_good():
    texts = make_group(r=[-1, 0.98, 1, 0.99], log_ratios=[-1, 0, 3, 1])
    [group], _ = penalize([texts], kl_weight=0.1, total_drift=None)
    assert [scored.reward for scored in rank_group(group)] == [1, 0.99, 0.98, -1]


def test_base_model_has_no_penalty():
    groups, _ = penalize([make_group(r=[0, 1])], total_drift=0.0)
    assert list_penalties(groups) == [0, 0]


def test_penalty_breaks_no_ties():
    groups = [make_group("a", [1, 2, 3], r=[0, 0, 0]), make_group("b", [1, 2, 3], r=[0, 0, 1])]
    penalized, _ = penalize(groups, kl_weight=0.6, total_drift=0.3)
    assert find_tied_for_last(penalized) == {"a-0", "a-1", "a-2", "b-0", "b-1"}
    pairs = make_dpo(pairing="all").select(penalized, round=1, seed=0, phase=Phase(sampled_round=1))
    assert [pair.sample.id for pair in pairs] == ["b-2", "b-2"]


def test_lone_samples_are_compared_across_prompts():
    groups, _ = penalize([make_group("a", [0], r=[2]), make_group("b", [1], r=[0])])
    assert list_penalties(groups) == pytest.approx([-1, 1])


def test_ranking_is_not_against_a_reward_unless_its_loss_is_accepted():
    clip = [1, 0, 0, -1]
    groups = [make_group(taste=[-3, 1, -1, 3], clip=clip)]
    [guarded], metrics = protect_rewards(groups, observe(groups))
    assert np.dot([reward_key(scored) for scored in guarded.samples], clip) == pytest.approx(0)
    assert rank_group(guarded)[0].sample.seed == 1
    assert metrics["extra_weight"] == pytest.approx(-np.corrcoef([-2, 1, -1, 2], clip)[0, 1])
    unguarded, _ = protect_rewards(groups, observe(groups), ["clip"])
    assert list_penalties(unguarded) == [0] * 4


@pytest.mark.parametrize("weight", [1.0, -1.0])
def test_multiplier_grows_while_a_reward_is_worse_than_at_first(weight):
    def make_round(change):
        return [make_group(weights={"b": weight}, a=[0, 0, 2, 2], b=np.array([-1, 1, -1, 1]) + weight * change)]

    progress = {}
    multipliers = []
    for change in (0, -1, -2, -2, 5, -9):
        progress = observe_rewards(progress, make_round(change))
        multipliers.append(progress["b"].multiplier)
    error = 0.5**0.5  # of the difference between two means of four scores with a std of 1
    assert multipliers == pytest.approx([0, 0, 2 - 2 * error, 4 - 4 * error, 0, MAX_MULTIPLIER])
    assert progress["a"].multiplier == 0
    bonus = MAX_MULTIPLIER * 2**0.5 * weight
    groups, _ = protect_rewards(make_round(0), progress)
    assert list_penalties(groups) == pytest.approx([bonus, -bonus, bonus, -bonus])


def test_single_reward_needs_no_guard():
    groups = [make_group(r=[0, 1])]
    assert protect_rewards(groups, observe([make_group(r=[5, 6])], groups)) == (groups, {})
