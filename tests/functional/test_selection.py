"""Selection keeps the samples that the papers' rules keep."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace

import pytest
import torch

from raftdiff.core.types import Example, Group, Prompt, Sample, ScoredSample
from raftdiff.functional.losses import weighted_loss
from raftdiff.functional.selection import (
    centered_advantages,
    reward_key,
    select_above_global,
    select_above_interpolation,
    select_above_percentile,
    select_best_overall,
    select_best_per_group,
    select_hybrid,
    select_pareto_front,
    select_random_per_group,
    vmpo_temperature,
    vmpo_weights,
    weigh_pairs_by_range,
)


def make_group(text: str, *rewards: float | None, penalties: tuple[float, ...] = ()) -> Group:
    """The samples of the prompt `text`; the k-th has the id `text-k`."""
    prompt = Prompt(text=text)
    return Group(
        prompt=prompt,
        samples=tuple(
            ScoredSample(
                sample=Sample(id=f"{text}-{k}", prompt=prompt, seed=k),
                scores={},
                reward=reward,
                penalty=penalties[k] if penalties else 0.0,
            )
            for k, reward in enumerate(rewards)
        ),
    )


def get_ids(chosen: list[ScoredSample]) -> list[str]:
    return [scored.sample.id for scored in chosen]


GROUPS = [make_group("a", 1.0, 5.0, 3.0), make_group("b", 9.0, 8.0, 7.0), make_group("c", 2.0, 0.0, 4.0)]


def test_best_of_group_orders_by_group_then_rank():
    assert get_ids(select_best_per_group(GROUPS)) == ["a-1", "b-0", "c-2"]
    assert get_ids(select_best_per_group(GROUPS, keep=2)) == ["a-1", "a-2", "b-0", "b-1", "c-2", "c-0"]


def test_best_overall_ignores_prompts():
    assert get_ids(select_best_overall(GROUPS, 4)) == ["a-1", "b-0", "b-1", "b-2"]


def test_hybrid_keeps_top_group_winners():
    assert get_ids(select_hybrid(GROUPS, 2)) == ["a-1", "b-0"]


def test_threshold_is_strict():
    assert get_ids(select_above_global(GROUPS, 5 / 9)) == ["b-0", "b-1", "b-2"]
    assert select_above_global(GROUPS, 1.0) == []


def test_keep_above_sample_count_keeps_all():
    assert len(select_best_per_group(GROUPS, keep=5)) == len(select_best_overall(GROUPS, 50)) == 9
    assert len(select_hybrid(GROUPS, 50)) == 3


def test_ties_break_by_group_then_index():
    tied = [make_group("a", 1.0, 2.0, 2.0), make_group("b", 2.0, 2.0, 2.0)]
    assert get_ids(select_best_per_group(tied)) == ["a-1", "b-0"]
    assert get_ids(select_best_overall(tied, 3)) == ["a-1", "a-2", "b-0"]
    assert get_ids(select_hybrid(tied, 1)) == ["a-1"]


def test_failed_samples_are_excluded():
    groups = [make_group("a", -3.0, None, -1.0), make_group("b", None, None), make_group("c", math.nan, -2.0, math.inf)]
    assert get_ids(select_best_per_group(groups)) == ["a-2", "c-1"]
    assert get_ids(select_best_overall(groups, 2)) == ["a-2", "c-1"]
    assert get_ids(select_hybrid(groups, 3)) == ["a-2", "c-1"]
    assert get_ids(select_above_global(groups, 0.25)) == ["a-2", "c-1"]
    assert get_ids(sorted(select_random_per_group(groups, 3, round=0, seed=0), key=lambda s: s.sample.id)) == [
        "a-0",
        "a-2",
        "c-1",
    ]


def test_empty_or_unscored_groups_select_nothing():
    for groups in ([], [make_group("a", None, None)], [make_group("a")]):
        assert select_best_per_group(groups) == select_best_overall(groups, 3) == select_hybrid(groups, 3) == []
        assert select_above_global(groups, 0.0) == select_random_per_group(groups, round=0, seed=0) == []


def test_ranking_subtracts_the_penalty():
    assert get_ids(select_best_per_group([make_group("a", 2.0, 1.0, penalties=(0.75, 0.125))])) == ["a-0"]
    penalized = [make_group("a", 2.0, 1.0, penalties=(1.5, 0.25))]
    assert get_ids(select_best_per_group(penalized)) == ["a-1"]
    assert get_ids(select_best_overall(penalized, 1)) == ["a-1"]
    assert get_ids(select_hybrid(penalized, 1)) == ["a-1"]


def test_nonfinite_penalty_excludes_sample():
    assert get_ids(select_best_per_group([make_group("a", 5.0, 1.0, penalties=(math.nan, 0.0))])) == ["a-1"]


def test_prompt_offset_affects_only_global_selection():
    """Claim R4. The constants are exact in binary, so that adding them cannot change an order by rounding."""
    groups = [make_group(f"p{i}", *(float((7 * i + 3 * k) % 8) for k in range(8))) for i in range(6)]
    shifted = [
        replace(g, samples=tuple(replace(s, reward=reward_key(s) + 64.0 * (i < 2)) for s in g.samples))
        for i, g in enumerate(groups)
    ]
    for keep in (1, 3):
        assert get_ids(select_best_per_group(shifted, keep)) == get_ids(select_best_per_group(groups, keep))

    def coverage(chosen: list[ScoredSample]) -> int:
        return len({scored.sample.prompt.id for scored in chosen})

    assert coverage(select_best_overall(groups, 6)) == 6
    assert coverage(select_best_overall(shifted, 6)) == 2


def test_random_selection_ignores_rewards_and_other_groups():
    groups = [make_group(f"p{i}", *map(float, range(8))) for i in range(50)]
    reversed_rewards = [
        replace(g, samples=tuple(replace(s, reward=-100.0 * reward_key(s)) for s in g.samples)) for g in groups
    ]
    chosen = get_ids(select_random_per_group(groups, round=2, seed=5))
    assert get_ids(select_random_per_group(reversed_rewards, round=2, seed=5)) == chosen
    assert get_ids(select_random_per_group(groups[30:], round=2, seed=5)) == chosen[30:]
    assert get_ids(select_random_per_group(groups, round=3, seed=5)) != chosen
    assert get_ids(select_random_per_group(groups, round=2, seed=6)) != chosen


def test_random_selection_is_uniform_and_without_replacement():
    groups = [make_group(f"p{i}", 0.0, 1.0, 2.0, 3.0) for i in range(2000)]
    counts = Counter(scored.reward for scored in select_random_per_group(groups, round=0, seed=0))
    assert all(abs(counts[reward] - 500) < 5 * math.sqrt(2000 * 0.25 * 0.75) for reward in (0.0, 1.0, 2.0, 3.0))
    assert len(set(get_ids(select_random_per_group(groups, 4, round=0, seed=0)))) == 8000


def test_weighted_loss_detaches_weights():
    sample_loss_B = torch.tensor([2.0, 0.5, 3.0], requires_grad=True)
    loss_B, metrics = weighted_loss(sample_loss_B, torch.tensor([1.0, 4.0, 0.0]))
    assert loss_B.tolist() == [2.0, 2.0, 0.0]
    loss_B.sum().backward()
    assert sample_loss_B.grad is not None and sample_loss_B.grad.tolist() == [1.0, 4.0, 0.0]
    assert metrics["error"].tolist() == pytest.approx([2.0, 0.5, 3.0]) and not metrics["error"].requires_grad


# A hard prompt beside an easy one, and a third whose rewards are all equal; from 0 to 10 in all.
HARD_AND_EASY = [
    make_group("hard", 0.0, 1.0, 2.0, 3.0),
    make_group("easy", 7.0, 8.0, 9.0, 10.0),
    make_group("flat", 5.0, 5.0),
]


def test_global_threshold_uses_globally_scaled_rewards():
    """Claim S6."""
    assert get_ids(select_above_global(HARD_AND_EASY, 0.25)) == [
        "hard-3",
        "easy-3",
        "easy-2",
        "easy-1",
        "easy-0",
        "flat-0",
        "flat-1",
    ]
    assert get_ids(select_above_global(HARD_AND_EASY, 0.7)) == ["easy-3", "easy-2", "easy-1"]  # strictly: 7 is .7
    assert get_ids(select_above_global(HARD_AND_EASY, 0.95)) == ["easy-3"]
    moved = [
        replace(g, samples=tuple(replace(s, reward=4.0 * reward_key(s) - 64.0) for s in g.samples)) for g in GROUPS
    ]
    assert (
        get_ids(select_above_global(moved, 0.4))
        == get_ids(select_above_global(GROUPS, 0.4))
        == ["a-1", "b-0", "b-1", "b-2", "c-2"]
    )


def test_global_threshold_at_zero_and_with_equal_rewards():
    assert len(select_above_global(HARD_AND_EASY, 0.0)) == 10
    flat = [make_group("a", 2.0, 2.0), make_group("b", 2.0)]
    assert len(select_above_global(flat, 0.0)) == 3 and select_above_global(flat, 0.1) == []


def test_percentile_threshold_is_per_prompt():
    """Claim S6. The quantile .7 of four samples lies at .7 * 3 = 2.1 of the way up, between the two best."""
    assert get_ids(select_above_percentile(HARD_AND_EASY, 0.5)) == ["hard-3", "hard-2", "easy-3", "easy-2", "flat-0"]
    for fraction in (0.7, 0.95, 1.0):
        assert get_ids(select_above_percentile(HARD_AND_EASY, fraction)) == ["hard-3", "easy-3", "flat-0"]
    assert get_ids(select_above_percentile([make_group("a", 1.0, None, 2.0), make_group("b", None)], 0.0)) == ["a-2"]


def test_percentile_threshold_matches_top_m():
    for k in range(2, 17):
        groups = [make_group("a", *(float((5 * i) % k + 1 / (i + 1)) for i in range(k)))]
        for m in range(1, k):
            assert get_ids(select_above_percentile(groups, 1 - m / k)) == get_ids(select_best_per_group(groups, m))


def test_interpolated_threshold_spans_mean_to_max():
    groups = [make_group("a", 0.0, 5.0, 5.5, 7.0), make_group("b", 6.0)]  # of a the mean is 4.375
    assert get_ids(select_above_interpolation(groups, 0.0)) == ["a-3", "a-2", "a-1", "b-0"]
    assert get_ids(select_above_interpolation(groups, 0.3)) == ["a-3", "a-2", "b-0"]  # 4.375 + .3 * 2.625 = 5.1625
    assert get_ids(select_above_interpolation(groups, 0.5)) == ["a-3", "b-0"]  # 5.6875
    assert get_ids(select_above_interpolation([make_group("a", 0.1, 0.7, 0.3, 0.7)], 1.0)) == [
        "a-1"
    ]  # nothing is above the best


def test_advantage_is_reward_minus_prompt_mean():
    found = centered_advantages([make_group("a", 1.0, None, 5.0), make_group("b", 9.0), make_group("c", None)])
    assert found == {"a-0": -2.0, "a-2": 2.0, "b-0": 0.0}


def test_vmpo_temperature_meets_kl_constraint():
    advantage_N = [2.0, 0.5, -0.25, -1.0]
    for epsilon in (0.01, 0.1, 1.0):
        fraction_N = [w / 4 for w in vmpo_weights(advantage_N + [-9.0] * 4, epsilon)[:4]]
        assert sum(p * math.log(4 * p) for p in fraction_N) == pytest.approx(epsilon, rel=1e-3)
    # scaling and moving the advantages scales the temperature with them
    assert vmpo_temperature([23.0, 8.0, 0.5, -7.0], 0.1) == pytest.approx(
        10 * vmpo_temperature(advantage_N, 0.1), rel=1e-3
    )


def test_vmpo_keeps_top_half_with_mean_weight_1():
    weights = vmpo_weights([0.0, 3.0, -1.0, 1.0, -2.0], 0.1)
    assert weights[2] == weights[4] == 0.0
    assert weights[1] > weights[3] > weights[0] > 0 and sum(weights) == pytest.approx(3.0)
    assert vmpo_weights([1.0, 1.0, 1.0, 1.0], 0.1) == [1.0, 1.0, 0.0, 0.0]
    assert vmpo_weights([0.5], 0.1) == [1.0]
    assert vmpo_weights([1e6 + 1, 1e6, 0.0, 0.0], 10.0) == pytest.approx([2.0, 0.0, 0.0, 0.0])  # without an overflow


def make_objective_group(text: str, *rows: tuple[float, ...]) -> Group:
    found = make_group(text, *(sum(row) for row in rows))
    samples = [
        replace(s, objectives=dict(zip("abc", row, strict=False))) for s, row in zip(found.samples, rows, strict=True)
    ]
    return replace(found, samples=tuple(samples))


def test_pareto_front_keeps_nondominated_samples():
    # 3 is dominated by 0, and 4 by 2; 1 and 5 are equal and stay both
    front = make_objective_group("p", (3.0, 1.0), (2.0, 2.0), (1.0, 3.0), (3.0, 0.0), (0.0, 3.0), (2.0, 2.0))
    assert get_ids(select_pareto_front([front])) == ["p-0", "p-1", "p-2", "p-5"]
    assert get_ids(select_pareto_front([make_objective_group("q", (1.0, 1.0, 1.0), (0.0, 1.0, 1.0)), front]))[:1] == [
        "q-0"
    ]


def test_pairs_are_weighted_by_the_range_of_their_prompt():
    groups = [make_group("a", 2.0, None, -2.0), make_group("b", 1.5, 0.0, penalties=(0.5, 0.0)), make_group("c", None)]
    pairs = [
        Example(sample=group.samples[0].sample, weight=0.5, others=(Example(sample=group.samples[-1].sample),))
        for group in groups[:2]
    ]
    unpaired = Example(sample=groups[1].samples[0].sample)
    assert [example.weight for example in weigh_pairs_by_range([*pairs, unpaired], groups)] == [0.5, 0.125, 1.0]
