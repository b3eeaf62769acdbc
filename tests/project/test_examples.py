"""The examples of the how-to pages run, on a tiny pipeline."""

from __future__ import annotations

import importlib
from pathlib import Path
from types import ModuleType

import pytest
import torch

from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import RewardConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Group, Phase, Prompt, Sample, ScoredSample
from raftdiff.loop.rounds import run_rounds
from support.tiny_runs import make_three_weights_run, make_tiny_config, make_tiny_pipeline

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


@pytest.fixture
def my_reward(monkeypatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(EXAMPLES))
    return importlib.import_module("my_reward")


@pytest.fixture
def my_algorithm(monkeypatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(EXAMPLES))
    return importlib.import_module("my_algorithm")


@pytest.fixture
def align_any_pipeline(monkeypatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(EXAMPLES))
    return importlib.import_module("align_any_pipeline")


def make_image_sample(*columns: tuple[int, int, int]) -> Sample:
    """An image one pixel high."""
    return Sample(id="s", prompt=Prompt(text="p"), seed=0, image=torch.tensor(columns, dtype=torch.uint8).T[:, None])


def make_group(text: str, *rewards: float | None) -> Group:
    prompt = Prompt(text=text)
    return Group(
        prompt=prompt,
        samples=tuple(
            ScoredSample(sample=Sample(id=f"{text}-{k}", prompt=prompt, seed=k), scores={}, reward=reward)
            for k, reward in enumerate(rewards)
        ),
    )


def test_reward_example_measures_colorfulness(my_reward):
    reward = my_reward.ColorfulnessReward()
    assert isinstance(reward, Reward)
    # gray: both opponents are 0. Pure red: red-green is 255 everywhere, yellow-blue 127.5, no deviation:
    # 0.3 * sqrt(255^2 + 127.5^2) = 85.530. Red beside green: red-green is 255 and -255 (mean 0, deviation 255),
    # yellow-blue 127.5: 255 + 0.3 * 127.5 = 293.25.
    scores = reward.score(
        [make_image_sample((90, 90, 90)), make_image_sample((255, 0, 0)), make_image_sample((255, 0, 0), (0, 255, 0))]
    )
    assert scores.tolist() == pytest.approx([0.0, 85.530, 293.25], abs=1e-3)


def test_reward_example_requires_code_permission(my_reward):
    config = RewardConfig(name="my_reward:ColorfulnessReward", options={"scale": 0.5})
    score = build_reward(config, allow_code=True).reward.score([make_image_sample((255, 0, 0))])
    assert score.item() == pytest.approx(42.765, abs=1e-3)
    with pytest.raises(ConfigError, match="--allow-code"):
        build_reward(config)


@pytest.mark.integration
def test_reward_example_aligns_pipeline(my_reward, tmp_path):
    reward = my_reward.ColorfulnessReward()
    config = make_tiny_config(tmp_path, rounds=1, rewards=[{"name": reward.name}])
    result = run_rounds(build(config, pipeline=make_tiny_pipeline(), rewards={reward.name: reward}))
    assert result.reports[-1].scored == 8
    assert "colorfulness" in result.aligned[0].gains


def select_weights(algorithm: Algorithm, groups: list[Group]) -> dict[str, float]:
    examples = algorithm.select(groups, round=1, seed=0, phase=Phase(sampled_round=1))
    return {example.sample.id: example.weight for example in examples}


def test_algorithm_example_weights_by_rank(my_algorithm):
    # Of the two best of four: ln(2.5 / 1) = .916291 and ln(2.5 / 2) = .223144, times 2 over their sum of 1.139434.
    expected = pytest.approx({"a-3": 1.608326, "a-0": 0.391674, "b-1": 1.0}, abs=1e-5)
    algorithm = my_algorithm.RankWeighted(fraction=0.5)
    assert (
        select_weights(algorithm, [make_group("a", 3.0, None, 1.0, 4.0, 2.0), make_group("b", 0.0, 1.0, None)])
        == expected
    )
    assert (
        select_weights(algorithm, [make_group("a", 9.0, None, 1.0, 1e6, 4.0), make_group("b", 0.0, 0.1, None)])
        == expected
    )


def test_algorithm_example_skips_unscored_prompts(my_algorithm):
    assert select_weights(my_algorithm.RankWeighted(), [make_group("a", None, None)]) == {}


def test_algorithm_example_rejects_invalid_settings(my_algorithm):
    with pytest.raises(ValueError, match="fraction\n.*greater than 0"):
        my_algorithm.RankWeighted(fraction=0)


@pytest.mark.integration
def test_algorithm_example_runs_from_config_and_raises_reward(my_algorithm, tmp_path):
    chosen = {"name": "my_algorithm:RankWeighted", "options": {"fraction": 0.25}}
    config = make_tiny_config(tmp_path, algorithm=chosen, sampling={"samples_per_prompt": 8}, training={"steps": 20})
    with pytest.raises(ConfigError, match="--allow-code"):
        build_algorithm(config)
    result = run_rounds(make_three_weights_run(config, algorithm=build_algorithm(config, allow_code=True)))
    assert [report.selected for report in result.reports[1:]] == [4 * 2, 4 * 2]
    assert result.aligned[0].gains["redness"].mean > 10  # of 255


@pytest.mark.integration
def test_pipeline_example_aligns_saved_pipeline(align_any_pipeline, tmp_path):
    make_tiny_pipeline().save_pretrained(tmp_path / "model")
    (tmp_path / "prompts.txt").write_text("a red circle\na blue square\n", encoding="utf-8")
    arguments = ["--prompts", str(tmp_path / "prompts.txt"), "--reward", "jpeg", "--rounds", "1", "--steps", "2"]
    arguments += ["--samples-per-prompt", "2", "--output", str(tmp_path / "runs"), "--name", "tiny"]
    result = align_any_pipeline.main([str(tmp_path / "model"), *arguments])
    assert (tmp_path / "runs" / "tiny" / "lora" / "pytorch_lora_weights.safetensors").is_file()
    assert result.reports[-1].scored == 4


@pytest.mark.slow
def test_minimal_raft_improves_toy_model(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(str(EXAMPLES))
    monkeypatch.setattr("minimal_raft.NUM_ROUNDS", 1)
    base_reward, aligned_reward = importlib.import_module("minimal_raft").main(tmp_path)
    assert aligned_reward > base_reward + 0.3
    assert (tmp_path / "pytorch_lora_weights.safetensors").is_file()
