"""The data types of a run follow from its device, and are recorded."""

from __future__ import annotations

import pytest
import torch
from accelerate import Accelerator

from raftdiff.assembly.devices import resolve_device, resolve_dtypes
from raftdiff.config.loading import dump_saved_config
from raftdiff.config.schema import RunConfig
from raftdiff.runtime.devices.precision import resolve_dtype


@pytest.fixture(params=[True, False], ids=["ampere", "turing"])
def bf16_gpu(request, monkeypatch) -> bool:
    """An NVIDIA GPU, as far as torch is asked for its data types."""
    monkeypatch.setattr(torch.cuda, "device", lambda device: torch.no_grad())
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation: request.param)
    return request.param


def test_gpu_defaults_to_16_bits_and_keeps_explicit_dtypes(bf16_gpu):
    assert resolve_dtype("auto", "cuda:0") == ("bf16" if bf16_gpu else "fp16")
    assert (
        resolve_dtype("fp32", "cuda") == "fp32"
        and resolve_dtype("auto", "cpu") == resolve_dtype("auto", "mps") == "fp32"
    )


def test_gpu_run_records_all_dtypes(bf16_gpu):
    chosen = "bf16" if bf16_gpu else "fp16"
    rewards = [
        {"name": "clip", "options": {"model": "shapes"}},
        {"name": "clip", "label": "own", "options": {"model": "shapes", "dtype": "fp32"}},
        {"name": "jpeg"},  # which has no model
        {"name": "redness"},  # given as an object
    ]
    config = resolve_dtypes(RunConfig(rewards=rewards), torch.device("cuda"), reward_objects={"redness"})
    assert (config.model.dtype, config.training.precision) == (chosen, chosen)
    assert [reward.options.get("dtype") for reward in config.rewards] == [chosen, "fp32", None, None]


def test_run_keeps_dtypes_on_other_device(bf16_gpu, tmp_path):
    config = RunConfig(output=str(tmp_path))
    on_cpu = resolve_dtypes(config, torch.device("cpu"))
    config.folder.mkdir()
    (config.folder / "config.yaml").write_text(dump_saved_config(on_cpu))
    assert resolve_dtypes(config, torch.device("cuda")) == on_cpu  # asked for again
    assert resolve_dtypes(on_cpu, torch.device("cuda")) == on_cpu  # resumed


def test_cpu_defaults_to_fp32():
    config = resolve_dtypes(RunConfig(), torch.device("cpu"))
    assert (config.model.dtype, config.training.precision) == ("fp32", "fp32")
    assert config.rewards == RunConfig().rewards


@pytest.mark.parametrize("supported", [True, False])
def test_bf16_on_unsupported_cpu_warns(supported, monkeypatch, caplog):
    monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: True)
    monkeypatch.setattr(torch.ops.mkldnn, "_is_mkldnn_bf16_supported", lambda: supported, raising=False)
    for precision in ("bf16", "fp32"):
        resolve_device(RunConfig(training={"precision": precision}), Accelerator(cpu=True))
    assert ["no instructions for bf16" in record.message for record in caplog.records] == [True] * (not supported)
