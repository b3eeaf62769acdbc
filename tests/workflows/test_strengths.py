"""A LoRA is evaluated at several strengths with one model, and exported at another one with a card."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import raftdiff
from raftdiff.core.errors import ConfigError
from raftdiff.loop.rounds import run_rounds
from support.cli import run_cli
from support.tiny_runs import make_tiny_config, make_tiny_pipeline

pytestmark = pytest.mark.integration

PROMPTS = [f"prompt {index}" for index in range(6)]


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    make_tiny_pipeline().save_pretrained(folder / "base")
    reward = {"name": "image-stats", "label": "brightness", "options": {"metric": "brightness"}}
    config = make_tiny_config(folder, rounds=1, model={"path": str(folder / "base")}, rewards=[reward])
    return run_rounds(raftdiff.build(config))


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("reward", [None, "jpeg"])
def test_each_strength_has_the_scores_of_its_own_evaluation(run, reward):
    options = {"reward": reward, "prompts": PROMPTS, "seeds_per_prompt": 1}
    comparison = raftdiff.evaluate_lora(run.folder, strength=[1, 0, 0.5], **options)
    scores = {strength: each.pair.aligned[0].per_sample["reward"] for strength, each in comparison.results.items()}
    assert list(scores) == [0, 0.5, 1]
    assert scores[0] == pytest.approx(comparison.results[0].pair.base[0].per_sample["reward"], abs=0.05)
    assert scores[0.5] != pytest.approx(scores[1], abs=0.05)
    assert comparison.report_path.read_text(encoding="utf-8").count("<img") == 4 * len(PROMPTS)
    if reward:  # a run with one evaluation has no fresh seeds
        alone = raftdiff.evaluate_lora(run.folder, strength=0.5, **options)
        assert scores[0.5] == pytest.approx(alone.aligned[0].per_sample["reward"])


def test_advice_at_another_strength_is_about_the_strength(run):
    prompts = [f"prompt {index}" for index in range(16)]
    options = {"prompts": prompts, "seeds_per_prompt": 1}
    assert raftdiff.evaluate_lora(run.folder, strength=1e4, **options).verdict.advice.startswith("Lower its strength")
    results = raftdiff.evaluate_lora(run.folder, strength=[1e-3, 1e4], **options).results
    assert "raise its strength" in results[1e-3].verdict.advice
    assert results[1e4].verdict.advice.startswith("Lower its strength")


def test_command_prints_a_table_and_a_recommendation(run):
    output = run_cli("evaluate", run.folder, "--strength", 0, 1, "--output", "here").out
    assert "gain at strength" in output
    assert "At 0: There is no reason to use this LoRA" in output
    assert "None of these strengths" in output  # 4 prompts are too few to tell
    assert output.endswith("report.html\n")


@pytest.mark.parametrize("strength", [[], [1, float("nan")], "0.5", [None]])
def test_invalid_strength_is_rejected(run, strength):
    with pytest.raises(ConfigError, match="strength"):
        raftdiff.evaluate_lora(run.folder, strength=strength)


def test_scaled_export_needs_no_model_and_equals_the_one_with_it(run, tmp_path):
    base = Path(run.config.model.path)
    expected = raftdiff.export_lora(run.folder, strength=0.7, model=base, output="expected")
    moved = base.rename(tmp_path / "moved")
    try:
        assert run_cli("export", run.folder, "--strength=0.7", "--output=scaled").code == 0
    finally:
        moved.rename(base)
    name = "pytorch_lora_weights.safetensors"
    assert (tmp_path / "scaled" / name).read_bytes() == (expected / name).read_bytes()


def test_scaled_export_imports_nothing_that_only_models_need(run):
    code = f"""
import sys
from raftdiff.cli.main import main
code = main(["export", {str(run.folder)!r}, "--strength=0.7", "--output=scaled"])
print("exit code", code, *{{"diffusers", "transformers", "torch._dynamo"}} & set(sys.modules))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.stdout.endswith("\nexit code 0\n"), done.stdout + done.stderr
