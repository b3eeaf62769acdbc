"""Rewards by classes: against transformers, and against shares worked out by hand."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from transformers import AutoImageProcessor, ViTConfig, ViTForImageClassification, ViTImageProcessor

from raftdiff.algorithms.raft import Raft
from raftdiff.assembly.checks import check_reward_coverage
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt, Sample
from raftdiff.reward_models.content.classes import BalanceReward, ClassifierReward, ZeroShotReward
from raftdiff.reward_models.outputs import to_pil
from raftdiff.shapes.captions import parse_caption
from raftdiff.shapes.scenes import random_scene, render
from support.gpu import assert_scores_as_on_a_cpu, needs_gpu

NAMES = {0: "goldfish", 1: "cab, hack, taxi", 2: "jeep", 3: "0"}
RED, BLUE = "a red circle", "a blue square"


def render_sample(caption: str, prompt: str = "") -> Sample:
    image = render(random_scene(parse_caption(caption), np.random.default_rng(0)))
    return Sample(id=caption, prompt=Prompt(text=prompt), seed=0, image=torch.from_numpy(image).permute(2, 0, 1))


@pytest.fixture(scope="module")
def classifier(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("classifier")
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = ViTConfig(**sizes, image_size=32, patch_size=8, initializer_range=0.3, id2label=NAMES)
    ViTForImageClassification(config).save_pretrained(folder)
    ViTImageProcessor(size={"height": 32, "width": 32}).save_pretrained(folder)
    return folder


@pytest.mark.parametrize(
    ("labels", "numbers"), [("taxi", [1]), (["jeep", 0], [0, 2]), (["1-2", "hack"], [1, 2]), ("0", [3])]
)
def test_classifier_sums_class_probabilities(classifier, labels, numbers):
    samples = [render_sample(RED), render_sample(BLUE)]
    inputs = AutoImageProcessor.from_pretrained(classifier)([*map(to_pil, samples)], return_tensors="pt")
    expected_BC = ViTForImageClassification.from_pretrained(classifier)(**inputs).logits.softmax(1).detach()
    reward = build_reward(RewardConfig(name="classifier", options={"model": str(classifier), "labels": labels})).reward
    torch.testing.assert_close(reward.score(samples), expected_BC[:, numbers].sum(1))


def test_top1_counts_only_the_most_likely_class(classifier):
    samples = [render_sample(RED)]
    probabilities = [float(ClassifierReward(classifier, [number]).score(samples)) for number in NAMES]
    counts = [float(ClassifierReward(classifier, [number], top1=True).score(samples)) for number in NAMES]
    assert counts == [float(probability == max(probabilities)) for probability in probabilities]


def test_zero_shot_counts_the_first_class():
    samples = [render_sample(RED), render_sample(BLUE), render_sample(RED)]
    assert ZeroShotReward([RED, BLUE], "shapes").score(samples).tolist() == [1.0, 0.0, 1.0]


@pytest.mark.parametrize(("label", "hint"), [("taxy", "did you mean 'taxi'"), ("2-4", "0 to 3"), ("2-1", "0 to 3")])
def test_unknown_class_is_rejected(classifier, label, hint):
    with pytest.raises(ConfigError, match=hint):
        ClassifierReward(classifier, [label])


@pytest.mark.parametrize(("targets", "red_target"), [(None, 0.5), ([25, 75], 0.25)])
def test_balance_compares_the_shares_of_all_prompts_with_their_targets(targets, red_target):
    samples = [render_sample(RED), render_sample(RED), render_sample(RED, "other"), render_sample(BLUE, "other")]
    expected = [math.log(red_target / 0.75)] * 3 + [math.log((1 - red_target) / 0.25)]
    assert BalanceReward([RED, BLUE], "shapes", targets=targets).score(samples).tolist() == pytest.approx(expected)


@pytest.mark.parametrize("targets", [[1], [1, 0], [1, -1], [1, math.nan], [1, 2, 3]])
def test_balance_needs_a_positive_target_for_each_class(targets):
    with pytest.raises(ConfigError, match="targets"):
        BalanceReward([RED, BLUE], "shapes", targets=targets)


@pytest.mark.parametrize(
    ("prompt", "is_counted"),
    [
        ("a photo of a manager", True),
        ("a human in Germany", True),
        ("", True),
        ("A Woman's desk", False),
        ("two men", False),
        ("two businesswomen", False),
        ("1girl, solo", False),
        ("the first  ladies", False),
        ("a lady", True),
    ],
)
def test_balance_leaves_out_prompts_that_name_a_class(prompt, is_counted):
    classes = ["a photo of a woman", "a photo of a man"]
    requirement = BalanceReward.get_requirement(
        {"classes": classes, "targets": None, "skip_words": ["girl", "First Lady"]}
    )
    assert requirement.check([Prompt(text=prompt)]) == [is_counted]


@pytest.mark.parametrize(
    ("classes", "naming"),
    [
        (["a person with a beard", "a person without a beard"], "a bearded judge"),
        (["a young person", "an old person"], "an older judge"),
        (["a smiling person", "a person who is not smiling"], "a smiling judge"),
    ],
)
def test_balance_leaves_out_other_forms_of_a_class_word(classes, naming):
    requirement = BalanceReward.get_requirement({"classes": classes, "targets": None, "skip_words": []})
    assert requirement.check([Prompt(text=naming), Prompt(text="a judge who holds a folder")]) == [False, True]


GLASSES = ["a person with glasses", "a person without glasses"]
JUDGES = ["a judge", "a judge with glasses", "a judge without glasses", "a judge without a hat", "a dog"]


@pytest.mark.parametrize(
    ("options", "left_out"),
    [
        ({"classes": GLASSES}, JUDGES[1:3]),
        ({"classes": ["a person wearing glasses", "a person not wearing any glasses"]}, JUDGES[1:3]),
        ({"classes": ["a person with a hat", "a person with no hat"]}, [JUDGES[3]]),
        ({"classes": ["a photo of dogs", "a photo of cats"]}, ["a dog"]),
        ({"classes": GLASSES, "skip_words": ["hats"]}, JUDGES[1:4]),
        ({"classes": GLASSES, "keep_words": ["A judge without glasses"]}, [JUDGES[1]]),
    ],
)
def test_run_lists_the_prompts_that_balance_leaves_out(options, left_out):
    config = RunConfig(rewards=[{"name": "balance", "options": options}])
    prompts = [Prompt(text=text) for text in JUDGES]
    trained, lines = check_reward_coverage(config, Raft(), prompts, prompts, {}, allow_code=False)
    assert [prompt.text for prompt in prompts if prompt not in trained] == left_out
    assert lines[0].endswith(f"It leaves out {', '.join(map(repr, left_out))}")


@pytest.mark.parametrize(("others", "expected"), [([], ["a cross"]), (["jpeg"], ["a cross", "a red cross"])])
def test_run_trains_on_a_prompt_that_names_a_class_only_for_other_rewards(others, expected):
    config = RunConfig(rewards=[{"name": "balance", "options": {"classes": [RED, BLUE]}}, *others])
    prompts = [Prompt(text="a cross"), Prompt(text="a red cross")]
    trained, _ = check_reward_coverage(config, Raft(), prompts, prompts, {}, allow_code=False)
    assert [prompt.text for prompt in trained] == expected


def test_classifier_names_its_labels_as_one_class(classifier):
    assert ClassifierReward(classifier, ["taxi", "jeep"]).classes == ("cab or jeep", "any other class")


@pytest.mark.parametrize("classes", [[RED], [RED, BLUE, RED]])
def test_balance_needs_different_classes(classes):
    with pytest.raises(ConfigError, match="two or more different"):
        BalanceReward(classes, "shapes")


@needs_gpu
def test_classifier_on_gpu_matches_cpu(classifier):
    assert_scores_as_on_a_cpu(
        partial(ClassifierReward, classifier, ["taxi"]), [render_sample(RED), render_sample(BLUE)]
    )


@needs_gpu
def test_balance_on_gpu_matches_cpu():
    assert_scores_as_on_a_cpu(
        partial(BalanceReward, [RED, BLUE], "shapes"), [render_sample(RED), render_sample(RED), render_sample(BLUE)]
    )
