"""LoRAs on text encoders."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from raftdiff.config.schema import AdapterConfig, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.lora.apply import remove_policy_lora
from raftdiff.pipelines.lora.lora import list_adapters
from support.families import assert_trains, generate_reference, make_batch, make_pipeline, make_policy, perturb_adapter
from support.rounding import assert_different, assert_same
from support.tiny_runs import make_pipeline_run, make_tiny_config, read_exported_adapter

ADAPTER = AdapterConfig(rank=2, text_encoders=True, targets="attention")


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd-eps", "sdxl", "sd3", "flux"])
def test_text_encoders_are_trained_and_exported_with_denoiser(family: str, tmp_path: Path):
    policy = make_policy(family, adapter=ADAPTER)
    samples, noise = make_batch(policy)
    base_B = policy.per_sample_loss(samples, noise)
    for parameter in policy.text_encoder_parameters():
        parameter.data += 0.3
    moved_B = policy.per_sample_loss(samples, noise)
    assert_different(moved_B, base_B)  # no encoding of the untrained encoders is left
    with policy.reference():
        assert_same(policy.per_sample_loss(samples, noise), base_B)
    moved_B.sum().backward()
    assert sum(bool(p.grad.any()) for p in policy.text_encoder_parameters() if p.grad is not None) >= 8

    policy.export(tmp_path)
    stock = make_pipeline(family)
    stock.load_lora_weights(tmp_path)
    assert_same(generate_reference(stock, family), generate_reference(policy.pipeline, family))
    started = make_policy(family, adapter=AdapterConfig(init_from=str(tmp_path), text_encoders=True))
    assert_same(started.per_sample_loss(samples, noise), moved_B)


def test_text_encoders_train_only_their_attention_layers():
    policy = make_policy("sd3", adapter=AdapterConfig(rank=2, text_encoders=True))
    layers = {name.split(".")[-3] for name in policy.adapter_state() if name.startswith("text_encoder")}
    assert layers == {"q_proj", "k_proj", "v_proj", "out_proj"}


@pytest.mark.slow
def test_text_encoder_lora_works_in_16_bits_and_unloads(tmp_path: Path):
    policy = make_policy("sd-eps", make_pipeline("sd-eps").to(torch.bfloat16), adapter=ADAPTER, precision="bf16")
    perturb_adapter(policy, 0.1)
    assert_trains("sd-eps", policy)
    state = policy.adapter_state()
    policy.export(tmp_path)
    assert all(torch.equal(tensor, state[name]) for name, tensor in policy.adapter_state().items())
    assert remove_policy_lora(policy.pipeline) and not list_adapters(policy.pipeline.text_encoder)


@pytest.mark.integration
def test_text_encoder_lora_exports_with_interoperable_names(tmp_path: Path):
    policy = make_policy("sdxl", adapter=ADAPTER)
    perturb_adapter(policy)
    policy.export(tmp_path / "lora.safetensors", format="kohya")
    stock = make_pipeline("sdxl")
    stock.load_lora_weights(tmp_path / "lora.safetensors")
    assert_same(generate_reference(stock, "sdxl"), generate_reference(policy.pipeline, "sdxl"))


@pytest.mark.slow
def test_text_encoders_have_their_own_learning_rate_and_resume(tmp_path: Path):
    training = {"learning_rate": 0.01, "text_encoder_learning_rate": 0.002, "steps": 1, "weight_decay": 0.0}
    settings = {"adapter": {"text_encoders": True}, "training": training}
    run = make_pipeline_run(make_tiny_config(tmp_path, name="one", rounds=1, **settings))
    run_rounds(run)
    steps = {name: float(t.abs().max()) for name, t in run.policy.adapter_state().items() if ".lora_B." in name}
    of_encoder = {steps.pop(name) for name in list(steps) if name.startswith("text_encoder.")}
    assert max(of_encoder) == pytest.approx(0.002, rel=0.01)  # AdamW's first step is as long as the rate
    assert max(steps.values()) == pytest.approx(0.01, rel=0.01)

    run_rounds(make_pipeline_run(make_tiny_config(tmp_path, name="two", rounds=2, **settings)))
    run_rounds(make_pipeline_run(make_tiny_config(tmp_path, name="one", rounds=2, **settings)), resume=True)
    assert read_exported_adapter(tmp_path / "one") == read_exported_adapter(tmp_path / "two")


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ({"training": {"text_encoder_learning_rate": 1e-5}}, "only with adapter.text_encoders: true"),
        ({"adapter": {"text_encoders": True, "method": "dora"}}, "trains a LoRA, not a dora; set adapter.method: lora"),
        ({"adapter": {"text_encoders": True}, "model": {"offload": "stages"}}, "stay on the GPU; set it to none"),
    ],
)
def test_incompatible_settings_are_rejected(settings: dict, line: str):
    with pytest.raises(ValueError, match=line):
        RunConfig.model_validate(settings)


def test_text_encoders_without_diffusers_lora_support_are_rejected():
    with pytest.raises(ConfigError, match="adapter.text_encoders: .* Sana"):
        make_policy("sana", adapter=ADAPTER)
