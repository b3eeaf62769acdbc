"""A run sets torch's global flags for its GPU, and gives the caller's back."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from torch.backends.cuda import cudnn_sdp_enabled, enable_cudnn_sdp

from raftdiff.assembly.build import build_policy
from raftdiff.config.schema import RunConfig
from raftdiff.runtime.devices import gpu_memory
from raftdiff.runtime.devices.torch_state import default_torch_state, use_tf32
from support.align import describe_torch
from support.gpu import GPU, needs_gpu
from support.policies import build, make_batch


@pytest.fixture(autouse=True)
def restore_flags() -> Iterator[None]:
    precision = torch.backends.cuda.matmul.fp32_precision
    has_cudnn_attention = cudnn_sdp_enabled()
    yield
    torch.backends.cuda.matmul.allow_tf32 = False
    torch.backends.cuda.matmul.fp32_precision = precision
    enable_cudnn_sdp(has_cudnn_attention)


@pytest.mark.parametrize("has_tf32", [False, True])
def test_tf32_lasts_until_the_outermost_context_exits(has_tf32: bool):
    torch.backends.cuda.matmul.allow_tf32 = has_tf32
    before = describe_torch()
    with default_torch_state():
        with default_torch_state():
            use_tf32(GPU)
        assert torch.backends.cuda.matmul.allow_tf32
    assert describe_torch() == before
    assert torch.get_float32_matmul_precision() == ("high" if has_tf32 else "highest")


@needs_gpu
@pytest.mark.parametrize("caller_allows", [True, False])
def test_cudnn_attention_only_samples_images_without_trajectories(caller_allows: bool):
    """On an H200, cuDNN rounds differently than the kernel that training takes."""
    policy = build_policy(RunConfig(training={"precision": "bf16"}), build("sd3").to(GPU))
    enable_cudnn_sdp(caller_allows)
    seen: list[bool] = []
    policy.denoiser.transformer_blocks[0].register_forward_pre_hook(lambda *_: seen.append(cudnn_sdp_enabled()))
    with default_torch_state():
        samples, noise = make_batch(policy)
        assert seen[-1] == caller_allows
        assert not cudnn_sdp_enabled()

        seen.clear()
        policy.per_sample_loss(samples, noise)
        with torch.no_grad(), policy.reference():
            policy.per_sample_loss(samples, noise)
        policy.sample([samples[0].prompt], [0], noise_level=0.7)
        assert set(seen) == {False}
    assert cudnn_sdp_enabled() == caller_allows


@needs_gpu
@pytest.mark.parametrize(
    ("system", "release", "spills"),
    [("Windows", "11", True), ("Linux", "6.6.87-microsoft-standard-WSL2", True), ("Linux", "6.8.0-generic", False)],
)
def test_memory_is_limited_where_the_driver_would_spill(system: str, release: str, spills: bool, monkeypatch):
    monkeypatch.setattr("platform.system", lambda: system)
    monkeypatch.setattr("platform.release", lambda: release)
    torch.cuda.empty_cache()
    _, total = torch.cuda.mem_get_info(GPU)
    free = 1e9
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (free, total))
    with default_torch_state():
        gpu_memory.prevent_spilling(GPU)
        limit = total * torch.cuda.get_per_process_memory_fraction(GPU) - torch.cuda.memory_reserved(GPU)
    assert (0.5 * free < limit < free) == spills
    assert torch.cuda.get_per_process_memory_fraction(GPU) == 1


@needs_gpu
def test_available_memory_leaves_out_other_processes_and_the_callers_tensors(monkeypatch):
    torch.cuda.empty_cache()
    _, total = torch.cuda.mem_get_info(GPU)
    tensor = torch.empty(2**28, dtype=torch.uint8, device=GPU)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (2e9, total))
    expected = 2e9 + gpu_memory.CUDA_CONTEXT_BYTES
    assert gpu_memory.get_available_memory(GPU) == pytest.approx(expected, rel=0.02)
    with_weights = gpu_memory.get_available_memory(GPU, loaded_bytes=tensor.nbytes)
    assert with_weights == pytest.approx(expected + tensor.nbytes, rel=0.02)
