"""Rewards over samples: failures contained and counted, values combined."""

from __future__ import annotations

import logging
import math

import pytest
import torch

from raftdiff.core.errors import ConfigError, ScoringError
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import Moments
from raftdiff.functional.objectives import STD_FLOOR, RewardCombination, combine_rewards, standardize
from raftdiff.loop.rounds import run_rounds
from raftdiff.reward_models.scoring import score_in_batches, score_samples
from raftdiff.stages.scoring import warn_constant_rewards
from support.data import make_samples
from support.tiny_runs import make_three_weights_run, make_tiny_config

NAN, INFINITY = math.nan, math.inf


class LookupReward(Reward):
    """A reward that looks its values up by sample id, raises where the value is an exception, and notes what it saw."""

    def __init__(self, values, *, name="table", modality="image"):
        self.values, self.name, self.modality = values, name, modality
        self.seen: list[list[str]] = []

    def score(self, samples):
        self.seen.append([s.id for s in samples])
        found = [self.values[int(s.id)] for s in samples]
        for value in found:
            if isinstance(value, Exception):
                raise value
        return torch.tensor(found, dtype=torch.float32)


def is_nan(value_N):
    return value_N.isnan().tolist()


class TestScoreParts:
    def test_scores_keep_sample_order_at_any_batch_size(self):
        for batch_size in (1, 2, 5, 100):
            reward = LookupReward([3.0, 1.0, 4.0, 1.5, 9.0])
            assert score_in_batches(make_samples(5), reward, batch_size=batch_size).tolist() == [3, 1, 4, 1.5, 9]
            assert max(map(len, reward.seen)) <= batch_size

    def test_invalid_samples_are_not_scored(self):
        reward = LookupReward([1.0, RuntimeError("must not be asked"), 3.0])
        value_N = score_in_batches(make_samples(3, invalid=(1,)), reward)
        assert reward.seen == [["0", "2"]]
        assert is_nan(value_N) == [False, True, False]

    def test_nonfinite_scores_are_missing(self):
        value_N = score_in_batches(make_samples(5), LookupReward([1.0, NAN, INFINITY, -INFINITY, 0.0]), max_failed=0.6)
        assert is_nan(value_N) == [False, True, True, True, False]
        assert value_N[4] == 0

    def test_reward_exception_affects_only_its_sample(self):
        reward = LookupReward([1.0, ValueError("cannot decode"), 3.0, 4.0])
        value_N = score_in_batches(make_samples(4), reward, batch_size=3)
        assert reward.seen == [["0", "1", "2"], ["0"], ["1"], ["2"], ["3"]]
        assert value_N.tolist()[:1] + value_N.tolist()[2:] == [1, 3, 4] and is_nan(value_N)[1]

    @pytest.mark.integration
    def test_oom_falls_back_to_single_samples(self):
        class Small(LookupReward):
            def score(self, samples):
                if len(samples) > 1:
                    raise torch.OutOfMemoryError("out of memory")
                return super().score(samples)

        assert score_in_batches(make_samples(3), Small([1.0, 2.0, 3.0]), max_failed=0).tolist() == [1, 2, 3]

    def test_max_failed_error_names_reward_count_and_first_exception(self):
        reward = LookupReward([1.0, OSError("the judge is away"), RuntimeError("later"), 4.0], name="judge")
        with pytest.raises(ScoringError, match=r"'judge' failed on 2 of 4 samples \(OSError: the judge is away,") as e:
            score_in_batches(make_samples(4), reward, max_failed=0.4)
        assert isinstance(e.value.__cause__, OSError)
        assert "\n" not in str(e.value)

    def test_nonfinite_scores_count_toward_max_failed(self):
        with pytest.raises(ScoringError, match="failed on 1 of 2 samples .it returned None, NaN or infinity"):
            score_in_batches(make_samples(2), LookupReward([NAN, 1.0]), max_failed=0.4)

    def test_max_failed_is_inclusive_and_ignores_invalid_samples(self, caplog):
        with caplog.at_level(logging.WARNING, logger="raftdiff.stages.scoring"):
            value_N = score_in_batches(
                make_samples(5, invalid=(4,)), LookupReward([NAN, NAN, 1.0, 2.0, 0.0]), max_failed=0.5
            )
        assert is_nan(value_N) == [True, True, False, False, True]
        assert "failed on 2 of 4 samples" in caplog.text

    def test_values_of_wrong_shape_are_rejected(self):
        class Columns(LookupReward):
            def score(self, samples):
                return super().score(samples)[:, None].expand(-1, 3)

        with pytest.raises(ConfigError, match="returned 2x3 for 2 samples"):
            score_in_batches(make_samples(2), Columns([1.0, 2.0]))

    def test_misconfigured_reward_stops_immediately(self):
        reward = LookupReward([ConfigError("no such head"), 1.0])
        with pytest.raises(ConfigError, match="no such head"):
            score_in_batches(make_samples(2), reward, max_failed=1)
        assert len(reward.seen) == 1

    def test_reward_for_texts_is_rejected_on_images(self):
        with pytest.raises(ConfigError, match="'table' scores text, but sample 0 has none"):
            score_in_batches(make_samples(2), LookupReward([1.0, 2.0], modality="text"))

    def test_empty_input_is_no_failure(self):
        assert is_nan(score_in_batches(make_samples(1, invalid=(0,)), LookupReward([0.0]), max_failed=0)) == [True]
        assert score_in_batches([], LookupReward([])).shape == (0,)

    def test_scoring_streams_batches_and_counts_failures_globally(self, caplog):
        reward, ahead = LookupReward([ValueError("first"), *range(1, 19), NAN]), []

        def samples():
            for number, sample in enumerate(make_samples(20, invalid=(9,))):
                ahead.append(number - max((int(id) for batch in reward.seen for id in batch), default=-1))
                yield sample

        with caplog.at_level(logging.WARNING):
            value_N = score_in_batches(samples(), reward, batch_size=2)
        assert max(ahead) == 8
        assert value_N.nan_to_num(-1).tolist() == [-1 if i in (0, 9, 19) else i for i in range(20)]
        [message] = caplog.messages
        assert "failed on 2 of 19 samples (ValueError: first, for the prompt 'a red circle')" in message


class TestScore:
    def test_sum_weights_raw_values(self):
        rewards = [
            WeightedReward(reward=LookupReward([20.0, 30.0], name="clip"), weight=0.5),
            WeightedReward(reward=LookupReward([5.0, 4.0], name="size"), weight=-1.0),
        ]
        scored = score_samples(make_samples(2), rewards, combine="sum")
        assert [s.reward for s in scored] == [5, 11]
        assert [dict(s.scores) for s in scored] == [{"clip": 20, "size": 5}, {"clip": 30, "size": 4}]
        assert [s.sample.id for s in scored] == ["0", "1"]

    def test_standardization_is_scale_invariant(self):
        # Values -1, 0, 1 times any scale have the deviation sqrt(2/3): they become -sqrt(1.5), 0, sqrt(1.5).
        rewards = [
            WeightedReward(reward=LookupReward([900.0, 1000.0, 1100.0], name="large")),
            WeightedReward(reward=LookupReward([0.3, 0.1, 0.2], name="small"), weight=2.0),
        ]
        scored = score_samples(make_samples(3), rewards, combine="standardized")
        unit = math.sqrt(1.5)
        assert [s.reward for s in scored] == pytest.approx([-unit + 2 * unit, -2 * unit, unit], abs=1e-5)
        assert scored[0].scores == pytest.approx({"large": 900, "small": 0.3})

    def test_standardization_leaves_failures_out(self):
        scored = score_samples(make_samples(3), [WeightedReward(reward=LookupReward([1.0, NAN, 3.0]))], max_failed=0.5)
        assert [s.reward for s in scored] == [pytest.approx(-1), None, pytest.approx(1)]

    def test_constant_reward_has_no_effect(self):
        rewards = [
            WeightedReward(reward=LookupReward([27.1] * 3, name="flat")),
            WeightedReward(reward=LookupReward([1.0, 2.0, 3.0])),
        ]
        unit = math.sqrt(1.5)
        scored = score_samples(make_samples(3), rewards)
        assert [s.reward for s in scored] == pytest.approx([-unit, 0, unit], abs=1e-6)

    def test_std_has_floor(self):
        value_N = standardize(torch.tensor([0.0, 1e-6], dtype=torch.float64))
        assert value_N.tolist() == pytest.approx([-0.5e-6 / STD_FLOOR, 0.5e-6 / STD_FLOOR])

    def test_missing_weighted_score_gives_no_reward(self):
        rewards = [
            WeightedReward(reward=LookupReward([1.0, NAN, 3.0], name="first")),
            WeightedReward(reward=LookupReward([1.0, 2.0, NAN], name="second"), weight=-0.5),
        ]
        scored = score_samples(make_samples(3), rewards, combine="sum", max_failed=0.5)
        assert [s.reward for s in scored] == [0.5, None, None]
        assert [set(s.scores) for s in scored] == [{"first", "second"}, {"second"}, {"first"}]

    def test_monitored_reward_is_stored_but_not_combined(self):
        rewards = [
            WeightedReward(reward=LookupReward([1.0, 2.0], name="trained")),
            WeightedReward(reward=LookupReward([7.0, NAN], name="watched"), weight=0),
        ]
        scored = score_samples(make_samples(2), rewards, combine="sum", max_failed=0.5)
        assert [s.reward for s in scored] == [1, 2]
        assert [dict(s.scores) for s in scored] == [{"trained": 1, "watched": 7}, {"trained": 2}]

    def test_invalid_sample_has_no_scores(self):
        scored = score_samples(make_samples(2, invalid=(0,)), [WeightedReward(reward=LookupReward([0.0, 1.0]))])
        assert (dict(scored[0].scores), scored[0].reward) == ({}, None)
        assert scored[1].reward == 0  # alone it is its own mean

    def test_zero_score_is_valid(self):
        (scored,) = score_samples(make_samples(1), [WeightedReward(reward=LookupReward([0.0]))], combine="sum")
        assert (dict(scored.scores), scored.reward) == ({"table": 0}, 0)

    def test_duplicate_reward_names_are_rejected(self):
        with pytest.raises(ConfigError, match="two rewards are named 'table'"):
            score_samples(
                make_samples(1),
                [WeightedReward(reward=LookupReward([1.0])), WeightedReward(reward=LookupReward([1.0]))],
            )

    @pytest.mark.parametrize("rewards", [[], [WeightedReward(reward=LookupReward([1.0]), weight=0)]])
    def test_missing_ranking_reward_is_rejected(self, rewards):
        with pytest.raises(ConfigError, match="no reward has a weight"):
            score_samples(make_samples(1), rewards)


class TestCombination:
    """Three samples on which "a" is 1, 2, 3 and "b" 30, 20, 10."""

    def rewards_of(self, **how) -> list[float | None]:
        values = {"a": torch.tensor([1.0, 2.0, 3.0]), "b": torch.tensor([30.0, 20.0, 10.0])}
        return [s.reward for s in combine_rewards(make_samples(3), values, RewardCombination(**how))]

    def test_running_statistics_apply_except_in_per_round_mode(self):
        moments = {"a": Moments(count=9, mean=2.0, variance=4.0), "b": Moments(count=9, mean=0.0, variance=100.0)}
        how = {"weights": {"a": 1.0, "b": 0.5}, "moments": moments}
        # z of a: -.5, 0, .5; of b, weighted: 1.5, 1, .5
        assert self.rewards_of(method="weighted-linear", **how) == [1.0, 1.0, 1.0]
        assert self.rewards_of(method="worst-case", **how) == [-0.5, 0.0, 0.5]
        unit = math.sqrt(1.5)
        assert self.rewards_of(method="standardized", **how) == pytest.approx([-unit / 2, 0, unit / 2])

    def test_standardization_defaults_to_sample_statistics(self):
        unit = math.sqrt(1.5)
        found = self.rewards_of(method="worst-case", weights={"a": 1.0, "b": 1.0})
        assert found == pytest.approx([-unit, 0, -unit])


@pytest.mark.integration
def test_constant_reward_is_reported(tmp_path, caplog):
    run_rounds(
        make_three_weights_run(make_tiny_config(tmp_path, rounds=1), reward=lambda images, prompts: [3.0] * len(images))
    )
    lines = [record.getMessage() for record in caplog.records if record.name == "raftdiff.stages.scoring"]
    assert lines == ["reward 'redness' is 3 for all 8 scored samples of the round, so it cannot rank them"]
    caplog.clear()
    values = {"watched": torch.ones(2), "varied": torch.tensor([1.0, 2.0, math.nan]), "lone": torch.ones(1)}
    warn_constant_rewards(values, {"watched": 0.0, "varied": 1.0, "lone": 1.0})
    assert not caplog.records
