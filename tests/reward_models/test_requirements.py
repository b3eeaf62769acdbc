"""A reward applies to the prompts that have what it needs, and the other rewards rank the rest."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch

from raftdiff.assembly.build import build
from raftdiff.assembly.rewards import get_requirement
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.errors import DataError, ScoringError
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import InputImage, Prompt, Sample
from raftdiff.functional.objectives import scalarize_applicable
from raftdiff.loop.rounds import run_rounds
from raftdiff.reward_models.function import FunctionReward
from raftdiff.reward_models.requirements import find_inapplicable, require
from raftdiff.reward_models.scoring import score_and_classify, score_in_batches, score_samples
from raftdiff.reward_models.text.rules import ExactMatchReward, LengthReward
from raftdiff.stages.stored_scores import build_combination, load_scores
from raftdiff.storage.samples import SampleStore
from raftdiff.verdict.evaluation import summarize_evaluation
from support.tiny_runs import RecordingDisplay, Redness, make_tiny_config, make_tiny_pipeline, redness

IMAGE = (InputImage(file=Path(), sha256="0", size=(8, 8)),)
PROMPTS = {
    "plain": Prompt(text="a dog", metadata={"answer": "", "include": None}),
    "quote": Prompt(text='a sign that says "OPEN"'),
    "answer": Prompt(text="a dog", metadata={"answer": 0}),
    "objects": Prompt(text="a dog", metadata={"include": [{"class": "dog"}]}),
    "edit": Prompt(text="a dog", input_images={"image": IMAGE}),
    "full edit": Prompt(
        text="a dog", metadata={"a": "x", "b": "y"}, input_images={"image": IMAGE, "mask_image": IMAGE}
    ),
    "shapes": Prompt(text="a red circle"),
}


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("ocr", {}, ["quote"]),
        ("geneval", {}, ["objects"]),
        ("exact-match", {}, ["answer"]),
        ("chrf", {"key": "answer"}, ["answer"]),
        ("text-similarity", {"key": "answer"}, ["answer"]),
        ("text-similarity", {}, list(PROMPTS)),
        ("input-similarity", {}, ["edit", "full edit"]),
        ("clip-directional", {"before": "a", "after": "b"}, ["full edit"]),
        ("vqa-score", {"inputs": ["image"]}, ["edit", "full edit"]),
        ("written-score", {"model": "a", "question": "b", "inputs": ["mask_image"]}, ["full edit"]),
        ("shapes-oracle", {}, ["shapes"]),
    ],
)
def test_requirement_is_known_without_weights(name, options, expected):
    requirement = get_requirement(RunConfig(), RewardConfig(name=name, options=options), {}, (), allow_code=False)
    inapplicable = find_inapplicable(requirement, list(PROMPTS.values())).tolist()
    assert [key for key, skips in zip(PROMPTS, inapplicable, strict=True) if not skips] == expected


@pytest.mark.parametrize(
    ("function", "needs_answer"),
    [
        (lambda completions, answer, **kwargs: [], True),
        (lambda images, prompts, answer: [], True),
        (lambda texts, answer: [], True),
        (lambda texts, captions: [], False),
        (lambda images, prompts, answer=None: [], False),
    ],
)
def test_function_needs_columns_without_default(function, needs_answer):
    requirement = FunctionReward(function).with_columns(["answer"]).requirement
    assert find_inapplicable(requirement, [PROMPTS["answer"], PROMPTS["quote"]]).tolist() == [False, needs_answer]


def make_texts() -> list[Sample]:
    with_answer, without = Prompt(text="2+2", metadata={"answer": "4"}), Prompt(text="Hello")
    pairs = [(with_answer, "4"), (with_answer, "a b"), (without, "a b c"), (without, "a b c d")]
    return [Sample(id=text, prompt=prompt, seed=0, text=text) for prompt, text in pairs]


def test_other_rewards_rank_prompts_that_one_does_not_apply_to():
    rewards = [WeightedReward(reward=ExactMatchReward(), weight=10), WeightedReward(reward=LengthReward())]
    scored = score_samples(make_texts(), rewards, combine="sum", max_failed=0.0)
    assert [sample.reward for sample in scored] == [9.0, -2.0, -3.0, -4.0]


def test_failures_are_counted_among_applicable_samples():
    reward = FunctionReward(lambda completions, answer: [None] * len(answer))
    with pytest.raises(ScoringError, match="2 of 2 samples"):
        score_in_batches(make_texts(), reward, max_failed=0.5)


def test_scalarizer_leaves_out_inapplicable_but_not_failed_rewards():
    objectives = {"a": torch.tensor([1.0, math.nan, math.nan]), "b": torch.tensor([2.0, 3.0, 4.0])}
    reward_N = scalarize_applicable(objectives, "worst-case", {"a": torch.tensor([False, True, False])})
    assert reward_N.tolist() == pytest.approx([1.0, 3.0, math.nan], nan_ok=True)


def test_evaluation_covers_only_applicable_prompts():
    samples = make_texts()
    values = {"match": torch.tensor([1.0, 0.0, math.nan, math.nan]), "length": torch.tensor([1.0, 2.0, 3.0, 4.0])}
    options: dict[str, Any] = {"guidance_scale": 1, "weights": {"match": 1, "length": 1}, "combine": "sum"}
    options["diversity"] = {sample.prompt.id: 1.0 for sample in samples}
    inapplicable = {"match": values["match"].isnan()}

    evaluation = summarize_evaluation(samples, values, inapplicable=inapplicable, **options)
    assert evaluation.failed == 0
    assert evaluation.metrics["match"].mean == 0.5
    assert evaluation.per_sample["reward"] == (2.0, 2.0, 3.0, 4.0)


def tint(images, prompts, channel):
    return [image.resize((1, 1)).getpixel((0, 0))[index] for image, index in zip(images, channel, strict=True)]


def write_prompts(folder: Path) -> str:
    rows = [{"prompt": "a"}, {"prompt": "b", "channel": 1}, {"prompt": "c"}, {"prompt": "d", "channel": 2}]
    (folder / "prompts.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return str(folder / "prompts.jsonl")


@pytest.mark.integration
@pytest.mark.parametrize("evaluation_prompts", [None, ["e", "f"]])
def test_run_trains_on_all_prompts_if_one_reward_applies_to_half(tmp_path, evaluation_prompts):
    config = make_tiny_config(
        tmp_path,
        prompts={"source": write_prompts(tmp_path)},
        rewards=["tint", "redness"],
        evaluation={"prompts": evaluation_prompts},
    )
    display = RecordingDisplay()
    run = build(config, pipeline=make_tiny_pipeline(), rewards={"tint": tint, "redness": redness}, display=display)
    assert "'tint' applies to 2 of the 4 training prompts" in display.text

    result = run_rounds(run)
    report = result.reports[1]
    assert (report.scored, report.failed, report.selected) == (8, 0, 4)
    assert "tint" in report.rewards
    assert result.aligned[0].failed == 0
    assert result.notes == ()
    combination = build_combination(result.config, result.reports, sampled_round=1)
    assert [len(group.scored) for group in load_scores(SampleStore(result.folder), 1, combination)] == [2] * 4


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"rewards": ["tint"]}, "no reward applies to 2 of the 4 training prompts"),
        ({"rewards": ["tint", {"name": "jpeg", "weight": 0}]}, "no reward applies to 2 of the 4 training prompts"),
        ({"rewards": ["jpeg", "geneval"]}, "'geneval' needs .* none of the 4 training prompts"),
        ({"rewards": ["jpeg"], "evaluation": {"held_out_rewards": ["geneval"]}}, "none of the 4 evaluation prompts"),
    ],
)
def test_missing_reward_is_rejected_before_model_loads(tmp_path, settings, message):
    config = make_tiny_config(tmp_path, prompts={"source": write_prompts(tmp_path)}, **settings)
    with pytest.raises(DataError, match=message):
        build(config, rewards={"tint": tint}, before_loading=lambda *_: pytest.fail("not rejected before loading"))


@pytest.mark.parametrize(("invalid_reason", "cause"), [(None, "needs text in double quotes"), ("black", "invalid")])
def test_reward_that_scores_nothing_names_what_it_needs(invalid_reason, cause):
    reward = Redness()
    reward.requirement = require("text in double quotes", lambda prompt: '"' in prompt.text)
    image = torch.zeros(3, 8, 8, dtype=torch.uint8)
    sample = Sample(id="0", prompt=Prompt(text="a sign: 'open'"), seed=0, image=image, invalid_reason=invalid_reason)
    with pytest.raises(ScoringError, match=cause):
        score_and_classify([sample], reward, require_any=True)
