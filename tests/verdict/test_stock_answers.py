"""Short answers that many prompts share: stock phrases are a collapse, and labels are not."""

from __future__ import annotations

from difflib import SequenceMatcher

import numpy as np
import pytest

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
