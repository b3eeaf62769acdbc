"""`raftdiff doctor --tune`: what is faster is kept, and everything is measured on this machine."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from raftdiff.cli.doctor import tune
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import RaftdiffError
from support.cli import run_cli, run_cli_failing

RUN = """
prompts: {source: [a red circle, a blue square]}
rewards: [{name: clip, options: {model: shapes}}]
sampling: {samples_per_prompt: 2, batch_size: 2, num_inference_steps: 1, guidance_scale: 1.0}
training: {steps: 1, batch_size: 2}
evaluation: {seeds_per_prompt: 1}
"""


def test_faster_choices_accumulate(monkeypatch):
    seen = []

    def plan(config: RunConfig) -> Any:
        sampling, training = config.sampling.batch_size, config.training.micro_batch_size
        seen.append((sampling, training))
        seconds = {8: 100.0, 16: 80.0, 32: 78.0}[sampling] - (20.0 if training else 0.0)
        return SimpleNamespace(total_seconds=seconds)

    monkeypatch.setattr(tune, "_plan", plan)
    tried = [("sampling.batch_size", 16), ("sampling.batch_size", 32), ("training.micro_batch_size", 4)]
    monkeypatch.setattr(tune, "list_choices", lambda config: tried)
    measured = tune.tune(RunConfig(), 60, print)
    assert seen == [(8, None), (16, None), (32, None), (16, 4)]
    assert [one.kept for one in measured] == [True, True, False, True]  # 2.5% are noise
    assert tune.format_tuned_settings(measured) == "sampling: {batch_size: 16}\ntraining: {micro_batch_size: 4}"


def test_choices_skipped_by_time_limit_are_reported(monkeypatch):
    def plan(config: RunConfig) -> Any:
        while config.sampling.batch_size > 8:
            pass
        return SimpleNamespace(total_seconds=1.0)

    monkeypatch.setattr(tune, "_plan", plan)
    tried = [("sampling.batch_size", 16), ("model.compile", True)]
    monkeypatch.setattr(tune, "list_choices", lambda config: tried)
    measured = tune.tune(RunConfig(), 0.2, print)
    assert [one.choice for one in measured if one.note.startswith("no time left")] == tried
    with pytest.raises(RaftdiffError, match="not measured within 0 seconds; set more --minutes"):
        tune.tune(RunConfig(sampling={"batch_size": 9}), 0.2, print)


@pytest.mark.slow
def test_toy_model_is_tuned_on_cpu(tmp_path, monkeypatch):
    tried = [("training.micro_batch_size", 1), ("model.attention", "xformers")]
    monkeypatch.setattr(tune, "list_choices", lambda config: tried)
    (tmp_path / "run.yaml").write_text(f"{RUN}output: {tmp_path}\nreferences: never-read\n")
    output = run_cli("doctor", "--tune", str(tmp_path / "run.yaml"), "--minutes", "5")
    assert output.code == 0
    rows = {line.split("  ")[0]: line.split() for line in output.out.splitlines() if line}
    assert rows["as configured"][2:] == ["1.00x", "1.00x", "1.00x"]
    assert "training.micro_batch_size: 1" in rows
    assert "model.attention: xformers was not measured: model.attention: xformers needs an NVIDIA GPU" in output.out


def test_time_limit_must_be_positive():
    assert "--minutes is 0; it must be above 0" in run_cli_failing("doctor", "--tune", "--minutes", "0")


def test_reward_gradient_run_is_measured(tmp_path, monkeypatch):
    monkeypatch.setattr(tune, "list_choices", lambda config: [])
    (tmp_path / "run.yaml").write_text(f"{RUN}output: {tmp_path}\nalgorithm: reward-gradient\n")
    output = run_cli("doctor", "--tune", tmp_path / "run.yaml", "--minutes", 5)
    assert output.code == 0 and "as configured" in output.out, output.err


def test_invalid_options_give_working_remedy(tmp_path):
    assert "add --tune" in run_cli_failing("doctor", "--preset", "demo")
    assert "--minutes is nan" in run_cli_failing("doctor", "--tune", "--minutes", "nan")
    (tmp_path / "run.yaml").write_text("algorithm: my_algorithm:Mine")
    assert "register the class" in run_cli_failing("doctor", "--tune", tmp_path / "run.yaml")
