"""A run is evaluated again with more seeds."""

from __future__ import annotations

import numpy as np
import pytest

from benchmarks.error_rates import CASES, evaluate, load_setup, measure_rates
from raftdiff.core.types import PairedEvaluation
from raftdiff.verdict.history import History
from raftdiff.verdict.repetition import combine_evaluations, count_tests, find_settling_seeds
from raftdiff.verdict.verdict import judge_model

NUM_PROMPTS = 48


def make_pair(num_seeds: int, gain: float, *, prompt_std: float = 0.0, seed_std: float = 0.0) -> PairedEvaluation:
    """Return an evaluation with exactly this mean gain. The base model's scores have a std of 1."""
    config = load_setup("sd15-aesthetic").config
    rng = np.random.default_rng(0)

    def draw(num_columns: int) -> np.ndarray:
        value_PK = rng.normal(size=(NUM_PROMPTS, num_columns))
        return (value_PK - value_PK.mean()) / value_PK.std()

    base_PK = draw(num_seeds)
    aligned_PK = base_PK + gain + prompt_std * draw(1) + seed_std * draw(num_seeds)
    base = evaluate(config, dict.fromkeys(config.trained_rewards, base_PK), num_seeds)
    aligned = evaluate(config, dict.fromkeys(config.trained_rewards, aligned_PK), num_seeds, base)
    return PairedEvaluation(round=1, seeds_per_prompt=num_seeds, base=(base,), aligned=(aligned,))


def read(pair: PairedEvaluation) -> History:
    return History.from_pair(load_setup("sd15-aesthetic").config, pair)


def test_repetitions_together_have_a_bounded_error():
    assert sum(0.025 / count_tests(repetition) for repetition in range(1, 1000)) == pytest.approx(0.002, rel=0.01)


@pytest.mark.parametrize(
    ("gain", "was_healthy", "kind"), [(0.36, False, "inconclusive"), (0.36, True, "healthy"), (0.6, False, "healthy")]
)
def test_only_a_clear_gain_makes_a_run_healthy_later(gain, was_healthy, kind):
    later = make_pair(8, gain, prompt_std=1)  # with 0.36, t is 2.5
    final = combine_evaluations({"held-out": make_pair(2, 0.1)}, {"held-out": later}, was_healthy=was_healthy)
    assert judge_model(read(final["held-out"]), final).kind == kind


def test_seeds_are_advised_only_against_their_own_noise():
    assert find_settling_seeds(read(make_pair(7, 0.14, seed_std=1.4)), 1, "reward") == 28
    assert find_settling_seeds(read(make_pair(7, 0.14, prompt_std=0.55, seed_std=0.1)), 1, "reward") is None


@pytest.mark.integration
def test_repetitions_find_a_real_gain():
    assert measure_rates(CASES["gain 0.2"], 24, 8).healthy < 1
    assert measure_rates(CASES["gain 0.2"], 24, 8, repeat=[28, 112]).healthy == 1
