"""Cheap rounds: training images in fewer steps, and a LoRA and a checkpoint for each block of small rounds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import raftdiff
from raftdiff.assembly.checks import InputCounts
from raftdiff.assembly.resolve import resolve
from raftdiff.config.schema import RunConfig
from raftdiff.loop.rounds import run_rounds
from raftdiff.planning.static_plan import build_static_plan
from support.tiny_runs import PROMPTS, RecordingDisplay, make_pipeline_run, make_tiny_config, read_exported_adapter

NUM_ROUNDS = 6
PASSES_PER_ROUND = 2 * 2 * 2  # prompts, samples and rollout steps


@pytest.fixture(autouse=True, scope="module")
def blocks_of_four_rounds():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftdiff.loop.budget.SAMPLES_PER_BLOCK", 16)
        yield


def configure(output: Path) -> RunConfig:
    return make_tiny_config(
        output,
        rounds=NUM_ROUNDS,
        algorithm={"options": {"baseline": True}},
        prompts={"per_round": 2},
        sampling={"num_inference_steps": 3, "rollout_steps": 2},
        training={"learning_rate": "auto", "steps": 2},
        evaluation={"every": 100, "early_stopping": False},
    )


@pytest.fixture(scope="module")
def whole_run(tmp_path_factory, blocks_of_four_rounds) -> raftdiff.Result:
    return run_rounds(make_pipeline_run(configure(tmp_path_factory.mktemp("whole"))))


def count_passes(report: Any, stage: str) -> int:
    return sum(cost.passes for cost in report.costs if cost.stage == stage)


@pytest.mark.integration
def test_training_takes_rollout_steps_and_evaluation_all_steps(whole_run):
    assert count_passes(whole_run.reports[-1], "sample") == PASSES_PER_ROUND
    assert count_passes(whole_run.reports[-1], "evaluate") == 3 * len(PROMPTS)
    [cost] = [cost for cost in whole_run.reports[-1].costs if cost.stage == "sample"]
    assert cost.decodes == whole_run.reports[-1].requested


@pytest.mark.integration
def test_only_the_first_round_and_the_ends_of_blocks_are_saved(whole_run):
    paths = whole_run.config.paths
    assert sorted(path.name for path in paths.rounds.iterdir()) == ["round-0001", "round-0004", "round-0006"]
    assert sorted(path.name[:10] for path in paths.checkpoints.iterdir()) == ["round-0001", "round-0004", "round-0006"]


@pytest.mark.integration
def test_plan_counts_the_passes_of_small_rounds(whole_run):
    run = make_pipeline_run(whole_run.config)
    plan = build_static_plan(run.config, run.algorithm, counts=InputCounts(len(PROMPTS), len(PROMPTS), 0))
    assert plan.total_passes == sum(cost.passes for report in whole_run.reports for cost in report.costs)


@pytest.mark.integration
def test_run_that_dies_within_a_block_keeps_its_samples_and_resumes_exactly(tmp_path, whole_run):
    def die_in_round_4(round: int, stage: str) -> None:
        if (round, stage) == (4, "train"):
            raise SystemExit

    config = configure(tmp_path)
    with pytest.raises(SystemExit):
        run_rounds(make_pipeline_run(config, display=RecordingDisplay(die_in_round_4)))
    resumed = run_rounds(make_pipeline_run(config), resume=True)
    assert read_exported_adapter(config.folder) == read_exported_adapter(whole_run.folder)
    assert [report.training for report in resumed.reports] == [report.training for report in whole_run.reports]
    assert [count_passes(report, "sample") for report in resumed.reports[2:6]] == [0, 0, 0, PASSES_PER_ROUND]


@pytest.mark.parametrize(
    ("settings", "steps"),
    [
        ({}, 10),
        ({"algorithm": "dpo"}, 10),
        ({"algorithm": "nft"}, 10),
        ({"sampling": {"rollout_steps": 25}}, 25),
        ({"sampling": {"num_inference_steps": 12, "guidance_scale": 1}}, 12),
        ({"model": {"call_kwargs": {"sigmas": [1.0] * 25}}}, 25),
        ({"algorithm": {"name": "raft", "options": {"baseline": False}}}, 25),
        ({"algorithm": "reward-gradient"}, 25),
    ],
)
def test_losses_with_a_baseline_train_on_images_of_ten_steps(settings, steps):
    assert resolve(RunConfig(**settings)).sampling.num_rollout_steps == steps


@pytest.mark.parametrize(("per_round", "drift"), [(8, 0.05), (32, 0.1), (64, 0.1), (None, 0.1)])
def test_small_round_has_a_lower_target_drift(per_round, drift):
    config = RunConfig(prompts={"per_round": per_round}, sampling={"samples_per_prompt": 4})
    assert resolve(config).training.target_drift == drift
