"""The spellings of one prompt stay on one side of each split."""

from __future__ import annotations

import pytest

from raftdiff.assembly.prompts import build_prompts
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Prompt
from raftdiff.functional.spellings import label_spellings
from raftdiff.loop.folder.fingerprints import TRAINING_PROMPTS, _hash_training_prompts, save_fingerprints


def split(**settings) -> list[list[str]]:
    sides = build_prompts(RunConfig(**settings), inspect=lambda *_: None)
    return [[prompt.text for prompt in side] for side in sides]


@pytest.mark.parametrize(
    "spelling",
    ["A red circle", "a red circle.", "a  red circle", "a red-circle", "a, red_circle", "a red\u2011circle\u200b"],
)
def test_spelling_of_held_out_prompt_is_not_trained_on(spelling):
    sides = split(prompts={"source": [spelling, "a cross"]}, evaluation={"prompts": ["a red circle"]})
    assert sides == [["a cross"], ["a red circle"]]


def test_automatic_split_counts_and_separates_distinct_prompts():
    texts = [f"circle number {index}" for index in range(40)]
    training, held_out = split(prompts={"source": [*texts, *(text.title() for text in texts)]})
    assert (len(training), len(held_out)) == (64, 8)
    assert {text.lower() for text in training}.isdisjoint(text.lower() for text in held_out)


def test_symbols_tell_prompts_apart():
    assert len(set(label_spellings([Prompt(text=text) for text in ("3-2", "3*2", "3+2", "3/2", "32")]))) == 5


def test_started_run_keeps_its_split(tmp_path):
    texts = ["A red circle", "a cross"]
    settings = {"output": str(tmp_path), "prompts": {"source": texts}, "evaluation": {"prompts": ["a red circle"]}}
    paths = RunConfig(**settings).paths
    paths.folder.mkdir()
    paths.config.touch()
    save_fingerprints(paths.folder, {TRAINING_PROMPTS: _hash_training_prompts([Prompt(text=text) for text in texts])})
    assert split(**settings)[0] == texts
