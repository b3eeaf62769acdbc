"""Cheap rounds: training images in fewer steps, and a LoRA and a checkpoint for each block of small rounds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import raftdiff
from raftdiff.assembly.checks import InputCounts
from raftdiff.assembly.resolve import create_algorithm, resolve
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import RunConfig
from raftdiff.loop.blocks import ends_block
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.trial import run_trial_step
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.training.drift import NUM_PROBE_SAMPLES
from support.tiny_runs import (
    PROMPTS,
    RecordingDisplay,
    ThreeWeights,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    read_exported_adapter,
)

NUM_ROUNDS = 6
PASSES_PER_ROUND = 2 * 2 * 2  # prompts, samples and rollout steps


@pytest.fixture(autouse=True, scope="module")
def blocks_of_four_rounds():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftdiff.loop.blocks.SAMPLES_PER_BLOCK", 16)
        yield


def configure(output: Path) -> RunConfig:
    return make_tiny_config(
        output,
        rounds=NUM_ROUNDS,
        algorithm={"options": {"baseline": True}},
        prompts={"per_round": 2},
        sampling={"num_inference_steps": 3, "rollout_steps": 2},
        training={"learning_rate": "auto", "optimizer": "kfac", "steps": 2},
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
    num_passes = sum(cost.passes for report in whole_run.reports for cost in report.costs)
    empty_rounds = [plan.rounds[report.round] for report in whole_run.reports[1:] if not report.selected]
    num_untrained = sum(
        planned.work[stage].passes for planned in empty_rounds for stage in ("train", "drift", "curvature")
    )
    num_trials, remainder = divmod(plan.total_passes - num_passes - num_untrained, NUM_PROBE_SAMPLES["image"])
    assert remainder == 0
    assert abs(num_trials) <= 3  # the line search ends when it meets its target, which a plan cannot know


def train_until_death_in_round_4(config: RunConfig, last_stage: str) -> None:
    def die(round: int, stage: str) -> None:
        if (round, stage) == (4, last_stage):
            raise SystemExit

    with pytest.raises(SystemExit):
        run_rounds(make_pipeline_run(config, display=RecordingDisplay(die)))


@pytest.mark.integration
def test_run_that_dies_within_a_block_keeps_its_samples_and_resumes_exactly(tmp_path, whole_run):
    config = configure(tmp_path)
    train_until_death_in_round_4(config, "train")
    resumed = run_rounds(make_pipeline_run(config), resume=True)
    assert read_exported_adapter(config.folder) == read_exported_adapter(whole_run.folder)
    assert [report.training for report in resumed.reports] == [report.training for report in whole_run.reports]
    assert [count_passes(report, "sample") for report in resumed.reports[2:6]] == [0, 0, 0, PASSES_PER_ROUND]


@pytest.mark.integration
def test_block_that_resumes_with_smaller_steps_keeps_only_the_samples_of_the_checkpoint(tmp_path):
    config = configure(tmp_path)
    train_until_death_in_round_4(config, "train")
    gentler = config.model_copy(update={"training": config.training.model_copy(update={"target_drift": 0.001})})
    resumed = run_rounds(make_pipeline_run(gentler), resume=True)
    assert [count_passes(report, "sample") for report in resumed.reports[2:5]] == [0, *[PASSES_PER_ROUND] * 2]


@pytest.mark.integration
def test_resumed_run_counts_its_whole_block_towards_the_budget(tmp_path, whole_run):
    config = configure(tmp_path).model_copy(update={"budget": count_training_passes(whole_run.reports[:5])})
    train_until_death_in_round_4(config, "sample")
    assert run_rounds(make_pipeline_run(config), resume=True).reports[-1].round == 4


def test_trial_step_takes_rollout_steps(tmp_path):
    taken_steps = []

    class PolicyWithSteps(ThreeWeights):
        def sample_in_steps(self, prompts, seeds, steps):
            taken_steps.append(steps)
            return self.sample(prompts, seeds)

    config = make_tiny_config(tmp_path, sampling={"num_inference_steps": 3, "rollout_steps": 2})
    run_trial_step(make_three_weights_run(config, policy=PolicyWithSteps()))
    assert taken_steps == [2]


def test_run_that_generates_nothing_saves_every_round():
    config = resolve(load_preset("sdxl-like"))
    assert ends_block(config, create_algorithm(config), round=3, is_evaluated=False)


@pytest.mark.parametrize(
    ("settings", "steps"),
    [
        ({}, 10),
        ({"algorithm": "dpo"}, 10),
        ({"algorithm": "nft"}, 10),
        ({"sampling": {"rollout_steps": 25}}, 25),
        ({"sampling": {"num_inference_steps": 12, "guidance_scale": 1}}, 12),
        ({"model": {"call_kwargs": {"sigmas": [1.0] * 20}}}, 20),
        ({"algorithm": {"name": "raft", "options": {"baseline": False}}}, 20),
        ({"algorithm": "reward-gradient"}, 20),
    ],
)
def test_losses_with_a_baseline_train_on_images_of_ten_steps(settings, steps):
    assert resolve(RunConfig(**settings)).sampling.num_rollout_steps == steps
