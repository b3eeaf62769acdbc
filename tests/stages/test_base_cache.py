"""Runs in one folder share the base model's evaluation images, if the model generates the same ones."""

from __future__ import annotations

import pytest

from raftdiff.core.types import RoundReport
from raftdiff.loop.rounds import run_rounds
from raftdiff.storage.metrics import read_metrics
from support.tiny_runs import make_pipeline_run, make_tiny_config, make_tiny_pipeline

BATCH_PASSES = 4 * 2  # images x steps
NUM_BATCHES = 3


def evaluate_base(output, name, pipeline=None, **settings) -> RoundReport:
    defaults = {"rounds": 1, "evaluation": {"seeds_per_prompt": NUM_BATCHES}, "training": {"steps": 1}}
    config = make_tiny_config(output, name=name, **(defaults | settings))
    run_rounds(make_pipeline_run(config, pipeline=pipeline))
    return read_metrics(config.folder / "metrics.jsonl")[0]


def count_batches(report: RoundReport) -> float:
    return sum(cost.passes for cost in report.costs) / BATCH_PASSES


@pytest.fixture
def first_evaluation(tmp_path) -> RoundReport:
    return evaluate_base(tmp_path, "first")


@pytest.mark.integration
def test_base_cache_leaves_one_batch_to_run_that_trains_differently(tmp_path, first_evaluation):
    second = evaluate_base(tmp_path, "second", adapter={"rank": 4}, sampling={"samples_per_prompt": 3})
    assert count_batches(first_evaluation) == NUM_BATCHES
    assert count_batches(second) == 1
    assert second.evaluations[0].per_sample == first_evaluation.evaluations[0].per_sample


@pytest.mark.slow
def test_base_cache_misses_if_prompt_after_first_batch_differs(tmp_path):
    for last in ("a cat", "a dog"):
        evaluation = {"seeds_per_prompt": 4, "prompts": ["a bird", "a fish", last]}
        report = evaluate_base(tmp_path, last[2:], evaluation=evaluation)
    assert count_batches(report) == NUM_BATCHES


@pytest.mark.slow
def test_base_cache_misses_if_hook_changes_model(tmp_path, first_evaluation):
    pipeline = make_tiny_pipeline()
    pipeline.unet.conv_out.register_forward_hook(lambda module, inputs, output: 1.1 * output)
    assert count_batches(evaluate_base(tmp_path, "hooked", pipeline)) == NUM_BATCHES


@pytest.mark.slow
def test_base_cache_repairs_corrupt_shard(tmp_path, first_evaluation):
    [shard] = tmp_path.glob(".cache/evaluation-*/samples/*/part-00001.arrow")
    shard.write_bytes(b"corrupt")
    second = evaluate_base(tmp_path, "second")
    assert count_batches(second) == 2
    assert second.evaluations[0].per_sample == first_evaluation.evaluations[0].per_sample
    assert count_batches(evaluate_base(tmp_path, "third")) == 1
