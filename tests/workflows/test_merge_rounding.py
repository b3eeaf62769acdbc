"""Merging keeps all of a small LoRA where the weights allow it."""

from __future__ import annotations

import copy
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import raftdiff
from raftdiff.core.errors import ConfigError
from raftdiff.loop.rounds import run_rounds
from support.tiny_runs import make_tiny_config, make_tiny_pipeline

STRENGTH = 0.01


@pytest.fixture(scope="module")
def run(tmp_path_factory) -> raftdiff.Result:
    folder = tmp_path_factory.mktemp("merge")
    make_tiny_pipeline().save_pretrained(folder / "model")
    settings = {"model": {"path": str(folder / "model")}, "training": {"learning_rate": 0.01}}
    return run_rounds(raftdiff.build(make_tiny_config(folder, rounds=1, rewards=["jpeg"], **settings)))


@pytest.mark.integration
@pytest.mark.parametrize("is_loaded", [False, True])
def test_merged_export_is_rounded_once(run, tmp_path: Path, is_loaded: bool):
    exact = make_tiny_pipeline()
    raftdiff.load_lora(exact, str(run.lora_path), STRENGTH)
    pipeline = make_tiny_pipeline() if is_loaded else None

    folder = raftdiff.export_merged(
        run.folder, dtype="bf16", strength=STRENGTH, output=tmp_path / "out", pipeline=pipeline
    )

    exported = load_file(folder / "unet" / "diffusion_pytorch_model.safetensors")
    expected = {name: weight.bfloat16() for name, weight in exact.unet.state_dict().items()}
    torch.testing.assert_close(exported, expected, rtol=0, atol=0)


@pytest.mark.integration
@torch.no_grad()
def test_lora_survives_layerwise_casting(run, caplog):
    exact, cast = make_tiny_pipeline(), make_tiny_pipeline()
    cast.unet.enable_layerwise_casting(storage_dtype=torch.float8_e4m3fn, compute_dtype=torch.float32)
    name = "mid_block.attentions.0.transformer_blocks.0.attn1.to_v"
    before = [copy.deepcopy(pipeline.unet.get_submodule(name).weight).float() for pipeline in (exact, cast)]

    for pipeline in (exact, cast):
        raftdiff.load_lora(pipeline, str(run.lora_path), 0.25)

    update = exact.unet.get_submodule(name).weight - before[0]
    for _ in range(2):  # each call casts the layer
        weight = cast.unet.get_submodule(name)(torch.eye(update.shape[1])).T
        torch.testing.assert_close(weight - before[1], update, rtol=0, atol=1e-3 * float(update.abs().max()))
    assert "lost in rounding" not in caplog.text


def test_dora_is_rejected_after_layerwise_casting(tmp_path):
    policy = raftdiff.DiffusionPolicy(
        make_tiny_pipeline(), raftdiff.AdapterConfig(method="dora", rank=2, targets="attention")
    )
    policy.export(tmp_path)
    pipeline = make_tiny_pipeline()
    pipeline.unet.enable_layerwise_casting(storage_dtype=torch.float8_e4m3fn, compute_dtype=torch.float32)
    with pytest.raises(ConfigError, match="float8_e4m3fn"):
        raftdiff.load_lora(pipeline, str(tmp_path))
