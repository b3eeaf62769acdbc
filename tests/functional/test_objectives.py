"""Scalarizers, running statistics, and what a round reports of its objectives: by hand."""

from __future__ import annotations

import math
from typing import get_args

import pytest
import torch

from raftdiff.config.schema import CombineMethod
from raftdiff.core.types import Group, Moments, Prompt, Sample, ScoredSample
from raftdiff.functional.objectives import (
    SCALARIZERS,
    RewardCombination,
    combine_rewards,
    compare_objectives,
    compute_combined_reward,
    compute_moments,
    merge_moments,
    update_moments,
)
from raftdiff.stages.stored_scores import group_scored_samples


def softplus(z: float) -> float:
    return math.log(1 + math.exp(z))


def make_column(*z_R: float) -> torch.Tensor:
    """The same objectives for two samples, float64 [R, 2]."""
    return torch.tensor(z_R, dtype=torch.float64)[:, None].repeat(1, 2)


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("sum", 4.0),
        ("standardized", 4.0),
        ("weighted-linear", 4.0),
        ("worst-case", -1.0),
        ("uncertainty-weighted", 1.0 - 0.5 * 2.5),  # squared distances from the mean 1: 4, 1, 1, 4
        ("lower-quantile", -1.0),  # floor(4 / 3) = 1 of them
        ("max-median", 1.0),  # between 0 and 2
        ("bernoulli-nash", (softplus(-1) * softplus(0) * softplus(2) * softplus(3)) ** 0.25),
        (
            "soft-max-min",
            (-1 * math.e + 0 + 2 * math.exp(-2) + 3 * math.exp(-3)) / (math.e + 1 + math.exp(-2) + math.exp(-3)),
        ),
    ],
)
def test_scalarizers_match_formulas(how, expected):
    assert SCALARIZERS[how](make_column(3.0, -1.0, 2.0, 0.0)).tolist() == pytest.approx([expected] * 2, rel=1e-12)


def test_scalarizers_are_complete_and_monotonic_in_one_objective():
    assert set(SCALARIZERS) == set(get_args(CombineMethod))
    for formula in SCALARIZERS.values():
        assert formula(make_column(-2.0))[0] < formula(make_column(0.5))[0] < formula(make_column(3.0))[0]


def test_every_scalarizer_has_gradients():
    for formula in SCALARIZERS.values():
        z_RN = make_column(3.0, -1.0, 2.0).requires_grad_()
        formula(z_RN).sum().backward()
        assert z_RN.grad is not None and z_RN.grad.isfinite().all() and (z_RN.grad.sum(0) > 0).all()


def test_combined_reward_is_standardized_and_propagates_missing_scores():
    values = {"a": torch.tensor([4.0, math.nan]), "b": torch.tensor([1.0, 1.0]), "c": torch.tensor([9.0, 9.0])}
    references = {"a": Moments(count=9, mean=2.0, variance=4.0), "b": Moments(count=9, mean=0.0, variance=0.25)}
    weights = {"a": 3.0, "b": -1.0, "c": 0.0}
    assert compute_combined_reward(values, weights, "standardized", references).tolist() == pytest.approx(
        [3 - 2, math.nan], nan_ok=True
    )
    assert compute_combined_reward(values, weights, "sum", {})[0] == 3 * 4 - 1


def test_lower_quantile_averages_smallest_objectives():
    assert SCALARIZERS["lower-quantile"](make_column(7.0, 1.0, 6.0, 2.0, 5.0, 3.0, 4.0)).tolist() == [1.5] * 2
    assert SCALARIZERS["lower-quantile"](make_column(4.0, 3.0)).tolist() == [3.0] * 2


def test_bernoulli_nash_preserves_order_of_low_scores():
    values = [SCALARIZERS["bernoulli-nash"](make_column(z, z))[0].item() for z in (-400.0, -40.0, -30.0, -29.9, 800.0)]
    assert values == sorted(values) and values[0] > 0 and values[-1] == pytest.approx(800)


def test_scalarizer_applies_weights_first_and_propagates_missing_scores():
    values = {"a": torch.tensor([2.0, 2.0]), "b": torch.tensor([-6.0, torch.nan]), "c": torch.tensor([torch.nan] * 2)}
    references = dict.fromkeys(values, Moments(count=9, mean=0.0, variance=1.0))
    reward_N = compute_combined_reward(values, {"a": 1.0, "b": 0.5, "c": 0.0}, "worst-case", references)
    assert reward_N[0] == -3.0
    assert reward_N[1].isnan()


def test_merged_moments_match_pooled_moments():
    a, b = torch.tensor([1.0, 5.0, math.nan]), torch.tensor([3.0, 4.0, 12.0])
    assert compute_moments(a) == Moments(count=2, mean=3.0, variance=4.0)
    # all five: mean 5, squares 16 + 0 + 4 + 1 + 49 = 70
    found = merge_moments(compute_moments(a), compute_moments(b))
    assert (found.count, found.mean, found.variance) == (5, pytest.approx(5.0), pytest.approx(14.0))
    assert merge_moments(compute_moments(torch.tensor([math.nan])), compute_moments(a)) == compute_moments(a)


def test_running_moments_update_per_reward():
    first = update_moments({}, {"a": torch.tensor([1.0, 5.0])})
    second = update_moments(first, {"a": torch.tensor([3.0]), "b": torch.tensor([7.0])})
    assert second["a"].count == 3 and second["a"].mean == pytest.approx(3.0)
    assert second["b"] == Moments(count=1, mean=7.0, variance=0.0)
    assert first == {"a": Moments(count=2, mean=3.0, variance=4.0)}


# ------------------------------------------------------------------------------------------------ a round's objectives


def make_group(text: str, *rows: tuple[float, float]) -> Group:
    prompt = Prompt(text=text)
    samples = tuple(
        ScoredSample(
            sample=Sample(id=f"{text}-{k}", prompt=prompt, seed=k),
            scores={},
            reward=a + b,
            objectives={"a": a, "b": b},
        )
        for k, (a, b) in enumerate(rows)
    )
    return Group(prompt=prompt, samples=samples)


def test_disagreement_means_no_sample_is_best_in_all_objectives():
    groups = [
        make_group("agree", (1.0, 1.0), (0.0, 0.0)),
        make_group("tie", (1.0, 1.0), (1.0, 0.0)),
        make_group("differ", (1.0, 0.0), (0.0, 1.0)),
    ]
    found = compare_objectives(groups)
    assert found.disagreement == pytest.approx(1 / 3)


def test_correlation_spans_whole_round():
    found = compare_objectives([make_group("x", (0.0, 2.0), (1.0, 1.0)), make_group("y", (2.0, 0.0))])
    assert found.names == ("a", "b")
    assert found.correlation[0] == pytest.approx((1.0, -1.0))
    flat = compare_objectives([make_group("x", (0.0, 5.0), (1.0, 5.0))])
    assert math.isnan(flat.correlation[0][1])


def test_single_objective_has_no_multi_objective_metrics():
    only = ScoredSample(
        sample=Sample(id="0", prompt=Prompt(text="x"), seed=0), scores={}, reward=1.0, objectives={"a": 1.0}
    )
    assert compare_objectives([Group(prompt=Prompt(text="x"), samples=(only,))]) is None
    assert compare_objectives([]) is None


@pytest.mark.parametrize("method", get_args(CombineMethod))
@pytest.mark.parametrize("outlier", [-100.0, 1e6])
@pytest.mark.parametrize("is_rare", [False, True])
def test_outlier_does_not_change_what_other_prompts_select(method, outlier, is_rare):
    first_N, second_N = torch.rand(2, 256, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    if is_rare:
        first_N = (first_N > 0.94).double()
    samples = [Sample(id=str(index), prompt=Prompt(text=str(index // 8)), seed=index) for index in range(256)]

    def select() -> list[int]:
        values = {"first": first_N, "second": second_N}
        moments = update_moments({}, values)
        combination = RewardCombination(weights={"first": 1.0, "second": 1.0}, method=method, moments=moments)
        reward_N = torch.tensor([scored.reward for scored in combine_rewards(samples, values, combination)[8:]])
        return reward_N.view(31, 8).argmax(1).tolist()

    first_N[0] = math.nan
    before = select()
    first_N[0] = outlier
    assert select() == before


def test_rare_successes_are_no_outliers():
    assert compute_moments(torch.tensor([1.0] + [0.0] * 99)).mean == 0.01


def combine_by_prompt(values: dict[str, torch.Tensor], **weights: float) -> list[Group]:
    """Combine scores [P, K] with the default method."""
    num_prompts, num_samples = next(iter(values.values())).shape
    samples = [
        Sample(id=str(i), prompt=Prompt(text=str(i // num_samples)), seed=i) for i in range(num_prompts * num_samples)
    ]
    flat = {name: value_PK.flatten() for name, value_PK in values.items()}
    return group_scored_samples(combine_rewards(samples, flat, RewardCombination(weights=weights)))


@pytest.mark.parametrize(("weight", "expected"), [(1.0, [0.707, 0.707]), (3.0, [0.316, 0.949])])
def test_say_follows_the_weights_even_if_a_reward_varies_mostly_between_prompts(weight, expected):
    warmth_PK, clip_PK, offset_PK = torch.randn(3, 1000, 4, generator=torch.Generator().manual_seed(0))
    groups = combine_by_prompt({"warmth": warmth_PK + 10 * offset_PK[:, :1], "clip": clip_PK}, warmth=1.0, clip=weight)
    assert list(compare_objectives(groups).say.values()) == pytest.approx(expected, abs=0.06)  # weights over their norm


def test_reward_that_is_constant_within_prompts_has_no_say_and_scales_no_other():
    values = {"length": torch.tensor([[1.0, 1.0], [3.0, 3.0]]), "clip": torch.tensor([[0.0, 2.0], [2.0, 0.0]])}
    groups = combine_by_prompt(values, length=1.0, clip=1.0)
    assert [scored.reward for group in groups for scored in group.scored] == [-2, 0, 2, 0]
    assert compare_objectives(groups).say == pytest.approx({"length": math.nan, "clip": 1.0}, nan_ok=True)
