"""The commands and the app on a GPU, with models that they load themselves."""

from __future__ import annotations

import base64
import io
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from gradio_client import Client
from PIL import Image

from raftdiff.config.loading import load_config
from support.cli import run_cli
from support.families import make_pipeline
from support.gpu import (
    GPU,
    GPUS,
    NEEDS_GPU,
    PROMPTS,
    assert_generators_untouched,
    exact,  # noqa: F401
    flatten_trained_weights,
    load_trained_weights,
    needs_simulation,
    needs_two_gpus,
    write_images,
)
from support.marks import mark_slow
from support.rounding import assert_different, assert_same
from support.tiny_app import serve_app
from support.tiny_runs import make_tiny_pipeline
from support.tiny_text import make_tiny_language_model
from tools.simulated_gpu.environment import Machine, build_environment

pytestmark = NEEDS_GPU

CLIP = {"name": "clip", "options": {"model": "shapes"}}
AESTHETIC = {"name": "aesthetic", "options": {"model": "shapes", "head": "shapes"}}
IMAGE_RUN: dict[str, Any] = {
    "model": {"height": 16, "width": 16},
    "prompts": {"source": PROMPTS},
    "rewards": [CLIP],
    "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2, "guidance_scale": 1.0},
}
TEXT_RUN: dict[str, Any] = {
    "model": {"modality": "text"},
    "prompts": {"source": ["a b c", "one red"]},
    "rewards": [{"name": "repetition"}],
    "algorithm": {"options": {"keep_ties": True}},  # such short texts all score the same
    "sampling": {"samples_per_prompt": 2, "max_new_tokens": 4},
}


@pytest.fixture(scope="module")
def save_model(tmp_path_factory) -> Callable[[str], str]:
    """A function that saves a tiny model (`sd`, `text` or a family) once, and returns its folder."""

    @cache
    def save(name: str) -> str:
        builders = {"sd": make_tiny_pipeline, "text": make_tiny_language_model}
        model = builders[name]() if name in builders else make_pipeline(name)
        folder = tmp_path_factory.mktemp(name)
        model.save_pretrained(folder)
        return str(folder)

    return save


def write_config(folder: Path, base: dict[str, Any], **settings: Any) -> Path:
    """Write the settings of a run of one step, whose run folder is `folder/run`. `settings` are merged into `base`."""
    merged = base | {
        "name": "run",
        "output": str(folder),
        "rounds": 1,
        "adapter": {"rank": 2},
        "training": {"learning_rate": 0.2, "batch_size": 2, "steps": 1},
        "evaluation": {"seeds_per_prompt": 1},
        "tracker": "none",
    }
    for name, value in settings.items():
        merged[name] = merged.get(name, {}) | value if isinstance(value, dict) else value
    file = folder / "run.yaml"
    file.write_text(yaml.safe_dump(merged), encoding="utf-8")
    return file


def count_allocations(device: torch.device) -> int:
    return torch.cuda.memory_stats(device).get("allocation.all.allocated", 0)


def call_on_gpu(*args: object, device: torch.device = GPU) -> str:
    """Run a command, check that it succeeds and computes on `device`, and return its output."""
    allocations = count_allocations(device)
    with assert_generators_untouched():
        result = run_cli(*args)
    assert result.code == 0, result.err
    assert count_allocations(device) > allocations + 100  # more than the checks of a device take
    assert "does not reproduce" not in result.out + result.err
    return result.out


def assert_run_trained(run_folder: Path) -> None:
    assert flatten_trained_weights(run_folder).isfinite().all()
    weights = load_trained_weights(run_folder)
    assert any(weight.any() for name, weight in weights.items() if "lora_B" in name)  # these start at 0


def read_image(file: Any) -> torch.Tensor:
    with Image.open(file) as image:
        return torch.from_numpy(np.array(image))


def sample_image(out: Path, *args: object) -> torch.Tensor:
    options = ["--prompts", PROMPTS[0], "--seeds", 1, "--steps", 2, "--guidance", 1, "--height", 16, "--width", 16]
    call_on_gpu("sample", *args, *options, "--output", out)
    return read_image(out / "00000.png")


@pytest.mark.parametrize(
    ("family", "offload"), mark_slow([("sdxl", "stages"), ("sd3", "components")], except_for=("sdxl",))
)
def test_image_run_from_training_to_export(family: str, offload: str, save_model, tmp_path: Path):
    model = {"path": save_model(family), "offload": offload, "vae_slicing": True}
    config = write_config(tmp_path, IMAGE_RUN, model=model, data=write_images(tmp_path / "images"))
    run = tmp_path / "run"

    call_on_gpu("train", config)
    call_on_gpu("resume", run, "--rounds", 2)
    assert_run_trained(run)
    call_on_gpu("evaluate", run, "--seeds", 2)
    call_on_gpu("export", run, "--format", "kohya", "--output", tmp_path / "kohya.safetensors")

    base = sample_image(tmp_path / "base", "--model", model["path"])
    trained = sample_image(tmp_path / "trained", "--lora", run)
    exported = sample_image(tmp_path / "exported", "--model", model["path"], "--lora", tmp_path / "kohya.safetensors")
    assert_different(trained, base)
    assert_same(exported, trained)


@pytest.mark.slow
def test_text_run_from_training_to_export(save_model, tmp_path: Path):
    config = write_config(tmp_path, TEXT_RUN, model={"path": save_model("text"), "offload": "stages"})
    run = tmp_path / "run"

    call_on_gpu("train", config)
    call_on_gpu("resume", run, "--rounds", 2)
    assert_run_trained(run)
    call_on_gpu("evaluate", run)
    call_on_gpu("export", run, "--dtype", "bf16")
    call_on_gpu("sample", "--lora", run / "lora-bf16", "--prompts", "a b", "--seeds", 2, "--output", tmp_path / "texts")

    assert len((tmp_path / "texts" / "completions.jsonl").read_text().splitlines()) == 2


@pytest.mark.parametrize(
    ("name", "quantization", "offload"),
    [
        ("flux", "nf4", "stages"),
        pytest.param("flux", "int8", "components", marks=pytest.mark.slow),
        ("sd3", "fp8", "stages"),
        pytest.param("sd", "nf4", "components", marks=pytest.mark.slow),
        pytest.param("text", "nf4", "none", marks=pytest.mark.slow),
        pytest.param("text", "int8", "none", marks=pytest.mark.slow),
    ],
)
def test_quantized_model_trains_and_samples(name: str, quantization: str, offload: str, save_model, tmp_path: Path):
    model = {"path": save_model(name), "quantization": quantization, "offload": offload, "gradient_checkpointing": True}
    base = TEXT_RUN if name == "text" else IMAGE_RUN
    run = tmp_path / "run"

    call_on_gpu("train", write_config(tmp_path, base, model=model))

    assert_run_trained(run)
    options = ["--quantization", quantization, "--prompts", "a b", "--seeds", 1, "--output", tmp_path / "samples"]
    call_on_gpu("sample", "--lora", run, *options)


def test_natural_gradient_trains_a_quantized_model(save_model, tmp_path: Path):
    model = {"path": save_model("flux"), "quantization": "nf4", "offload": "stages", "gradient_checkpointing": True}
    training = {"optimizer": "kfac", "learning_rate": "auto"}
    call_on_gpu("train", write_config(tmp_path, IMAGE_RUN, model=model, training=training))
    assert_run_trained(tmp_path / "run")


def test_sample_keeps_best_candidate(save_model, tmp_path: Path):
    options = ["--best-of", 2, "--reward", "clip", "--option", "clip.model=shapes"]
    sample_image(tmp_path, "--model", save_model("sd"), *options)
    assert len((tmp_path / "metadata.jsonl").read_text().splitlines()) == 1


@needs_two_gpus
@pytest.mark.slow
def test_model_teacher_and_rewards_use_configured_devices(save_model, tmp_path: Path):
    """Unless a reward is on the first GPU, nothing may be allocated there: another program may have filled it."""
    model = {"path": save_model("sd"), "device": str(GPUS[1]), "offload": "stages"}
    on_cpu = AESTHETIC | {"options": AESTHETIC["options"] | {"device": "cpu"}}
    on_first_gpu = CLIP | {"options": CLIP["options"] | {"device": str(GPU)}}
    settings = {"model": model, "algorithm": {"teacher": save_model("sd")}}

    allocations = count_allocations(GPU)
    call_on_gpu("train", write_config(tmp_path, IMAGE_RUN, rewards=[on_cpu], **settings), device=GPUS[1])
    assert count_allocations(GPU) == allocations

    config = write_config(tmp_path, IMAGE_RUN, name="second", rewards=[on_first_gpu, on_cpu], **settings)
    call_on_gpu("train", config, device=GPU)
    assert_run_trained(tmp_path / "second")


@needs_simulation
def test_gpu_without_bf16_trains_in_fp16(save_model, tmp_path: Path):
    config = write_config(tmp_path, IMAGE_RUN, model={"path": save_model("sd"), "offload": "stages"})
    environment = build_environment(Machine(gpu_count=1, capability=7.5))

    command = [sys.executable, "-m", "raftdiff", "train", config]
    process = subprocess.run(command, env=environment, capture_output=True, text=True)

    assert process.returncode == 0, process.stderr
    started = load_config(tmp_path / "run" / "config.yaml")
    assert started.model.dtype == "fp16"
    assert started.training.precision == "fp16"
    assert started.rewards[0].options["dtype"] == "fp16"
    assert_run_trained(tmp_path / "run")


def test_plan_measures_on_gpu(save_model, tmp_path: Path):
    config = write_config(tmp_path, IMAGE_RUN, model={"path": save_model("sd")})
    assert "cuda" in call_on_gpu("plan", config, "--probe")


def test_app_generates_images_of_sample(save_model, tmp_path: Path):
    """The endpoint `compare` calls the same function as the button Generate."""
    runs = tmp_path / "runs"
    runs.mkdir()
    call_on_gpu("train", write_config(runs, IMAGE_RUN, model={"path": save_model("flux")}))
    settings = {"prompts": PROMPTS[:1], "seeds": [0], "loras": ["run"], "steps": 2, "guidance": 1}
    settings |= {"height": 16, "width": 16}

    allocations = count_allocations(GPU)
    with serve_app(runs, base=save_model("flux")) as url:
        results = Client(url, verbose=False).predict(settings, api_name="/compare")
    assert count_allocations(GPU) > allocations

    base, trained = (read_image(io.BytesIO(base64.b64decode(row["image"].partition(",")[2]))) for row in results)
    assert [set(row["scores"]) for row in results] == [{"clip"}, {"clip"}]
    assert_different(trained, base)
    assert_same(trained, sample_image(tmp_path / "sampled", "--lora", runs / "run"))
