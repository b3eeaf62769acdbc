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
from raftdiff.assembly.build import load_model
from raftdiff.config.loading import load_checkpoint_config
from raftdiff.config.schema import ModelConfig
from raftdiff.core.layout import RunPaths
from raftdiff.planning.planner import offload_if_needed
from support.cli import run_cli
from support.compiler import use_compile_backend
from support.gpu import CPU, GPU, NEEDS_GPU, PROMPTS, list_devices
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


def fill_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave room for the weights, and none for activations."""
    monkeypatch.setattr("raftdiff.planning.estimate.USABLE_GPU_FRACTION", 0)
    monkeypatch.setattr("raftdiff.planning.choices.USABLE_GPU_FRACTION", 0)


def read_choices() -> tuple[object, ...]:
    config = load_checkpoint_config(RunPaths(Path("runs/run")))
    model = config.model
    return model.offload, model.gradient_checkpointing, model.vae_slicing, config.sampling.batch_size


def test_settings_are_chosen_anew_for_each_gpu(batch_sizes: list[int], monkeypatch):
    with monkeypatch.context() as small_gpu:
        fill_gpu(small_gpu)
        assert run_cli("train", "run.yaml").code == 0
    assert max(batch_sizes) == 1
    assert read_choices() == ("components", True, True, 1)

    assert run_cli("resume", "runs/run", "--rounds=2").code == 0
    assert max(batch_sizes) == 2
    assert read_choices() == ("none", False, False, 4)

    path = Path("runs/run/config.yaml")
    edited = yaml.safe_load(path.read_text())
    edited["model"]["vae_slicing"] = True
    edited["sampling"]["batch_size"] = 2
    path.write_text(yaml.safe_dump(edited))
    for rounds in (3, 4):
        assert run_cli("resume", "runs/run", f"--rounds={rounds}").code == 0
        assert read_choices() == ("none", False, True, 2)


def test_quantization_is_kept_on_a_larger_gpu(batch_sizes: list[int], monkeypatch):
    settings = yaml.safe_load(Path("run.yaml").read_text())
    arguments = (settings["model"].pop("path"), settings.pop("prompts"), settings.pop("rewards")[0])
    with monkeypatch.context() as small_gpu:
        small_gpu.setattr("raftdiff.planning.estimate.CUDA_OVERHEAD_BYTES", 1e15)
        raftdiff.align(*arguments, **settings)
    result = raftdiff.align(*arguments, resume=True, **settings | {"rounds": 2})
    assert result.reports[-1].round == 2
    assert (result.config.model.quantization, result.config.model.offload) == ("nf4", "components")
    assert run_cli("resume", "runs/run", "--rounds=3").code == 0


def test_started_run_is_not_quantized_for_a_smaller_gpu(batch_sizes: list[int], monkeypatch):
    assert run_cli("train", "run.yaml").code == 0
    monkeypatch.setattr("raftdiff.planning.estimate.CUDA_OVERHEAD_BYTES", 1e15)
    result = run_cli("resume", "runs/run", "--rounds=2")
    assert result.code != 0
    assert "--adapter.init_from=" in result.err
    assert raftdiff.load_saved_config(Path("runs/run/config.yaml")).model.quantization is None


def test_export_offloads_from_the_start_if_a_run_would(batch_sizes: list[int], monkeypatch):
    assert run_cli("train", "run.yaml").code == 0
    model = raftdiff.load_saved_config(Path("runs/run/config.yaml")).model
    assert offload_if_needed(model).offload == "auto"
    fill_gpu(monkeypatch)
    assert offload_if_needed(model).offload == "components"
    assert run_cli("export", "runs/run", "--format=kohya").code == 0


def test_run_samples_eagerly_if_compiling_fails(batch_sizes: list[int], monkeypatch, caplog):
    def fail(*_: object) -> None:
        raise RuntimeError("no compiler")

    use_compile_backend(monkeypatch, fail)
    monkeypatch.setattr("raftdiff.planning.static_plan.COMPILE_S", 0)
    assert run_cli("train", "run.yaml").code == 0
    assert caplog.text.count("sampling is not compiled") == 1


def test_pipeline_that_does_not_fit_is_offloaded_for_sampling(batch_sizes: list[int], monkeypatch):
    monkeypatch.setattr("raftdiff.pipelines.diffusion.memory_savers.MAX_RESIDENT_FRACTION", 0)
    pipeline = load_model(ModelConfig(path="model"), "cuda")
    assert list_devices(pipeline.text_encoder) == {CPU}
    assert list_devices(pipeline.unet) == {GPU}
    assert run_cli("sample", "--model=model", "--prompts", "a b", "--seeds=1", "--steps=2", "--output=images").code == 0


def test_configured_micro_batch_size_overrides_plan(batch_sizes: list[int], monkeypatch):
    fill_gpu(monkeypatch)
    assert run_cli("train", "run.yaml", "--training.micro_batch_size=2").code == 0
    assert max(batch_sizes) == 2


def test_align_fits_memory_and_restores_pipeline(batch_sizes: list[int], monkeypatch):
    fill_gpu(monkeypatch)
    settings = yaml.safe_load(Path("run.yaml").read_text())
    pipeline = DiffusionPipeline.from_pretrained(settings["model"].pop("path")).to("cuda")
    result = raftdiff.align(pipeline, settings.pop("prompts"), settings.pop("rewards")[0], **settings)
    assert max(batch_sizes) == 1
    assert result.config.model.vae_slicing
    assert not pipeline.vae.use_slicing
