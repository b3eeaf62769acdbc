"""The methods of the four papers learn at their defaults: a run states only its model, prompts, reward and sampling."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from benchmarks import cases
from raftdiff.assembly.build import build
from raftdiff.assembly.resolve import create_algorithm
from raftdiff.config.comparison import merge_settings
from raftdiff.config.schema import RunConfig
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.result import Result

TRANSLATION = {
    "model": {"modality": "text", "path": "shapes"},
    "prompts": "shapes-text:translation/400",
    "rewards": ["shapes-translation"],
    "sampling": {"max_new_tokens": 32, "batch_size": 128},
    "evaluation": {
        "prompts": "shapes-text:translation/96/12",
        "held_out_rewards": [
            {"name": "shapes-translation", "label": "translation-strict", "options": {"strict": True}}
        ],
    },
}


def train(output: Path, task: dict[str, Any], algorithm: str, **changes: Any) -> Result:
    settings = merge_settings({"output": str(output), "algorithm": algorithm, "tracker": "none"}, task, changes)
    return run_rounds(build(RunConfig.model_validate(settings)))


def test_alignprop_draws_from_all_steps():
    algorithm = {"name": "reward-gradient", "options": {"variant": "alignprop"}}
    assert create_algorithm(RunConfig(algorithm=algorithm, sampling={"num_inference_steps": 12})).last_steps == 12


@pytest.mark.parametrize(("modality", "beta"), [("image", 2.0), ("text", 0.1)])
def test_default_beta_of_ipo(modality, beta):
    algorithm = {"name": "dpo", "options": {"loss_type": "ipo"}}
    assert create_algorithm(RunConfig(algorithm=algorithm, model={"modality": modality})).beta == beta


@pytest.mark.parametrize(
    "algorithm", ["raft", *(pytest.param(name, marks=pytest.mark.integration) for name in ("rest", "dpo"))]
)
def test_defaults_improve_the_toy_language_model(tmp_path, algorithm):
    result = train(tmp_path, TRANSLATION, algorithm, rounds=3)
    assert result.aligned[0].gains["reward"].low > 0


@pytest.mark.integration
def test_defaults_of_ppo_improve_the_toy_language_model_in_two_objectives(tmp_path):
    strict = {"name": "shapes-translation", "label": "strict", "options": {"strict": True}}
    result = train(tmp_path, TRANSLATION, "ppo", rewards=["shapes-translation", strict], combine="weighted-linear")
    assert result.aligned[0].gains["reward"].low > 0


@pytest.mark.parametrize("model", [pytest.param("unet", marks=pytest.mark.integration), "transformer"])
def test_raft_improves_each_toy_model(tmp_path, model):
    result = run_rounds(build(cases.configure_short_case(model, tmp_path)))
    assert result.verdict.kind == "healthy"
    assert result.aligned[0].gains["reward"].low > 0.2


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpo", "rest"])
def test_defaults_improve_the_toy_model_at_guidance_5(tmp_path, algorithm):
    result = train(tmp_path, cases.describe_toy_model(), algorithm, rounds=2)
    assert result.aligned[0].gains["reward"].low > 0.3
