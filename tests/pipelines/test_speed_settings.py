"""The settings for speed: they change how a model computes, and nothing that a run stores."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors import safe_open
from torch._dynamo.utils import counters

from raftdiff.assembly.build import build_policy
from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Prompt
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.optimization import compile_denoiser, compile_sampling, to_channels_last
from raftdiff.pipelines.lora.hashing import hash_base_weights
from raftdiff.runtime import _compat
from raftdiff.runtime.processes.sharding import is_sharded, shard_model
from support.compiler import use_compile_backend
from support.gpu import GPU, needs_gpu
from support.policies import build, make_batch, make_policy, perturb_adapter
from support.rounding import assert_same
from support.tiny_runs import ADAPTER_FILE, RecordingDisplay, make_pipeline_run, make_tiny_config, make_tiny_pipeline

# -- compiling ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("family", ["sd-eps", "sd3"])  # diffusers lists the repeated blocks of only the first
def test_compiled_denoiser_predicts_trains_and_exports_like_eager(family: str, tmp_path: Path):
    plain, policy = make_policy(family), make_policy(family)
    perturb_adapter(plain), perturb_adapter(policy)
    compile_denoiser(policy.denoiser, backend="aot_eager")
    (samples, noise), (expected, _) = make_batch(policy), make_batch(plain)
    for sample, other in zip(samples, expected, strict=True):
        torch.testing.assert_close(sample.latents, other.latents, atol=1e-5, rtol=0)
    loss_B, expected_B = policy.per_sample_loss(samples, noise), plain.per_sample_loss(samples, noise)
    torch.testing.assert_close(loss_B, expected_B, atol=1e-5, rtol=0)
    loss_B.sum().backward(), expected_B.sum().backward()
    for p, q in zip(policy.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(p.grad, q.grad, atol=1e-5, rtol=1e-4)
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] > 0
    assert policy.passes == plain.passes
    assert policy.adapter_state().keys() == plain.adapter_state().keys()
    assert read_exported_names(policy, tmp_path / "compiled") == read_exported_names(plain, tmp_path / "plain")


def read_exported_names(policy: Any, folder: Path) -> set[str]:
    policy.export(folder)
    with safe_open(folder / ADAPTER_FILE, "pt") as file:
        return set(file.keys())


@pytest.mark.integration
@pytest.mark.parametrize(("family", "block"), [("sd-eps", "BasicTransformerBlock"), ("sd3", "JointTransformerBlock")])
def test_blocks_are_compiled_with_their_lora(family: str, block: str, monkeypatch):
    use_compile_backend(monkeypatch, "eager")

    def list_compiled(config: RunConfig) -> list[torch.nn.Module]:
        denoiser = build_policy(config, build(family)).denoiser
        return [module for module in denoiser.modules() if _compat.is_compiled_in_place(module)]

    compiled = list_compiled(RunConfig(model={"compile": True}))
    assert {type(module).__name__ for module in compiled} == {block}
    assert any("lora_" in name for name, _ in compiled[0].named_parameters())
    assert list_compiled(RunConfig()) == []


@pytest.mark.integration
def test_compiled_sampling_takes_only_full_batches_and_gives_the_same_images(monkeypatch):
    calls = []

    def backend(graph: torch.fx.GraphModule, inputs: object) -> Any:
        def call(*args: object) -> Any:
            calls.append(graph)
            return graph(*args)

        return call

    use_compile_backend(monkeypatch, backend)
    plain, policy = make_policy("sd3"), make_policy("sd3")
    perturb_adapter(plain), perturb_adapter(policy)
    compile_sampling(policy.denoiser, batch_size=4)
    prompts = [Prompt(text="a b")] * 4
    for sample, expected in zip(policy.sample(prompts, range(4)), plain.sample(prompts, range(4)), strict=True):
        torch.testing.assert_close(sample.latents, expected.latents, atol=1e-5, rtol=0)
    assert calls

    calls.clear()
    samples = policy.sample(prompts[:2], range(2)) * 4
    policy.per_sample_loss(samples, policy.draw_noise(samples, torch.Generator())).sum().backward()
    assert not calls


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["fp32", "bf16"])  # sampling folds the LoRA, or casts it
def test_nothing_is_compiled_after_first_round(dtype: str, tmp_path: Path, monkeypatch):
    use_compile_backend(monkeypatch, "eager")
    graphs: dict[int, int] = {}
    config = make_tiny_config(
        tmp_path,
        model={"compile": True, "dtype": dtype},
        training={"precision": dtype, "steps": 1},
        prompts={"source": ["a red circle", "a blue square"]},
        algorithm={"name": "raft", "options": {"kl_weight": 0.1}},  # compares with the reference
    )
    pipeline = make_tiny_pipeline().to(torch.bfloat16 if dtype == "bf16" else torch.float32)
    display = RecordingDisplay(lambda round, stage: graphs.setdefault(round, counters["stats"]["unique_graphs"]))
    run_rounds(make_pipeline_run(config, display=display, pipeline=pipeline))
    assert graphs[0] < graphs[2] == counters["stats"]["unique_graphs"]


@pytest.mark.slow
def test_missing_compiler_is_reported_early(monkeypatch):
    monkeypatch.setattr(torch._inductor.config.cpp, "cxx", ("no-such-compiler",))
    with pytest.raises(
        ConfigError, match=r"model\.compile: .* install .* a C\+\+ compiler .* set model\.compile to false"
    ):
        build_policy(RunConfig(model={"compile": True}), build("sd-eps"))


# -- channels last -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_channels_last_keeps_results_and_stored_weights(tmp_path: Path):
    plain, policy = (make_policy("sd-eps", AdapterConfig(rank=2, targets="all")) for _ in range(2))
    perturb_adapter(plain), perturb_adapter(policy)
    for part in (policy.denoiser, policy.pipeline.vae):
        to_channels_last(part)
    assert (
        policy.denoiser.down_blocks[0]
        .resnets[0]
        .conv1.base_layer.weight.is_contiguous(memory_format=torch.channels_last)
    )
    assert all(tensor.is_contiguous() for tensor in policy.adapter_state().values())
    assert hash_base_weights(policy.denoiser) == hash_base_weights(plain.denoiser)
    (samples, noise), (expected, _) = make_batch(policy), make_batch(plain)
    assert_same(torch.stack([s.latents for s in samples]), torch.stack([s.latents for s in expected]))
    assert_same(policy.per_sample_loss(samples, noise), plain.per_sample_loss(samples, noise))
    policy.export(tmp_path)


def test_trained_weights_keep_their_layout():
    policy = make_policy("sd-eps", AdapterConfig(method="full"))
    to_channels_last(policy.denoiser)
    assert all(tensor.is_contiguous() for tensor in policy.adapter_state().values())


@pytest.mark.slow
def test_channels_last_supports_fsdp(tmp_path: Path):
    torch.distributed.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        policy = make_policy("sd-eps")
        to_channels_last(policy.denoiser)
        shard_model(policy, SimpleNamespace(device=torch.device("cpu"), num_processes=1))
        assert is_sharded(policy.denoiser)
    finally:
        torch.distributed.destroy_process_group()


@needs_gpu
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_channels_last_applies_only_to_16_bit_on_gpu(dtype: torch.dtype):
    policy = build_policy(RunConfig(), build("sd-eps").to(GPU, dtype))
    is_faster = dtype == torch.bfloat16 and torch.__version__ >= "2.15"  # before that, group norm converts it back
    for module in (policy.denoiser, policy.pipeline.vae):
        weight = module.conv_in.weight if module is policy.denoiser else module.decoder.conv_in.weight
        assert weight.is_contiguous(memory_format=torch.channels_last) == is_faster
