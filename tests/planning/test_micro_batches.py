"""`train`, `resume` and `align` start from the settings that the plan expects to fit."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from diffusers import DiffusionPipeline, UNet2DConditionModel

import raftdiff
from support.cli import run_cli
from support.gpu import NEEDS_GPU, PROMPTS
from support.tiny_runs import make_tiny_pipeline

pytestmark = NEEDS_GPU


@pytest.fixture
def batch_sizes(tmp_path: Path, monkeypatch) -> Iterator[list[int]]:
    """Write run.yaml, and return a list that receives the size of each micro-batch in training."""
    make_tiny_pipeline().save_pretrained(tmp_path / "model")
    settings = {
        "name": "run",
        "rounds": 1,
        "model": {"path": str(tmp_path / "model"), "height": 16, "width": 16},
        "algorithm": {"options": {"baseline": False, "keep_ties": True}},  # one row for each example
        "prompts": PROMPTS,
        "rewards": ["jpeg"],
        "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2, "guidance_scale": 1.0},
        "training": {"batch_size": 2, "steps": 1},
        "evaluation": {"seeds_per_prompt": 1},
        "tracker": "none",
    }
    monkeypatch.chdir(tmp_path)
    Path("run.yaml").write_text(yaml.safe_dump(settings))
    sizes = []

    def record(module: torch.nn.Module, args: tuple, output: Any) -> None:
        if isinstance(module, UNet2DConditionModel) and output[0].requires_grad:
            output[0].register_hook(lambda gradient: sizes.append(len(gradient)))

    with torch.nn.modules.module.register_module_forward_hook(record):
        yield sizes


def test_micro_batch_size_is_chosen_anew_for_each_gpu(batch_sizes: list[int], monkeypatch):
    with monkeypatch.context() as small_gpu:
        small_gpu.setattr("raftdiff.planning.estimate.USABLE_GPU_FRACTION", 0)
        assert run_cli("train", "run.yaml").code == 0
    assert max(batch_sizes) == 1

    assert run_cli("resume", "runs/run", "--rounds=2").code == 0
    assert max(batch_sizes) == 2


def test_configured_micro_batch_size_overrides_plan(batch_sizes: list[int], monkeypatch):
    monkeypatch.setattr("raftdiff.planning.estimate.USABLE_GPU_FRACTION", 0)
    assert run_cli("train", "run.yaml", "--training.micro_batch_size=2").code == 0
    assert max(batch_sizes) == 2


def test_align_fits_memory_and_restores_pipeline(batch_sizes: list[int], monkeypatch):
    monkeypatch.setattr("raftdiff.planning.estimate.USABLE_GPU_FRACTION", 0)
    settings = yaml.safe_load(Path("run.yaml").read_text())
    pipeline = DiffusionPipeline.from_pretrained(settings["model"].pop("path")).to("cuda")
    result = raftdiff.align(pipeline, settings.pop("prompts"), settings.pop("rewards")[0], **settings)
    assert max(batch_sizes) == 1
    assert raftdiff.load_saved_config(result.config.paths.config).model.vae_slicing
    assert not pipeline.vae.use_slicing
