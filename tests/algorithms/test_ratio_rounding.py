"""Rounding in 16 bits does not clip the ratios of policy gradients."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import Any

import pytest
import torch

from raftdiff.algorithms.policy_gradient import STEP_CLIP, estimate_rounding
from raftdiff.config.overrides import override_config
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Batch, Example, Prompt
from raftdiff.loop.rounds import run_rounds
from raftdiff.storage.checkpoints import CheckpointManager
from support.algorithms import make_policy_gradient
from support.tiny_runs import PROMPTS, copy_run, make_pipeline_run, make_tiny_config, read_exported_adapter
from support.tiny_text import make_text_config, make_text_run, make_tiny_language_model

pytestmark = pytest.mark.integration


def make_bf16_config(tmp_path, options: dict[str, Any], **settings: Any):
    """Configure policy gradients in bf16, with updates so small that they change little but the rounding."""
    return make_tiny_config(
        tmp_path,
        algorithm={"name": "policy-gradient", "options": options},
        prompts={"source": PROMPTS[:2]},
        sampling={"rollout_steps": 4, "guidance_scale": 1.0},
        training={"precision": "bf16", "steps": 4, "batch_size": 4, "learning_rate": 3e-6},
        **{"rounds": 1} | settings,
    )


@pytest.mark.parametrize("form", ["clipped", "divergence"])
def test_first_update_is_not_clipped_by_rounding(tmp_path, form):
    policy = make_pipeline_run(make_bf16_config(tmp_path, {"form": form})).policy
    samples = policy.sample([Prompt(text=text) for text in PROMPTS], range(4), noise_level=1.0)
    policy.runner.precision = torch.float32  # rounds differently, as other kernels do
    batch = Batch(
        examples=[Example(sample=sample, step=1) for sample in samples],
        weight_B=torch.tensor([1.0, -1.0, 1.0, -1.0]),
        noise=policy.draw_noise(samples, torch.Generator()),
        updates=0,
    )
    algorithm = make_policy_gradient(form=form, clip=1e-9)

    _, later_metrics = algorithm.loss(policy, replace(batch, updates=1))
    loss_B, metrics = algorithm.loss(policy, batch)

    assert later_metrics["clipped"].any()
    assert metrics["clipped"].tolist() == [0.0] * 4
    assert metrics["ratio"].tolist() == [1.0] * 4
    for loss in loss_B:
        gradients = torch.autograd.grad(loss, policy.parameters(), retain_graph=True)
        assert any(gradient.any() for gradient in gradients)


@pytest.mark.parametrize("form", ["clipped", "divergence"])
def test_clip_range_of_the_papers_is_widened_to_rounding(tmp_path, form, caplog):
    config = make_bf16_config(tmp_path, {"form": form, "clip": None})
    config = override_config(config, training={"batch_size": 16})  # so that no single row decides the fraction
    run = make_pipeline_run(config)
    generator = torch.Generator().manual_seed(0)
    for parameter in run.policy.parameters():  # updates of a LoRA of zeros would be rounded away
        parameter.data += 0.1 * torch.randn(parameter.shape, generator=generator)

    with caplog.at_level(logging.INFO, "raftdiff"):
        training = run_rounds(run).reports[1].training

    rounding = float(
        CheckpointManager(config.folder / "checkpoints").load(1).tensors("counters")["gradients.rounding.bf16"]
    )
    assert rounding > STEP_CLIP[form]
    assert "algorithm.options.clip" in caplog.text
    assert training["ratio_change"] > 0
    assert training["clipped"] < 0.125


def test_resumed_run_keeps_measured_rounding(tmp_path):
    whole = run_rounds(make_pipeline_run(make_bf16_config(tmp_path / "whole", {"clip": None}, rounds=2)))
    resumed = run_rounds(make_pipeline_run(copy_run(whole.config, tmp_path / "resumed", until=1)), resume=True)

    counters = [CheckpointManager(run.folder / "checkpoints").load(2).tensors("counters") for run in (whole, resumed)]
    assert counters[0]["gradients.rounding.bf16"] == counters[1]["gradients.rounding.bf16"]
    assert read_exported_adapter(resumed.folder) == read_exported_adapter(whole.folder)


def test_clip_range_below_rounding_is_rejected_before_training(tmp_path):
    config = make_bf16_config(tmp_path, {"clip": 1e-5})
    with pytest.raises(ConfigError, match=r"algorithm\.options\.clip"):
        run_rounds(make_pipeline_run(config))
    assert [path.name for path in config.paths.checkpoints.iterdir()] == ["round-0000-step-00000"]
    assert len(run_rounds(make_pipeline_run(make_bf16_config(tmp_path, {"clip": 0.1})), resume=True).reports) == 2


def test_rounding_is_measured_again_in_another_precision(tmp_path):
    run_rounds(make_pipeline_run(make_bf16_config(tmp_path, {"clip": None})))
    config = make_bf16_config(tmp_path, {"clip": None}, rounds=2)
    config = config.model_copy(update={"training": config.training.model_copy(update={"precision": "fp32"})})
    run_rounds(make_pipeline_run(config), resume=True)
    assert CheckpointManager(config.folder / "checkpoints").load(2).tensors("counters")["gradients.rounding.fp32"] == 0


@pytest.mark.parametrize("name", ["policy-gradient", "ppo"])
def test_text_run_rejects_tiny_clip_range_only_if_it_takes_several_updates(tmp_path, name):
    # Some CPUs round a replay in bf16 exactly as they round sampling, which passes one token at a time.
    def add_rounding(norm: torch.nn.Module, args: Any, hidden_BTD: torch.Tensor) -> torch.Tensor:
        return hidden_BTD * (1 + 2**-7) if hidden_BTD.shape[1] > 1 else hidden_BTD

    def train(steps: int):
        config = make_text_config(
            tmp_path / str(steps),
            rounds=1,
            algorithm={"name": name, "options": {"clip": 1e-9}},
            training={"precision": "bf16", "steps": steps},
        )
        model = make_tiny_language_model()
        model.transformer.model.norm.register_forward_hook(add_rounding)
        return run_rounds(make_text_run(config, model=model))

    assert train(steps=1).reports[1].training["clipped"] == 0
    with pytest.raises(ConfigError, match=r"algorithm\.options\.clip"):
        train(steps=2)


def test_estimate_ignores_largest_tenth_and_stops_at_limit():
    changes = [torch.arange(10.0), torch.arange(10.0, 21.0)]
    assert estimate_rounding(changes, limit=100.0) == 18.0
    assert estimate_rounding(changes, limit=5.0) == 5.0
