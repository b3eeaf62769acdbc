"""Sampling in 16 bits with the LoRA merged in each call."""

from __future__ import annotations

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model

from raftdiff.config.schema import AdapterConfig
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.lora.merged_forward import merge_in_forward
from support.gpu import GPU, needs_gpu
from support.policies import PROMPTS, SEEDS, SIZE, build, perturb_adapter


def make_policy(method: str = "lora", device: object = "cpu") -> DiffusionPolicy:
    pipeline = build("sd-eps").to(device, torch.bfloat16)
    adapter = AdapterConfig(rank=2, alpha=4, method=method, targets="attention")
    return DiffusionPolicy(
        pipeline, adapter, call_kwargs=SIZE, num_inference_steps=2, guidance_scale=1.0, precision="bf16"
    )


def record_unmerged_calls(policy: DiffusionPolicy) -> list[str]:
    calls = []
    for name, module in policy.denoiser.named_modules():
        if name.endswith("attn1.to_q.lora_B.raftdiff"):
            module.register_forward_hook(lambda *_, name=name: calls.append(name))
    return calls


def make_layer(update_size: float) -> torch.nn.Module:
    """Return a bf16 layer with a LoRA whose update has this norm, relative to the weight's."""
    torch.manual_seed(0)
    config = LoraConfig(r=16, lora_alpha=32, target_modules=["0"], init_lora_weights=False)
    [layer] = inject_adapter_in_model(config, torch.nn.Sequential(torch.nn.Linear(128, 128)))
    layer.requires_grad_(False)
    layer.weight.normal_(std=0.05)  # as in trained layers; small weights are the ones that keep small updates
    layer.lora_B.default.weight *= update_size * layer.weight.norm() / layer.get_delta_weight("default").norm()
    return layer.bfloat16()


@pytest.mark.parametrize("update_size", [0.1, 0.005, 0.001])
def test_merge_precision_matches_peft(update_size):
    layer = make_layer(update_size)
    x = torch.randn(2, 128, 16).bfloat16() @ layer.lora_A.default.weight  # a trained A amplifies its usual inputs
    exact = x.float() @ layer.get_delta_weight("default").float().T

    def measure_kept_fraction() -> float:
        change = layer(x).float() - layer.base_layer(x).float()
        return float((change * exact).sum() / exact.square().sum())

    unmerged = measure_kept_fraction()
    with merge_in_forward(layer):
        assert measure_kept_fraction() == pytest.approx(unmerged, abs=0.06)


def test_inputs_with_few_tokens_stay_unmerged():
    layer = make_layer(0.1)
    x = torch.randn(64, 8, 128).bfloat16()
    expected = layer(x)
    with merge_in_forward(layer):
        assert torch.equal(layer(x), expected)


def test_exception_restores_layer():
    layer = make_layer(0.1)
    x = torch.randn(1, 128, 128).bfloat16()
    expected = layer(x)
    with pytest.raises(RuntimeError), merge_in_forward(layer):
        layer(x[..., :5])
    assert torch.equal(layer(x), expected)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("method", "noise_level", "merges"), [("lora", None, True), ("lora", 1.0, False), ("dora", None, False)]
)
def test_sampling_merges_except_for_trajectories_and_doras(method, noise_level, merges):
    policy = make_policy(method)
    perturb_adapter(policy)
    weights = {name: tensor.clone() for name, tensor in policy.denoiser.state_dict().items()}
    calls = record_unmerged_calls(policy)
    policy.sample(PROMPTS[:1], SEEDS[:1], noise_level=noise_level)
    assert (not calls) == merges
    torch.testing.assert_close(dict(policy.denoiser.state_dict()), weights, rtol=0, atol=0)


@pytest.mark.integration
def test_untrained_lora_is_off_while_sampling():
    policy = make_policy()
    states = set()
    policy.denoiser.register_forward_hook(lambda *_: states.add(policy.adapter.is_enabled))
    policy.sample(PROMPTS[:1], SEEDS[:1])
    assert states == {False}
    assert policy.adapter.is_enabled


@needs_gpu
def test_merged_images_on_gpu_match_unmerged():
    policy = make_policy(device=GPU)
    [base] = policy.sample(PROMPTS[:1], [0])
    generator = torch.Generator().manual_seed(0)
    for parameter in policy.parameters():
        parameter.data += 0.2 * torch.randn(parameter.shape, generator=generator).to(GPU)
    [merged] = policy.sample(PROMPTS[:1], [0])
    [unmerged] = policy.runner.sample(PROMPTS[:1], [0], [torch.Generator().manual_seed(0)], 2, 1.0)
    assert torch.dist(merged.latents, unmerged.latents) < 0.2 * torch.dist(base.latents, unmerged.latents)
