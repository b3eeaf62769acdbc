"""Where the weights of offloaded models wait, and how often text encoders are needed."""

from __future__ import annotations

import shutil
from pathlib import Path

import psutil
import pytest
import torch

from raftdiff.assembly.build import build
from raftdiff.config.loading import parse_config
from raftdiff.core.types import Prompt
from raftdiff.loop.run import Run
from support.gpu import GPU, NEEDS_GPU, align_briefly, flatten_trained_weights
from support.tiny_runs import make_tiny_pipeline

pytestmark = NEEDS_GPU

PROMPTS = ["a red circle", "a blue square", "a green star"]


@pytest.fixture(autouse=True)
def map_tiny_weights(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("raftdiff.runtime.devices.mapped_tensors.MIN_MAPPED_BYTES", 1)
    monkeypatch.setattr("huggingface_hub.constants.HF_HOME", str(tmp_path / "hf"))


def find_backing_folders(model: torch.nn.Module) -> set[str]:
    """Ask the system for the folders of the files behind a model's linear weights. Ordinary memory has the name ''."""
    addresses = [layer.weight.data_ptr() for layer in model.modules() if isinstance(layer, torch.nn.Linear)]
    folders = set()
    for mapping in psutil.Process().memory_maps(grouped=False):
        start, end = (int(url, 16) for url in mapping.addr.split("-"))
        if any(start <= url < end for url in addresses):
            folders.add(Path(mapping.path).parent.name)
    return folders


def build_run(folder: Path, offload: str, dtype: str) -> Run:
    if not (folder / "model").exists():
        make_tiny_pipeline().save_pretrained(folder / "model")
    settings = {
        "output": str(folder / offload),
        "model": {"path": str(folder / "model"), "offload": offload, "dtype": dtype, "channels_last": False},
        "prompts": PROMPTS,
        "rewards": ["jpeg"],
        "sampling": {"num_inference_steps": 2},
        "evaluation": {"held_out_rewards": [{"name": "clip", "options": {"model": "shapes"}}]},
        "tracker": "none",
    }
    return build(parse_config(settings, where="test"))


def sample(run: Run) -> torch.Tensor:
    return run.policy.sample([Prompt(text="a fox")], [0])[0].latents


@pytest.mark.parametrize("offload", ["stages", "components"])
@pytest.mark.parametrize(("dtype", "folder"), [("fp32", "text_encoder"), ("bf16", "hf")])
def test_rarely_used_weights_stay_in_files(offload: str, dtype: str, folder: str, tmp_path: Path):
    """Weights in the dtype of their checkpoint are mapped from it, and cast ones from a temporary file."""
    expected = sample(build_run(tmp_path, "none", dtype))
    run = build_run(tmp_path, offload, dtype)
    with run.offloading:
        torch.testing.assert_close(sample(run), expected)
        assert find_backing_folders(run.policy.pipeline.text_encoder) == {folder}
        assert find_backing_folders(run.held_out_rewards[0].reward.models[0]) == {"hf"}
    assert list((tmp_path / "hf").iterdir()) == []


def test_unwritable_folder_leaves_weights_in_ram(tmp_path: Path, caplog):
    (tmp_path / "hf").touch()
    run = build_run(tmp_path, "stages", "bf16")
    with run.offloading:
        assert find_backing_folders(run.policy.pipeline.text_encoder) == {""}
    assert "HF_HOME" in caplog.text


def align_and_count_late_encodings(
    output: Path, offload: str, *, clear_cache: bool = False
) -> tuple[torch.Tensor, int]:
    """Return the trained weights, and the calls of the text encoder after the base evaluation."""
    pipeline = make_tiny_pipeline().to(GPU)
    original_weights = {name: weight.clone() for name, weight in pipeline.text_encoder.state_dict().items()}
    metrics_path = output / "align" / "metrics.jsonl"
    is_late = []

    def delete_cache(*_: object) -> None:
        if clear_cache and metrics_path.exists():
            shutil.rmtree(output / ".cache", ignore_errors=True)

    pipeline.text_encoder.register_forward_hook(lambda *_: is_late.append(metrics_path.exists()))
    pipeline.unet.register_forward_hook(delete_cache)
    settings = {
        "model": {"offload": offload, "negative_prompt": "blurry"},
        "sampling": {"guidance_scale": 2.0},
        "training": {"caption_dropout": 0.5, "precision": "fp32"},
        "evaluation": {"other_prompts": ["an owl"]},
    }
    result = align_briefly(pipeline, output, PROMPTS, rounds=2, prompts_per_round=1, held_out=["a fox"], **settings)
    torch.testing.assert_close(pipeline.text_encoder.state_dict(), original_weights, rtol=0, atol=0)
    return flatten_trained_weights(result.folder), sum(is_late)


def test_text_encoder_is_needed_again_only_if_cache_is_lost(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("raftdiff.pipelines.diffusion.prompts.encodings.MAX_MEMORY_BYTES", 0)
    expected, num_calls = align_and_count_late_encodings(tmp_path / "kept", "components")
    assert num_calls == 0

    weights, num_calls = align_and_count_late_encodings(tmp_path / "cleared", "components", clear_cache=True)
    assert num_calls > 0
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-2)


def test_prompts_beyond_limit_are_encoded_in_their_round(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("raftdiff.loop.prompt_encoding.MAX_PROMPTS", 2)  # the held-out one, and that of round 1
    _, num_calls = align_and_count_late_encodings(tmp_path, "stages")
    assert num_calls == 2  # in round 2, and in the final evaluation
