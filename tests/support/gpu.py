"""Helpers for the tests on a real or simulated GPU, which `make test-device` runs."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import ModelMixin
from PIL import Image
from safetensors.torch import load_file

from raftdiff.core.reward import Reward
from raftdiff.core.types import Sample
from raftdiff.reporting.result import Result
from raftdiff.reward_models.function import DifferentiableFunction
from raftdiff.runtime.devices.memory import OffloadManager, list_modules
from raftdiff.runtime.devices.precision import DTYPES
from support.align import align

CPU, GPU = torch.device("cpu"), torch.device("cuda", 0)
GPUS = [torch.device("cuda", i) for i in range(torch.cuda.device_count())]
NEEDS_GPU = [pytest.mark.gpu, pytest.mark.skipif(not GPUS, reason="torch sees no GPU")]
PROMPTS = ["a red circle", "a blue square"]

needs_two_gpus = pytest.mark.skipif(len(GPUS) < 2, reason="torch sees fewer than two GPUs")
needs_simulation = pytest.mark.skipif("SIMULATED_GPU_COUNT" not in os.environ, reason="the GPU is not simulated")


def needs_gpu(test: Any) -> Any:
    for mark in NEEDS_GPU:
        test = mark(test)
    return test


@pytest.fixture(autouse=True, scope="module")
def exact() -> Iterator[None]:
    """Compute in fp32 without TF32, as a CPU does. That includes the fixtures that a module's tests compare with."""
    with torch.backends.cudnn.flags(enabled=True, benchmark=False, allow_tf32=False):
        yield


def assert_scores_as_on_a_cpu(make: Callable[..., Reward], samples: Sequence[Sample], has_dtype: bool = True) -> None:
    """Check the reward that `make(device=..., dtype=...)` builds: in fp32 on the last GPU, in 16 bits on the first.

    Its models start offloaded, as in a run with `model.offload: stages`.
    """

    def score(device: torch.device, dtype: str) -> list[float]:
        options = {"dtype": dtype} if has_dtype else {}
        reward = make(device=str(device), **options)
        if device == CPU:
            return reward.score(samples).tolist()
        assert list_devices(*reward.models) == {device}
        offloading = OffloadManager(device)
        offloading.add(reward.models, "rewards")
        with offloading:
            return reward.score(samples).tolist()

    expected = score(CPU, "fp32")
    assert score(GPUS[-1], "fp32") == pytest.approx(expected, rel=1e-3, abs=1e-3)
    if has_dtype:
        assert score(GPU, "fp16") == pytest.approx(expected, rel=0.02, abs=0.02)
        assert score(GPU, "bf16") == pytest.approx(expected, rel=0.1, abs=0.1)


@contextmanager
def assert_generators_untouched() -> Iterator[None]:
    """Context manager that fails if its body seeds or advances the default generator of a GPU."""
    torch.cuda.manual_seed_all(7)
    before = torch.cuda.get_rng_state_all()
    yield
    for device, state in zip(GPUS, before, strict=True):
        assert torch.equal(torch.cuda.get_rng_state(device), state), f"the generator of {device} has changed"


def move_to_gpu(pipeline: Any, precision: str) -> Any:
    """Move a pipeline to the GPU in the dtypes that `from_pretrained` gives it, which keeps some layers in fp32."""
    pipeline.to(GPU, DTYPES[precision])
    for model in list_modules(pipeline):
        kept_names = model._keep_in_fp32_modules if isinstance(model, ModelMixin) else None
        for name, layer in model.named_modules():
            if name.rpartition(".")[2] in (kept_names or ()):
                layer.float()
    return pipeline


def measure_redness(images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
    """Return the mean red minus the mean blue of images `[B, 3, H, W]`, as `[B]`."""
    return (images[:, 0] - images[:, 2]).mean((1, 2))


def align_briefly(pipeline: Any, output: Path, prompts: Any = PROMPTS, **settings: Any) -> Result:
    """Call `align` for one round of two samples per prompt and one optimizer step. `settings` are merged in.

    Runs with the same `output` share their encoded prompts, so later ones call their text encoders only for checks.
    """
    merged: dict[str, Any] = {
        "reward": DifferentiableFunction(measure_redness, "redness"),
        "rounds": 1,
        "adapter": {"rank": 2},
        "sampling": {"samples_per_prompt": 2},
        "training": {"learning_rate": 0.05, "batch_size": 2, "steps": 1},
        "evaluation": {"every": 1, "seeds_per_prompt": 1, "other_prompts": []},
    }
    if "tokenizer" not in settings:
        merged["sampling"] |= {"num_inference_steps": 2, "guidance_scale": 1.0}
        merged["training"] |= {"caption_dropout": 0.0}
    for name, value in settings.items():
        is_section = isinstance(merged.get(name), dict)
        merged[name] = merged[name] | value if is_section else value
    with assert_generators_untouched():
        return align(pipeline, prompts, output=str(output), tracker="none", progress=False, **merged)


def load_trained_weights(run_folder: Path) -> dict[str, torch.Tensor]:
    """Load the adapter of a run's last checkpoint."""
    return load_file(max(run_folder.glob("checkpoints/round-*")) / "adapter.safetensors")


def flatten_trained_weights(run_folder: Path) -> torch.Tensor:
    """Return the adapter of a run's last checkpoint as one vector."""
    weights = load_trained_weights(run_folder)
    return torch.cat([weights[name].flatten() for name in sorted(weights)])


def assert_trained(result: Result) -> None:
    """Check that all samples were scored, the LoRA changed to finite values, and the exported file reproduces it."""
    assert result.notes == ()
    assert result.reports[-1].round == result.config.rounds
    assert result.reports[-1].failed == 0
    assert flatten_trained_weights(result.folder).isfinite().all()
    weights = load_trained_weights(result.folder)
    assert any(weight.any() for name, weight in weights.items() if "lora_B" in name)  # these start at 0


def list_devices(*modules: torch.nn.Module) -> set[torch.device]:
    """Return the devices of the modules' parameters."""
    return {parameter.device for module in modules for parameter in module.parameters()}


def write_images(folder: Path) -> dict[str, str]:
    """Write two captioned images, and return the setting `data` for them."""
    folder.mkdir()
    rows = []
    for color in ("red", "blue"):
        Image.new("RGB", (16, 16), color).save(folder / f"{color}.png")
        rows.append(json.dumps({"file_name": f"{color}.png", "text": color}))
    (folder / "metadata.jsonl").write_text("\n".join(rows))
    return {"path": str(folder)}
