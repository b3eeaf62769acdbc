"""The public `evaluate`, without a run."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import raftdiff
from raftdiff.reward_models.function import FunctionReward
from support.tiny_runs import ThreeWeights, redness

PROMPTS = [f"prompt {index}" for index in range(12)]


def make_policy(red: float) -> ThreeWeights:
    policy = ThreeWeights()
    policy.color.data[0] += red
    return policy


@pytest.mark.parametrize(("red", "kind"), [(0.0, "unchanged"), (0.5, "healthy"), (-0.5, "unimproved")])
def test_verdict_needs_only_a_policy_a_function_and_prompts(red, kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert raftdiff.evaluate(make_policy(red), [redness], PROMPTS, seeds_per_prompt=2).verdict.kind == kind
    assert not list(tmp_path.iterdir())


def test_weight_of_a_reward_decides_the_verdict():
    cost = raftdiff.WeightedReward(reward=FunctionReward(redness), weight=-1.0)
    assert raftdiff.evaluate(make_policy(-0.5), [cost], PROMPTS, seeds_per_prompt=2).verdict.kind == "healthy"


def test_more_seeds_reuse_the_samples_in_the_folder(tmp_path):
    policy = make_policy(0.5)
    for num_seeds in (3, 2, 4):
        result = raftdiff.evaluate(policy, [redness], PROMPTS, seeds_per_prompt=num_seeds, round=1, folder=tmp_path)
        assert len(result.aligned[0].per_sample["redness"]) == num_seeds * len(PROMPTS)
    assert policy.passes == 2 * 4 * len(PROMPTS)
    with pytest.raises(raftdiff.ConfigError, match="another seed"):
        raftdiff.evaluate(policy, [redness], PROMPTS, seed=1, round=1, folder=tmp_path)


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        ({"held_out_rewards": [redness]}, "own name"),
        ({"rewards": redness}, "no list"),
        ({"rewards": ["clip"]}, "run.rewards"),
        ({"prompts": "a cat"}, "no list"),
        ({"prompts": ["a cat", "a dog", "a cat"]}, "'a cat' is listed twice"),
        ({"seeds_per_prompt": 0}, "seeds_per_prompt"),
        ({"seed": -1}, "seed"),
        ({"round": -1}, "rounds start at 1"),
        ({"guidance_scales": [2.0, 2.0]}, "guidance_scales"),
        ({"guidance_scales": [-1.0]}, "guidance_scales"),
        ({"rewards": []}, "rewards"),
        ({"held_out_rewards": [FunctionReward(redness, "diversity")]}, "built-in metric"),
        ({"config": {"seed": 1}}, "RunConfig"),
        ({"folder": "samples"}, "`round`"),
        ({"base": [None]}, "`folder`"),
    ],
)
def test_arguments_that_would_give_a_wrong_result_are_rejected(arguments, hint):
    with pytest.raises(raftdiff.ConfigError, match=hint):
        raftdiff.evaluate(make_policy(0.5), **{"rewards": [redness], "prompts": PROMPTS} | arguments)


@pytest.mark.parametrize(
    ("red", "num_prompts", "advice"),
    [(0.0, 12, "train for longer"), (-0.5, 12, "smaller steps"), (0.5, 3, "more prompts")],
)
def test_advice_assumes_no_run(red, num_prompts, advice):
    verdict = raftdiff.evaluate(make_policy(red), [redness], PROMPTS[:num_prompts], seeds_per_prompt=2).verdict
    assert advice in verdict.advice
    assert not re.search(r"\b(run|report|raftdiff)\b", verdict.advice)


def closeness(images, truth):
    return [len(path) for path in truth]


@pytest.mark.parametrize("argument", ["rewards", "held_out_rewards"])
def test_reward_that_applies_to_no_prompt_is_rejected(argument):
    def agreement(images, prompts, truth):
        return closeness(images, truth)

    with pytest.raises(raftdiff.DataError, match="`truth`"):
        raftdiff.evaluate(make_policy(0.5), **{"rewards": [redness], "prompts": PROMPTS, argument: [agreement]})


def test_rows_with_paths_are_evaluated():
    rows = [{"prompt": "a cat", "truth": Path("a.png")}, raftdiff.Prompt(text="a dog", metadata={"truth": Path("b")})]
    result = raftdiff.evaluate(make_policy(0.5), [closeness], rows, seeds_per_prompt=1, guidance_scales=2.0)
    assert list(result.aligned[0].per_sample["closeness"]) == [5, 1]
    assert result.aligned[0].guidance_scale == 2.0


def test_policy_that_was_trained_on_data_needs_only_judges():
    result = raftdiff.evaluate(make_policy(0.5), [], PROMPTS, held_out_rewards=[redness], is_offline=True)
    assert result.aligned[0].gains["redness"].low > 0


def test_held_out_reward_without_a_weight_is_only_shown():
    cost = FunctionReward(lambda images, prompts: [-score for score in redness(images, prompts)], "cost")
    held_out = [raftdiff.WeightedReward(reward=cost, weight=0)]
    result = raftdiff.evaluate(make_policy(0.5), [redness], PROMPTS, held_out_rewards=held_out, seeds_per_prompt=2)
    assert result.aligned[0].gains["cost"].high < 0
    assert result.aligned[0].judges == ()
    assert result.verdict.kind == "healthy"


def test_advice_on_identical_models_names_the_initial_lora():
    verdict = raftdiff.evaluate(make_policy(0.0), [redness], PROMPTS, seeds_per_prompt=2).verdict
    assert "`adapter.reference: base`" in verdict.advice
