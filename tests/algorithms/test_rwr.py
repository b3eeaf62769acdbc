"""Reward-weighted regression trains on every sample, the more the better it is."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pytest

from raftdiff.algorithms.raft import Raft
from raftdiff.algorithms.rwr import Rwr
from raftdiff.core.types import Example, Group, Phase, Prompt, Sample, ScoredSample
from raftdiff.loop.rounds import run_rounds
from support.algorithms import make_raft, make_rwr
from support.tiny_runs import make_three_weights_run, make_tiny_config, read_exported_adapter


def make_group(text: str, *rewards: float | None) -> Group:
    """The samples of the prompt `text`; the k-th has the id `text-k`."""
    prompt = Prompt(text=text)
    return Group(
        prompt=prompt,
        samples=tuple(
            ScoredSample(sample=Sample(id=f"{text}-{k}", prompt=prompt, seed=k), scores={}, reward=reward)
            for k, reward in enumerate(rewards)
        ),
    )


def select(rwr: Rwr | Raft, groups: Sequence[Group]) -> list[Example]:
    return rwr.select(groups, round=1, seed=0, phase=Phase(sampled_round=1))


def select_weights(rwr: Rwr, groups: Sequence[Group]) -> dict[str, float]:
    return {example.sample.id: example.weight for example in select(rwr, groups)}


def test_weights_are_exponential_and_normalized_per_prompt():
    # exp(r / .5) of 0 and .5 ln 3 is 1 and 3: a quarter and three quarters of two samples. The failed one is not one.
    groups = [make_group("a", 0.0, None, 0.5 * math.log(3)), make_group("b", 7.0, 7.0, 7.0)]
    found = select_weights(make_rwr(beta=0.5, keep_ties=True), groups)
    assert found == pytest.approx({"a-2": 1.5, "a-0": 0.5, "b-0": 1.0, "b-1": 1.0, "b-2": 1.0})


def test_weights_are_shift_invariant_per_prompt():
    assert select_weights(make_rwr(), [make_group("a", 1.0, 2.0)]) == select_weights(
        make_rwr(), [make_group("a", 1001.0, 1002.0)]
    )


def test_beta_interpolates_between_raft_and_uniform():
    groups = [make_group("a", 1.0, 5.0, 3.0), make_group("b", 9.0, 8.0, 7.0)]
    best = [example.sample.id for example in select(make_raft(), groups)]
    assert select_weights(make_rwr(beta=1e-3, min_weight=0.5), groups) == pytest.approx(dict.fromkeys(best, 3.0))
    assert list(select_weights(make_rwr(beta=1e9), groups).values()) == pytest.approx([1.0] * 6)


def test_min_weight_drops_samples_without_renormalizing():
    groups = [make_group("a", 0.0, math.log(3))]
    assert select_weights(make_rwr(min_weight=0.6), groups) == pytest.approx({"a-1": 1.5})
    assert len(select(make_rwr(min_weight=0.4), groups)) == 2


def test_unscored_prompts_are_skipped():
    assert select(make_rwr(), [make_group("a", None, None)]) == select(make_rwr(), []) == []


@pytest.mark.integration
def test_run_raises_reward(tmp_path):
    def finish(name: str, beta: float):
        options = {"beta": beta}
        config = make_tiny_config(
            tmp_path / name,
            algorithm={"name": "rwr", "options": options},
            sampling={"samples_per_prompt": 4},
            training={"steps": 20},
        )
        return run_rounds(make_three_weights_run(config))

    sharp, flat = finish("sharp", 0.1), finish("flat", 1e9)
    assert [report.selected for report in sharp.reports[1:]] == [16, 16]
    gains = [result.reports[-1].evaluations[0].gains["redness"].mean for result in (sharp, flat)]
    assert gains[0] > 20 and gains[0] > gains[1] + 20  # of 255
    assert read_exported_adapter(sharp.folder) != read_exported_adapter(flat.folder)
