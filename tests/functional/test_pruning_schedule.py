"""Pruning, on rewards that are written out."""

from __future__ import annotations

import pytest

from raftdiff.config.schema import PruningStage
from raftdiff.functional.pruning import PreviewRewards, choose_preview_steps, compute_pass_fraction, select_survivors


def test_the_best_are_continued_and_those_without_a_reward_are_the_last():
    assert select_survivors([1.0, 3.0, 2.0, None], 2) == [1, 2]
    assert select_survivors([None, -5.0, None], 2) == [0, 1]
    assert select_survivors([0.0, 0.0, 0.0], 1) == [0]


def test_for_pairs_the_worst_are_continued_too():
    rewards = [0.1, 0.5, None, 0.3, 0.4, 0.2]
    assert [select_survivors(rewards, keep, pairs=True) for keep in (2, 3, 4)] == [[0, 1], [0, 1, 4], [0, 1, 4, 5]]


def test_the_steps_of_previews_are_spread_and_leave_something_to_save():
    assert choose_preview_steps(10) == [1, 2, 3, 4, 5, 6, 7]
    assert choose_preview_steps(50) == [4, 8, 13, 17, 21, 26, 30, 35]
    assert choose_preview_steps(2) == [1]


def test_the_passes_of_two_stages():
    # 8 candidates take 2 steps, 4 take 3, and 1 takes 5: 16 + 12 + 5 of 80
    assert compute_pass_fraction(
        [PruningStage(after=2, keep=4), PruningStage(after=5, keep=1)], 8, 10
    ) == pytest.approx(33 / 80)


PREVIEWED = {
    # of two prompts: reversed for one of them after step 1, right in the best and the worst after step 2
    "preview_PK": {1: [[4.0, 3.0, 2.0, 1.0], [1.0, 2.0, 3.0, 4.0]], 2: [[1.0, 3.0, 2.0, 4.0], [1.0, 2.0, 3.0, 4.0]]},
    "reward_PK": [[1.0, 2.0, 3.0, 4.0], [10.0, 20.0, 30.0, 40.0]],
    "steps": 4,
}


def test_what_pruning_keeps_and_costs():
    found = PreviewRewards(**PREVIEWED, needed=1)
    assert (found.correlation(1), found.correlation(2)) == pytest.approx((0.0, 0.9))
    # the best are 1.5 and 15 above the mean; after step 1, the worst of the first prompt is left, 1.5 below it
    assert found.gain(found.at(1)) == pytest.approx((-1.5 + 15) / 16.5)
    assert found.gain(found.at(2)) == 1.0 and found.gain([]) == 1.0
    assert found.passes(found.at(2)) == pytest.approx((4 * 2 + 1 * 2) / 16)
    # two candidates after step 1 lose the best of the first prompt: 3.0 / 16.5 of the gain
    assert found.propose() == [PruningStage(after=2, keep=1)]
    assert "1 after step 2: 100% of the gain for 62% of the passes" in found.describe(found.propose())


def test_pairs_gain_the_difference_of_the_best_and_the_worst():
    found = PreviewRewards(**PREVIEWED, needed=2, pairs=True)
    assert found.gain(found.at(1)) == 1.0  # the ends are the same if all are reversed
    assert found.propose() == [PruningStage(after=1, keep=2)]


def test_nothing_is_proposed_if_previews_say_nothing_or_nothing_has_a_reward():
    useless = {1: [[1.0, 1.0, 1.0, 1.0], [1.0, 1.0, 1.0, 1.0]]}
    found = PreviewRewards(preview_PK=useless, reward_PK=PREVIEWED["reward_PK"], steps=4, needed=1)
    assert found.correlation(1) == 0.0 and found.propose() == []
    nothing = PreviewRewards(preview_PK={1: [[None, None]]}, reward_PK=[[None, None]], steps=4, needed=1)
    assert nothing.propose() == [] and "all samples are finished" in nothing.describe([])
