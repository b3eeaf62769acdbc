"""The examples of the how-to pages run, on a tiny pipeline."""

from __future__ import annotations

import importlib
from pathlib import Path
from types import ModuleType

import pytest
import torch
from safetensors.torch import load_file

import raftdiff
from raftdiff.assembly.build import build
from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.rewards import build_reward
from raftdiff.config.comparison import merge_settings
from raftdiff.config.schema import RewardConfig, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Group, Phase, Prompt, Sample, ScoredSample
from raftdiff.loop.rounds import run_rounds
from raftdiff.reward_models.function import FunctionReward
from support.tiny_runs import PROMPTS, ThreeWeights, make_tiny_config, make_tiny_pipeline, redness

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


def select_pairs(algorithm: Algorithm, groups: list[Group]) -> dict[tuple[str, ...], float]:
    examples = algorithm.select(groups, round=1, seed=0, phase=Phase(sampled_round=1))
    return {tuple(sample.id for sample in example.samples): example.weight for example in examples}


def test_algorithm_example_weights_by_rank(my_algorithm):
    algorithm = my_algorithm.RankWeighted(decay=0.25)
    expected = {("a-3", "a-2"): 1.0, ("a-0", "a-4"): 0.25, ("b-1", "b-0"): 1.0}
    for best in (4.0, 1e6):
        groups = [make_group("a", 3.0, None, 1.0, best, 2.0), make_group("b", 0.0, 1.0, None)]
        assert select_pairs(algorithm, groups) == expected


def test_algorithm_example_skips_unscored_and_tied_prompts(my_algorithm):
    assert select_pairs(my_algorithm.RankWeighted(), [make_group("a", None, None), make_group("b", 1.0, 1.0)]) == {}


def test_algorithm_example_rejects_invalid_settings(my_algorithm):
    with pytest.raises(ValueError, match="decay\n.*greater than 0"):
        my_algorithm.RankWeighted(decay=0)


@pytest.mark.integration
def test_algorithm_example_gains_on_toy_model_at_guidance_5(my_algorithm, tmp_path, caplog):
    changes = {"output": str(tmp_path), "tracker": "none", "evaluation": {"max_final_seeds": 0}}
    config = RunConfig.model_validate(merge_settings(my_algorithm.SETTINGS, changes))
    assert config.sampling.guidance_scale == 5
    with pytest.raises(ConfigError, match="--allow-code"):
        build_algorithm(config)
    result = run_rounds(build(config, allow_code=True))
    assert result.aligned[0].gains["shapes-rating"].low > 0.3
    assert "without a baseline" not in caplog.text


@pytest.mark.integration
def test_pipeline_example_aligns_saved_pipeline(align_any_pipeline, tmp_path):
    make_tiny_pipeline().save_pretrained(tmp_path / "model")
    (tmp_path / "prompts.txt").write_text("a red circle\na blue square\n", encoding="utf-8")
    arguments = ["--prompts", str(tmp_path / "prompts.txt"), "--reward", "jpeg", "--rounds", "1", "--steps", "2"]
    arguments += ["--samples-per-prompt", "2", "--output", str(tmp_path / "runs"), "--name", "tiny"]
    result = align_any_pipeline.main([str(tmp_path / "model"), *arguments])
    assert (tmp_path / "runs" / "tiny" / "lora" / "pytorch_lora_weights.safetensors").is_file()
    assert result.reports[-1].scored == 4


SHORT_RUN = {
    "rounds": 3,
    "prompts": {"per_round": 3},
    "evaluation": {"seeds_per_prompt": 1, "every": 3, "max_final_seeds": 0, "other_prompts": []},
    "tracker": "none",
}
BY_MODALITY = {
    "IMAGE": {
        "rewards": ["shapes-rating", "jpeg"],
        "combine": "worst-case",  # which standardizes each reward over all rounds
        "sampling": {"num_inference_steps": 9, "rollout_steps": 3, "batch_size": 8},
        "evaluation": {"prompts": "shapes:single/5/2"},
    },
    "TEXT": {
        "prompts": {"source": "shapes-text:translation/8", "per_round": 6},  # so that a tied prompt has another turn
        "algorithm": {"name": "raft", "options": {"keep_ties": False}},
        "sampling": {"samples_per_prompt": 3},
        "evaluation": {"prompts": "shapes-text:translation/6/12", "early_stopping": False},
    },
}


@pytest.mark.parametrize("modality", BY_MODALITY)
def test_minimal_raft_ends_with_the_weights_and_gains_of_align(modality, monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(str(EXAMPLES))
    example = importlib.import_module("minimal_raft")
    settings = merge_settings(getattr(example, modality), SHORT_RUN, BY_MODALITY[modality])
    evaluated = example.train(RunConfig(**settings, output=str(tmp_path / "example")), tmp_path / "lora")

    model = dict(settings.pop("model", {"path": "shapes"}))
    prompts = settings.pop("prompts")
    result = raftdiff.align(
        model.pop("path"),
        prompts["source"],
        settings.pop("rewards"),
        prompts_per_round=prompts["per_round"],
        model=model,
        output=str(tmp_path / "align"),
        progress=False,
        **settings,
    )
    [expected], [actual] = (list(folder.glob("*.safetensors")) for folder in (result.lora_path, tmp_path / "lora"))
    assert result.exported.round == 3
    if modality == "TEXT":
        assert any(report.tied_prompts for report in result.reports[:3])
    assert any(tensor.any() for name, tensor in load_file(actual).items() if "lora_B" in name)
    torch.testing.assert_close(load_file(actual), load_file(expected), rtol=0, atol=0)
    assert evaluated.aligned[0].gains["reward"].mean == result.aligned[0].gains["reward"].mean
    assert evaluated.verdict.kind == result.verdict.kind


@pytest.mark.integration
def test_guide_aligns_a_policy_of_your_own(tmp_path):
    guide = (EXAMPLES.parent / "docs" / "extending.md").read_text(encoding="utf-8")
    code = guide.partition("## A model")[2].partition("```python")[2].partition("```")[0]
    names = {}
    exec(code, names)
    result = names["align_policy"](ThreeWeights(), FunctionReward(redness, "redness"), PROMPTS, tmp_path)
    assert result.aligned[0].gains["redness"].mean > 0
