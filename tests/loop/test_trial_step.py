"""The trial step before the first round: what it rejects, what it accepts, and that it leaves no trace."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from raftdiff.algorithms.raft import Raft
from raftdiff.core.errors import ConfigError, ScoringError, TrainingError
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Batch
from raftdiff.loop.rounds import run_rounds
from raftdiff.loop.run import Run
from raftdiff.loop.trial import run_trial_step
from raftdiff.reward_models.content.classes import BalanceReward
from raftdiff.reward_models.function import FunctionReward
from support.algorithms import RAFT_OPTIONS
from support.families import CALLS, make_pipeline
from support.tiny_runs import (
    PROMPTS,
    ThreeWeights,
    make_pipeline_run,
    make_three_weights_run,
    make_tiny_config,
    read_exported_adapter,
    redness,
)
from support.tiny_text import PPO, make_text_config, make_text_run

pytestmark = pytest.mark.verifies


class BrokenLoss(Raft):
    def loss(self, policy: Any, batch: Batch) -> Any:
        raise IndexError("first line\nsecond line")


class OutOfMemory(Raft):
    def loss(self, policy: Any, batch: Batch) -> Any:
        raise torch.OutOfMemoryError


class NoisyScorer:
    """A reward that depends on its earlier calls, on its own generator and on the global ones."""

    def __init__(self) -> None:
        self.calls = 0
        self.rng = np.random.default_rng(0)

    def __call__(self, outputs: Sequence[Any], prompts: Sequence[str]) -> list[float]:
        self.calls += 1
        return [self.calls * self.rng.random() + random.random() + np.random.rand() for _ in outputs]


def make_family_run(family: str, output: Path, pipeline: Any = None, **adapter: Any) -> Run:
    config = make_tiny_config(output, model={"call_kwargs": CALLS[family]}, adapter=adapter)
    return make_pipeline_run(config, pipeline=pipeline or make_pipeline(family))


@pytest.mark.integration
@pytest.mark.parametrize("modality", ["image", "text"])
def test_another_trial_step_changes_no_result(modality: str, tmp_path: Path):
    def train(output: Path, *, repeats_trial: bool) -> tuple[bytes, list[Any]]:
        if modality == "image":
            run = make_pipeline_run(
                make_tiny_config(output, rounds=1, adapter={"dropout": 0.5}, training={"ema_decay": 0.5})
            )
        else:
            run = make_text_run(make_text_config(output, rounds=1, **PPO))
        reward = FunctionReward(NoisyScorer(), run.rewards[0].reward.name)
        run = replace(run, rewards=[WeightedReward(reward=reward)])
        torch.manual_seed(0)
        random.seed(0)
        np.random.seed(0)
        if repeats_trial:
            run_trial_step(run)
        result = run_rounds(run)
        costs = [replace(cost, seconds=0.0) for report in result.reports for cost in report.costs]
        [adapter_file] = result.folder.glob("checkpoints/round-0001-*/adapter.safetensors")
        return adapter_file.read_bytes(), costs

    assert train(tmp_path / "twice", repeats_trial=True) == train(tmp_path / "once", repeats_trial=False)


@pytest.mark.integration
def test_trial_counts_one_sample_and_one_training_row(tmp_path: Path):
    run = make_pipeline_run(make_tiny_config(tmp_path, sampling={"samples_per_prompt": 16, "guidance_scale": 5.0}))
    run_trial_step(run)
    assert run.policy.passes == 2 * 2 + 3  # two guided steps, then forward and backward


@pytest.mark.integration
def test_failing_loss_stops_run_in_one_line_and_leaves_folder_usable(tmp_path: Path):
    config = make_tiny_config(tmp_path, rounds=1)
    with pytest.raises(TrainingError, match=r"loss of algorithm raft.*IndexError: first line second line") as caught:
        run_rounds(make_three_weights_run(config, algorithm=BrokenLoss(**RAFT_OPTIONS)))
    assert isinstance(caught.value.__cause__, IndexError)
    run_rounds(make_three_weights_run(config))
    assert read_exported_adapter(config.folder)


@pytest.mark.integration
def test_resumed_run_takes_trial_if_it_has_round_left(tmp_path: Path):
    config = make_tiny_config(tmp_path, rounds=1)
    run_rounds(make_three_weights_run(config))
    run_rounds(make_three_weights_run(config, algorithm=BrokenLoss(**RAFT_OPTIONS)), resume=True)
    with pytest.raises(TrainingError, match="trial step"):
        run_rounds(
            make_three_weights_run(make_tiny_config(tmp_path, rounds=2), algorithm=BrokenLoss(**RAFT_OPTIONS)),
            resume=True,
        )


def test_loss_is_tried_despite_filters_and_invalid_samples(tmp_path: Path):
    policy = ThreeWeights(invalid=PROMPTS[:2])
    with pytest.raises(TrainingError, match="IndexError"):
        run_trial_step(
            make_three_weights_run(
                make_tiny_config(tmp_path), policy=policy, algorithm=BrokenLoss(min_reward=25.0, **RAFT_OPTIONS)
            )
        )


def test_oom_error_names_settings(tmp_path: Path):
    with pytest.raises(ConfigError, match="out of memory at batch size 1.*gradient_checkpointing"):
        run_trial_step(make_three_weights_run(make_tiny_config(tmp_path), algorithm=OutOfMemory(**RAFT_OPTIONS)))


def test_reward_that_always_raises_stops_run_before_it_starts(tmp_path: Path):
    config = make_tiny_config(tmp_path)
    with pytest.raises(ScoringError, match=r"reward 'redness'.*ZeroDivisionError") as caught:
        run_rounds(make_three_weights_run(config, reward=lambda images, prompts: 1 / 0))
    assert isinstance(caught.value.__cause__, ZeroDivisionError)
    assert not (config.folder / "config.yaml").exists()


def test_reward_that_raises_for_one_prompt_passes(tmp_path: Path):
    def reward(images: Sequence[Any], prompts: Sequence[str]) -> list[float]:
        if PROMPTS[0] in prompts:
            raise KeyError(PROMPTS[0])
        return redness(images, prompts)

    run_trial_step(make_three_weights_run(make_tiny_config(tmp_path), reward=reward))


def test_reward_on_other_device_is_called(tmp_path: Path):
    reward = FunctionReward(lambda images, prompts: 1 / 0, "broken")
    reward.is_on_other_device = True
    with pytest.raises(ScoringError, match=r"reward 'broken'.*ZeroDivisionError"):
        run_trial_step(make_three_weights_run(make_tiny_config(tmp_path), held_out_rewards=[reward]))


def test_remote_reward_is_not_called(tmp_path: Path):
    calls = []
    remote = FunctionReward(lambda images, prompts: calls.append(prompts), "paid")
    remote.is_remote = True
    run_trial_step(make_three_weights_run(make_tiny_config(tmp_path), held_out_rewards=[remote]))
    assert calls == []


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "denoiser", "count"), [("sdxl", "unet", "20 of the 56"), ("flux", "transformer", "9 of the 29")]
)
def test_fused_projections_are_rejected_until_they_are_unfused(family: str, denoiser: str, count: str, tmp_path: Path):
    fused = make_pipeline(family)
    getattr(fused, denoiser).fuse_qkv_projections()
    with pytest.raises(ConfigError, match=rf"{count} LoRA layers.*unfuse_qkv_projections\(\)"):
        run_rounds(make_family_run(family, tmp_path, fused))

    unfused = make_pipeline(family)
    getattr(unfused, denoiser).fuse_qkv_projections()
    getattr(unfused, denoiser).unfuse_qkv_projections()
    run_trial_step(make_family_run(family, tmp_path, unfused))


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd3", "sdxl"])
def test_layers_whose_output_is_discarded_are_accepted(family: str, tmp_path: Path):
    run_trial_step(make_family_run(family, tmp_path, targets="all", text_encoders=True))


@pytest.mark.integration
def test_lora_without_any_gradient_is_rejected(tmp_path: Path):
    pipeline = make_pipeline("sdxl")
    pipeline.text_encoder.forward = torch.no_grad()(pipeline.text_encoder.forward)
    with pytest.raises(ConfigError, match=r"none of the \d+ LoRA layers of the text_encoder"):
        run_trial_step(make_family_run("sdxl", tmp_path, pipeline, text_encoders=True))


def compare_in_call(transform: Callable[[np.ndarray], np.ndarray]) -> Callable:
    def reward(outputs: Sequence[Any], prompts: Sequence[str]) -> np.ndarray:
        return transform(np.array([len(each) if isinstance(each, str) else np.mean(each) for each in outputs], float))

    return reward


RELATIVE_SCORES = {
    "win rate": lambda score_B: (score_B[:, None] > score_B).mean(1),
    "random win rate": lambda score_B: np.argsort(score_B + 50 * np.random.randn(len(score_B))),
    "z-score": lambda score_B: (score_B - score_B.mean()) / (score_B.std() + 1e-6),
    "advantage": lambda score_B: score_B - score_B.mean(),
    "share": lambda score_B: score_B / score_B.sum(),
}


@pytest.mark.parametrize("is_held_out", [False, True])
@pytest.mark.parametrize("kind", RELATIVE_SCORES)
def test_reward_that_only_ranks_its_call_is_rejected(tmp_path: Path, kind: str, is_held_out: bool):
    np.random.seed(0)
    reward = compare_in_call(RELATIVE_SCORES[kind])
    options = {"held_out_rewards": [FunctionReward(reward, "rank")]} if is_held_out else {"reward": reward}
    with pytest.raises(ConfigError, match="depends on the other images.*return the score"):
        run_trial_step(make_three_weights_run(make_tiny_config(tmp_path), **options))


@pytest.mark.integration
def test_win_rate_of_texts_is_rejected(tmp_path: Path):
    run = make_text_run(make_text_config(tmp_path))
    reward = FunctionReward(compare_in_call(RELATIVE_SCORES["win rate"]), run.rewards[0].reward.name)
    with pytest.raises(ConfigError, match="depends on the other texts"):
        run_trial_step(replace(run, rewards=[WeightedReward(reward=reward)]))


@pytest.mark.parametrize(
    ("transform", "has_warning"),
    [
        (lambda score_B: score_B - score_B.min(), True),
        (lambda score_B: score_B > 100, False),
        (lambda score_B: np.random.rand(len(score_B)) < 0.5, False),
        (lambda score_B: np.full(len(score_B), 7 + 1e-4 * score_B.sum()), False),
    ],
    ids=["lead over the worst", "0 or 1", "random", "rounding"],
)
def test_other_dependence_on_the_call_is_a_warning(tmp_path: Path, caplog, transform: Callable, has_warning: bool):
    np.random.seed(0)
    run_trial_step(make_three_weights_run(make_tiny_config(tmp_path), reward=compare_in_call(transform)))
    assert ("depends on the other images" in caplog.text) == has_warning


@pytest.mark.integration
def test_balance_may_compare_images(tmp_path: Path, caplog):
    balance = BalanceReward(["a white background", "a black background"], model="shapes")
    run_trial_step(make_three_weights_run(make_tiny_config(tmp_path), held_out_rewards=[balance]))
    assert "depends on" not in caplog.text
