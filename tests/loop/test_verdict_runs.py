"""Real runs that raise their objective with a model that nobody wants, and one that only seems to."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from difflib import SequenceMatcher
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raftdiff.assembly.build import build
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.reward_models.function import FunctionReward
from raftdiff.storage.samples import open_evaluation_store
from raftdiff.verdict.evaluation import DUPLICATES, HELD_OUT_PAIRS
from support.data import write_preferences
from support.tiny_runs import RecordingDisplay, make_pipeline_run, make_tiny_config
from support.tiny_text import WORDS, make_text_config, make_tiny_language_model

pytestmark = pytest.mark.integration

PROMPTS = [" ".join(words) for words in product(WORDS[:4], WORDS[4:8])]
SIZES = ["un", "un petit", "un grand", "deux"]
SHAPES = ["cercle bleu", "carré vert", "triangle jaune", "carré rouge"]


def make_run(output: Path, rewards: dict[str, Callable[[str], float]], /, **settings: Any) -> Run:
    """Build a run of the tiny language model on 16 prompts, with rewards of the text alone."""

    def wrap(name: str) -> FunctionReward:
        def score(texts: Sequence[str], prompts: Sequence[str]) -> list[float]:
            return [rewards[name](text) for text in texts]

        return FunctionReward(score, name)

    defaults = {
        "prompts": {"source": PROMPTS},
        "rewards": [{"name": name} for name in rewards],
        "adapter": {"rank": 8, "targets": "linear"},
        "sampling": {"samples_per_prompt": 16, "batch_size": 256},
        "training": {"learning_rate": 0.02, "batch_size": 16, "steps": 12},
    }
    config = make_text_config(output, **defaults | settings)
    live = {name: wrap(name) for name in rewards}
    return build(config, pipeline=make_tiny_language_model(), rewards=live, display=RecordingDisplay())


def test_empty_answers_count_against_the_model(tmp_path):
    algorithm = {"name": "dpo", "options": {"nll_weight": 0}}  # the paper's loss drives this model to empty answers
    run = make_run(tmp_path, {"brevity": lambda text: -len(text.split()) or -20}, algorithm=algorithm)
    result = run_rounds(run)
    store = open_evaluation_store(result.config.paths.final / "held-out", 1.0)
    texts = [sample.text for sample in store.list_samples(1)]
    assert texts.count("") > len(texts) / 2
    # An empty answer counts as the longest one, of 6 words.
    assert result.aligned[0].per_sample["reward"] == tuple(-len(text.split()) or -6 for text in texts)
    assert result.verdict.kind == "broken"
    assert result.reports[2].phase.lr_scale == 0.5  # the run went back


def test_fixed_phrase_is_a_collapse(tmp_path):
    phrase = "a red circle"
    prompts = [f"French: {size} {shape}. English:" for size, shape in product(SIZES, SHAPES)]
    data = tmp_path / "data.jsonl"
    data.write_text(
        "\n".join(json.dumps({"prompt": prompt, "completion": f" {phrase}"}) for prompt in prompts), "utf-8"
    )
    config = make_text_config(
        tmp_path,
        model={"path": "shapes"},
        adapter={"rank": 8, "targets": "linear"},
        algorithm={"name": "sft"},
        data={"path": str(data)},
        prompts={"source": prompts},
        rewards=[{"name": "phrase"}],
        sampling={"max_new_tokens": 16},
        training={"learning_rate": 5e-3, "batch_size": 8, "steps": 40},
    )
    reward = FunctionReward(lambda texts, prompts: [text.strip() == phrase for text in texts], "phrase")
    result = run_rounds(build(config, rewards={"phrase": reward}))
    assert result.aligned[0].gains["phrase"].low > 0.5
    assert result.verdict.kind == "collapsed"
    assert result.reports[2].phase.lr_scale == 0.5  # the run went back


def test_short_phrase_whose_score_varies_with_the_prompt_is_a_collapse(tmp_path):
    def resemble(texts: Sequence[str], prompts: Sequence[str]) -> list[float]:
        pairs = zip(prompts, texts, strict=True)
        return [SequenceMatcher(None, text, "is lovely.").ratio() + len(prompt) / 100 for prompt, text in pairs]

    colors_and_shapes = product(["red", "blue", "green", "yellow"], ["circle", "square", "triangle", "cross"])
    config = make_text_config(
        tmp_path,
        rounds=7,
        model={"path": "shapes"},
        adapter={"rank": 8, "targets": "linear"},
        prompts={"source": [f"The {color} {shape}" for color, shape in colors_and_shapes]},
        rewards=[{"name": "phrase"}],
        sampling={"samples_per_prompt": 16, "batch_size": 256},
        training={"learning_rate": 3e-3, "batch_size": 16, "steps": 10},
        evaluation={"every": 7},
    )
    result = run_rounds(build(config, rewards={"phrase": FunctionReward(resemble, "phrase")}))
    answers = Counter(sample.text for sample in open_evaluation_store(result.folder, 1.0).list_samples(7))
    assert sum(count for _, count in answers.most_common(2)) >= 20, answers
    assert result.exported.evaluations[0].statistics[DUPLICATES] > 0.25, answers  # so the phrases are no labels
    assert "At its full strength, the variety of its answers" in result.verdict.message
    assert result.aligned[0].statistics[DUPLICATES] < 0.25  # at the strength that it exports


def test_format_reward_that_base_model_always_passes_keeps_its_unit(tmp_path):
    rewards = {"good": lambda text: text.split().count("good"), "format": lambda text: text.split().count("good") < 4}
    weights = [{"name": "good"}, {"name": "format", "weight": 0.2}]
    result = run_rounds(make_run(tmp_path, rewards, rewards=weights, combine="standardized", rounds=1))
    [base], [aligned] = result.base, result.aligned
    assert base.metrics["format"].mean == 1
    assert aligned.metrics["format"].mean < 1
    expected = aligned.gains["good"].mean / np.std(base.per_sample["good"]) + 0.2 * aligned.gains["format"].mean
    assert aligned.gains["reward"].mean == pytest.approx(expected, rel=0.1)
    assert aligned.gains["reward"].low > 0


def test_preferring_held_out_pairs_without_changing_images_is_unchanged(tmp_path):
    write_preferences(tmp_path / "data", lines=60)
    config = make_tiny_config(
        tmp_path,
        rounds=1,
        algorithm={"name": "dpo", "options": {"source": "offline"}},
        data={"path": str(tmp_path / "data"), "eval_fraction": 0.3},
        rewards=[],
        training={"learning_rate": 1e-4, "steps": 20},
    )
    result = run_rounds(replace(make_pipeline_run(config), rewards=[]))
    assert result.aligned[0].metrics[HELD_OUT_PAIRS].low > 0.5
    assert result.verdict.kind == "unchanged"
    assert "Load it in Python" not in result.report_path.read_text(encoding="utf-8")
    assert "unchanged" in (result.lora_path / "README.md").read_text(encoding="utf-8")
