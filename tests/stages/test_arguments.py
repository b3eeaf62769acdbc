"""The public functions check their arguments as a run does."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import raftdiff
from raftdiff.data.prompts import load_prompts, serialize_source
from support.families import make_pipeline
from support.gpu import align_briefly
from support.tiny_runs import ThreeWeights, redness

CONFIG = raftdiff.RunConfig(sampling={"samples_per_prompt": 2, "rollout_steps": None}, combine="sum")
MESSAGES = [{"role": "user", "content": "Hello"}]


def sample(**arguments) -> list[raftdiff.Sample]:
    defaults = {"policy": ThreeWeights(), "prompts": ["a cat"], "config": CONFIG, "round": 1}
    return raftdiff.sample_candidates(**defaults | arguments)


def path_length(images, truth):
    return [len(path) for path in truth]


def needs_answer(images, prompts, answer):
    return [1.0] * len(images)


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        *(({"round": round}, "rounds start at 1") for round in (0, -1, 1.5, None)),
        ({"noise_level": -1.0}, "noise_level"),
        ({"max_prompts": 0}, "max_prompts"),
        ({"history": {}}, "RewardHistory"),
        ({"config": {"seed": 1}}, "RunConfig"),
        ({"policy": object()}, "no Policy"),
    ],
)
def test_invalid_sampling_argument_is_rejected(arguments, hint):
    with pytest.raises(raftdiff.ConfigError, match=hint):
        sample(**arguments)


@pytest.mark.parametrize(
    ("prompts", "hint"),
    [
        ("a cat", "goes into a list"),
        (raftdiff.Prompt(text="a cat"), "goes into a list"),
        ({"prompt": "a cat"}, "into a list"),
        (MESSAGES, "another list"),
        ([MESSAGES], "messages"),
        (["a cat"] * 64, "list it once"),
        ({"a cat", "a dog"}, "sorted"),
        ([], "no prompts"),
        (["a cat", 3], "prompt 2"),
        (["prompts.txt"], "lists files"),
    ],
)
def test_invalid_prompts_are_rejected_by_each_function(prompts, hint):
    with pytest.raises(raftdiff.RaftdiffError, match=hint):
        sample(prompts=prompts)
    with pytest.raises(raftdiff.RaftdiffError, match=hint):
        raftdiff.sample_held_out(ThreeWeights(), prompts, CONFIG)
    with pytest.raises(raftdiff.RaftdiffError, match=hint):
        raftdiff.evaluate(ThreeWeights(), [redness], prompts)


@pytest.mark.parametrize("container", [list, tuple, np.array, iter])
def test_prompts_are_read_as_in_a_run(container):
    samples = raftdiff.sample_held_out(ThreeWeights(), container(["a (red:1.2) cat", " ", "a dog"]), CONFIG)
    assert {sample.prompt.text for sample in samples} == {"a red cat", "a dog"}


def test_unconditional_model_takes_an_empty_prompt():
    assert [sample.prompt.text for sample in sample(prompts=[""])] == ["", ""]


def test_function_scores_the_prompts_that_have_its_column():
    samples = sample(prompts=[{"prompt": "a cat", "truth": Path("a.png")}, "a dog"])
    groups = raftdiff.score_groups(samples, [path_length, redness], CONFIG)
    lengths = {group.prompt.text: group.scored[0].scores.get("path_length") for group in groups}
    assert lengths == {"a cat": 5, "a dog": None}


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        ({"samples": []}, "no list of samples"),
        ({"samples": [Image.new("RGB", (8, 8))]}, "no list of samples"),
        ({"rewards": []}, "weight"),
        ({"rewards": [3]}, "neither a function"),
        ({"rewards": {redness: 2.0}}, "WeightedReward"),
        ({"rewards": [raftdiff.WeightedReward(reward=redness, weight=math.nan)]}, "weight"),
        ({"rewards": [needs_answer]}, "`answer`"),
        ({"config": None}, "RunConfig"),
    ],
)
def test_invalid_scoring_argument_is_rejected(arguments, hint):
    with pytest.raises(raftdiff.RaftdiffError, match=hint):
        raftdiff.score_groups(**{"samples": sample(), "rewards": [redness], "config": CONFIG} | arguments)


def test_reward_without_prompts_in_a_round_warns(caplog):
    raftdiff.score_groups(sample(), [redness, needs_answer], CONFIG)
    assert "`answer`" in caplog.text


@pytest.mark.integration
def test_editing_model_needs_the_image_of_each_row():
    sampling = {"samples_per_prompt": 2, "num_inference_steps": 1}
    run = raftdiff.build(raftdiff.RunConfig(model="shapes-edit", prompts="shapes-edit:color/2", sampling=sampling))
    with pytest.raises(raftdiff.DataError, match="has no `image`"):
        raftdiff.sample_candidates(run.policy, ["make it red"], run.config, 1)
    row = {"prompt": "make it red", "image": run.prompts[0].input_images["image"][0].file}
    samples = raftdiff.sample_candidates(run.policy, [row], run.config, 1)
    assert samples[0].prompt.input_images == run.prompts[0].input_images


# -- align -------------------------------------------------------------------------------------------------------------


def test_paths_in_columns_are_kept_as_text():
    columns = {"truth": Path("a.png"), "file_name": Path("b.png"), "views": [Path("c.png")]}
    rows = [{"prompt": "a cat", **columns}, raftdiff.Prompt(text="a dog", metadata=columns)]
    expected = {"truth": "a.png", "file_name": "b.png", "views": ["c.png"]}
    assert [prompt.metadata for prompt in load_prompts(serialize_source(rows))] == [expected, expected]


@pytest.mark.integration
def test_align_passes_a_path_to_its_reward_and_takes_a_single_held_out_reward(tmp_path):
    rows = [{"prompt": "a cat", "truth": Path("a.png")}]
    result = align_briefly(make_pipeline("sd-eps"), tmp_path, rows, held_out_rewards=path_length)
    assert result.aligned[0].metrics["path_length"].mean == 5


@pytest.mark.parametrize(
    "arguments",
    [
        *({"prompts": text} for text in ("a red circle", "", "a red circle, " * 30, "red/blue circle", "v1.5")),
        {"prompts": ["a cat"], "held_out": "a red circle"},
    ],
)
def test_error_for_a_single_prompt_suggests_a_list(tmp_path, arguments):
    with pytest.raises(raftdiff.DataError, match="a single prompt goes into a list"):
        raftdiff.align("shapes", reward=redness, output=tmp_path, rounds=1, **arguments)


def test_error_for_a_repeated_prompt_suggests_listing_it_once(tmp_path):
    with pytest.raises(raftdiff.DataError, match="list it once"):
        raftdiff.align("shapes", ["a red circle"] * 64, redness, output=tmp_path)
