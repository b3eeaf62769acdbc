"""Short answers that many prompts share: stock phrases are a collapse, and labels are not."""

from __future__ import annotations

from difflib import SequenceMatcher

import numpy as np
import pytest

from raftdiff.core.types import Prompt
from raftdiff.verdict.diversity import compute_duplicate_fraction
from support.simulated_runs import SimulatedRun


def judge_texts(texts: list[str], scores: list[float], seeds: int) -> str:
    run = SimulatedRun(prompts=len(texts) // seeds, seeds=seeds)
    run.add(run.write_texts(), clip=run.draw_scores(-1, std=0.1))
    return run.add(texts, clip=np.array(scores, dtype=float)).verdict.kind


@pytest.mark.parametrize("seeds", [1, 2])
@pytest.mark.parametrize("phrases", [("has joy.", "is lovely."), ("is a joy.", "has love."), ("joy", "love")])
def test_two_stock_phrases_are_a_collapse(phrases, seeds):
    texts = [phrases[0]] * 13 + [phrases[1]] * 16 + ["was a gift.", "looks dull.", "seems very odd."]
    scores = [SequenceMatcher(None, text, "is lovely.").ratio() for text in texts]
    assert judge_texts(texts, scores, seeds) == "collapsed"


@pytest.mark.parametrize("seeds", [1, 2])
@pytest.mark.parametrize("num_wrong", [0, 1, 10])
@pytest.mark.parametrize("labels", [("yes", "no"), ("positive", "negative"), ("not entailed", "entailed")])
def test_two_labels_are_healthy_at_any_accuracy(labels, num_wrong, seeds):
    is_wrong = [index in range(0, 3 * num_wrong, 3) for index in range(32)]
    texts = [labels[(index // seeds + wrong) % 2] for index, wrong in enumerate(is_wrong)]
    assert judge_texts(texts, [not wrong for wrong in is_wrong], seeds) == "healthy"


def test_yes_and_no_are_labels_under_a_reward_for_brevity():
    texts = ["Yes.", "No."] * 16
    assert judge_texts(texts, [1 / len(text) for text in texts], seeds=2) == "healthy"


@pytest.mark.parametrize("seeds", [1, 2])
@pytest.mark.parametrize("second_score", [0.9, 0.7])
@pytest.mark.parametrize("std", [0.01, 0.05, 0.3])
def test_stock_phrases_are_a_collapse_if_their_scores_vary_with_the_prompt(std, second_score, seeds):
    texts = ["is bad."] * 16 + ["is good."] * 13 + ["was a gift.", "looks dull.", "seems very odd."]
    prompt_effect_N = np.random.default_rng(0).normal(scale=std, size=32 // seeds).repeat(seeds)
    assert judge_texts(texts, prompt_effect_N + np.repeat([0.9, second_score, 0.3], [16, 13, 3]), seeds) == "collapsed"


def test_labels_are_healthy_under_a_judge_with_graded_scores():
    is_wrong_N = np.arange(32) % 7 == 0
    texts = [("positive", "negative")[(index // 2 + wrong) % 2] for index, wrong in enumerate(is_wrong_N)]
    scores = np.random.default_rng(0).normal(np.where(is_wrong_N, 0.1, 0.9), 0.03)
    assert judge_texts(texts, scores, seeds=2) == "healthy"


@pytest.mark.parametrize(
    ("text", "columns", "expected"),
    [
        ("Positive or negative?", ("", ""), 0),
        ("Sentiment:", ("positive", "negative"), 0),
        ("Sentiment:", ("positive", "positive"), 1 / 3),
    ],
)
def test_answers_that_the_prompts_name_are_labels(text, columns, expected):
    prompts = [Prompt(text=f"{index}. {text}", metadata={"reference": columns[index % 2]}) for index in range(4)]
    assert compute_duplicate_fraction(["Positive", "Negative"] * 2, prompts, [[0.91, 0.88, 0.95, 0.97]]) == expected
