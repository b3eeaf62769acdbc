"""The settings that a run leaves open grow and shrink with the free memory of its GPU."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftdiff import Plan, plan_run
from raftdiff.config.loading import load_preset
from raftdiff.config.open_settings import GPU_SETTINGS, replace_settings
from raftdiff.config.schema import RunConfig
from raftdiff.planning.choices import choose_without_estimate
from raftdiff.planning.display import format_plan_details
from raftdiff.planning.gpus import find_gpu


def plan_preset(name: str, gpu: str, settings: dict[str, object] | None = None) -> Plan:
    return plan_run(replace_settings(load_preset(name), settings or {}), gpu=gpu)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("gpu", "offload", "checkpoints", "slices", "batch_size"),
    [("RTX 3060", "stages", True, True, 8), ("L40S", "none", False, False, 8), ("H200", "none", False, False, 8)],
)
def test_sdxl_follows_the_gpu(gpu: str, offload: str, checkpoints: bool, slices: bool, batch_size: int):
    plan = plan_preset("sdxl-taste", gpu)
    model = plan.config.model
    assert (model.quantization, model.offload) == (None, offload)
    assert (model.gradient_checkpointing, model.vae_slicing) == (checkpoints, slices)
    assert plan.config.sampling.batch_size == batch_size
    assert plan.speed.peak_bytes < plan.speed.memory
    assert any(f"sampling.batch_size {batch_size}" in line for line in format_plan_details(plan))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("gpu", "quantization", "offload"),
    [("RTX 4080", "nf4", "components"), ("RTX 4090", "int8", "components"), ("H200", None, "none")],
)
def test_flux_is_quantized_only_as_far_as_needed(gpu: str, quantization: str | None, offload: str):
    plan = plan_preset("flux-pickscore", gpu)
    assert (plan.config.model.quantization, plan.config.model.offload) == (quantization, offload)
    assert plan.speed.peak_bytes < plan.speed.memory


@pytest.mark.slow
def test_given_settings_win():
    given = {
        "model.offload": "none",
        "model.gradient_checkpointing": False,
        "model.vae_slicing": False,
        "sampling.batch_size": 3,
        "training.micro_batch_size": 5,
    }
    plan = plan_preset("flux-pickscore", "RTX 4080", given | {"model.quantization": "none"})
    assert plan.choices.settings == {}
    assert replace_settings(plan.config, given | {"model.quantization": None}) == plan.config


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "compiles"),
    [({}, True), ({"rounds": 1}, False), ({"minutes": 2}, False), ({"model.compile": False}, False)],
)
def test_only_a_long_run_compiles(settings: dict[str, object], compiles: bool):
    assert plan_preset("sdxl-taste", "H200", settings).choices.compiles_sampling == compiles


@pytest.mark.parametrize(("gigabytes", "num_samples", "expected"), [(12, 256, 8), (80, 256, 32), (80, 16, 16)])
def test_batch_of_texts_grows_with_the_gpu(gigabytes: int, num_samples: int, expected: int):
    config = RunConfig(model={"modality": "text", "path": "Qwen/Qwen2.5-0.5B-Instruct"})
    gpu = replace(find_gpu("H100"), memory=gigabytes * 1e9)
    assert choose_without_estimate(config, gpu, GPU_SETTINGS, num_samples) == {"sampling.batch_size": expected}
