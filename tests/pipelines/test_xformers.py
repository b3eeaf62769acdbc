"""`model.attention: xformers`: the installation, and training compared with SDPA."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file

from raftdiff.assembly.build import load_model
from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import ConfigError, MissingExtraError
from raftdiff.pipelines.diffusion.configuration import configure_pipeline
from raftdiff.runtime.devices.precision import DTYPES
from support import tiny_models
from support.align import align
from support.cli import run_cli, run_cli_failing
from support.families import make_batch, make_pipeline, make_policy
from support.gpu import GPU, exact, needs_gpu  # noqa: F401
from support.rounding import assert_same
from support.tiny_runs import ADAPTER_FILE, PROMPTS, redness

pytestmark = pytest.mark.skipif(find_spec("xformers") is None, reason="xformers is not installed")

PIPELINES = {
    "sdxl": tiny_models.make_stable_diffusion_xl,
    "sd3.5": partial(tiny_models.make_stable_diffusion_3, qk_norm="rms_norm"),
    "flux": tiny_models.make_flux,
}


# -- installation ------------------------------------------------------------------------------------------------------


def test_installed_xformers_has_attention():
    import xformers.ops

    assert xformers.ops.fmha.cutlass.FwOp.is_available()
    assert xformers.ops.fmha.cutlass.BwOp.is_available()


@pytest.mark.slow
def test_importing_xformers_through_raftdiff_prints_nothing():
    code = "from raftdiff import align; import xformers"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.stderr == ""


def test_missing_xformers_is_reported_before_weights_load(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "xformers", None)
    with pytest.raises(MissingExtraError, match=r"model\.attention.*raftdiff\[xformers\]"):
        load_model(ModelConfig(path=str(tmp_path / "no-weights"), attention="xformers"))


def test_xformers_without_attention_is_reported_before_weights_load(monkeypatch, tmp_path):
    monkeypatch.delattr("xformers.ops.memory_efficient_attention")  # as in 0.0.36
    with pytest.raises(MissingExtraError, match=r"model\.attention.*raftdiff\[xformers\]"):
        load_model(ModelConfig(path=str(tmp_path / "no-weights"), attention="xformers"))


def test_xformers_that_cannot_be_imported_gets_one_line_also_with_sdpa(monkeypatch):
    monkeypatch.setitem(sys.modules, "xformers.ops", None)
    assert "pip uninstall xformers" in run_cli_failing("train", "--preset", "demo", code=1)


def test_xformers_on_cpu_is_rejected_before_weights_load(tmp_path):
    settings = [f"--output={tmp_path}", f"--model.path={tmp_path / 'no-weights'}", "--model.device=cpu"]
    line = run_cli_failing("train", "--preset", "demo", *settings, "--model.attention=xformers")
    assert "model.attention" in line


@needs_gpu
def test_gpu_without_kernel_is_rejected_before_weights_load(monkeypatch, tmp_path):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device=None: (12, 0))  # has none for fp32
    with pytest.raises(ConfigError, match=r"model\.attention.*float32.*too new"):
        load_model(ModelConfig(path=str(tmp_path / "no-weights"), attention="xformers", dtype="fp32"), "cuda")


# -- training ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def backward_calls(monkeypatch) -> list[Any]:
    """The kernels that xformers' dispatcher chooses for backward passes."""
    from xformers.ops import fmha

    dispatch = fmha._dispatch_bw
    kernels = []

    def record(*args: Any, **kwargs: Any) -> Any:
        kernels.append(dispatch(*args, **kwargs))
        return kernels[-1]

    monkeypatch.setattr(fmha, "_dispatch_bw", record)
    return kernels


def train_lora(family: str, dtype: str, precision: str, attention: str, output: Path) -> torch.Tensor:
    """Run one round, and return the LoRA's B matrices, which start at zero, as one vector."""
    pipeline = PIPELINES[family]().to(GPU, DTYPES[dtype])
    result = align(
        pipeline,
        PROMPTS[:2],
        redness,
        rounds=1,
        output=str(output),
        progress=False,
        tracker="none",
        algorithm={"options": {"baseline": False, "keep_ties": True}},  # the rewards of a prompt may be equal
        model={"attention": attention, "height": 16, "width": 16, "gradient_checkpointing": True},
        adapter={"rank": 2},
        sampling={"samples_per_prompt": 2, "num_inference_steps": 2, "guidance_scale": 1.0},
        training={"steps": 2, "batch_size": 2, "learning_rate": 1e-3, "precision": precision},
        evaluation={"seeds_per_prompt": 1},
    )
    weights = load_file(result.lora_path / ADAPTER_FILE)
    return torch.cat([weight.flatten().float() for name, weight in sorted(weights.items()) if "lora_B" in name])


@needs_gpu
@pytest.mark.parametrize(
    ("family", "dtype", "precision"),
    [
        ("sdxl", "fp16", "fp16"),
        ("sd3.5", "fp32", "bf16"),  # under autocast, its queries and keys are fp32 and its values bf16
        pytest.param("flux", "fp32", "fp32", marks=pytest.mark.slow),
        pytest.param("flux", "bf16", "bf16", marks=pytest.mark.slow),
    ],
)
def test_lora_trained_through_xformers_matches_sdpa(family, dtype, precision, backward_calls, tmp_path):
    expected = train_lora(family, dtype, precision, "sdpa", tmp_path)
    assert not backward_calls
    actual = train_lora(family, dtype, precision, "xformers", tmp_path)
    assert len(backward_calls) > 2  # more than the check before training makes
    # Adam takes a full step even for a gradient that is mostly rounding, so single weights can differ.
    max_error = 0.01 if precision == "fp32" else 0.2
    assert (actual - expected).norm() < max_error * expected.norm()


@needs_gpu
@pytest.mark.parametrize("family", ["prx", "pixart-alpha"], ids=["boolean", "additive"])
def test_attention_masks_match_sdpa(family):
    with_sdpa = make_policy(family, make_pipeline(family).to(GPU))
    pipeline = make_pipeline(family).to(GPU)
    configure_pipeline(pipeline, ModelConfig(attention="xformers"))
    with_xformers = make_policy(family, pipeline)
    samples, noise = make_batch(with_sdpa, family)
    with torch.no_grad():
        assert_same(with_xformers.denoise(samples, noise).prediction, with_sdpa.denoise(samples, noise).prediction)


@needs_gpu
def test_unaligned_heads_and_masks_match_sdpa():
    import xformers.ops

    configure_pipeline(make_pipeline("flux").to(GPU), ModelConfig(attention="xformers"))
    generator = torch.Generator().manual_seed(0)
    query, key, value = torch.randn(3, 2, 5, 6, generator=generator).to(GPU)  # 5 tokens, a head of size 6
    mask = torch.randn(2, 1, 5, generator=generator).to(GPU).expand(2, 5, 5)
    expected = F.scaled_dot_product_attention(query, key, value, mask)
    assert_same(xformers.ops.memory_efficient_attention(query, key, value, mask), expected)


@needs_gpu
def test_run_with_xformers_is_exported_without_xformers(monkeypatch, tmp_path):
    small = ["--rounds=1", "--prompts.per-round=1", "--sampling.samples-per-prompt=2", "--training.steps=1"]
    small += ["--sampling.num-inference-steps=2", "--training.batch-size=1", "--tracker=none"]
    small += ["--evaluation.prompts=shapes:single/2/0", "--evaluation.seeds-per-prompt=1"]
    trained = run_cli("train", "--preset", "demo", f"--output={tmp_path}", *small, "--model.attention=xformers")
    assert trained.code == 0, trained.err
    monkeypatch.setitem(sys.modules, "xformers", None)
    for option in ("--format=kohya", "--merged"):
        exported = run_cli("export", tmp_path / "demo", option)
        assert exported.code == 0, exported.err
