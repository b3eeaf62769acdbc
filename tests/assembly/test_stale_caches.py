"""A run never gets the cached encodings of a model that computes other values."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from peft import LoraConfig
from peft.tuners.lora import LoraLayer

from raftdiff.pipelines.diffusion.prompts.encodings import hash_encoders
from raftdiff.pipelines.diffusion.sampler import DiffusionSampler
from raftdiff.storage.cache import Cache
from raftdiff.storage.sample_shards import read_tensors
from support.data import write_preferences
from support.families import CALLS, DEFAULT_FAMILIES, FAMILIES, make_pipeline, make_prompts
from support.rounding import assert_different, assert_same
from support.tiny_runs import make_pipeline_run, make_tiny_config, make_tiny_pipeline


def add_encoder_lora(pipeline: Any) -> list[LoraLayer]:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        pipeline.text_encoder.add_adapter(LoraConfig(r=2, target_modules=["v_proj"], init_lora_weights=False))
    return [layer for layer in pipeline.text_encoder.modules() if isinstance(layer, LoraLayer)]


def double_output(module: torch.nn.Module) -> None:
    """Change what a module computes in a way that no hash sees."""
    module.register_forward_hook(lambda module, inputs, output: 2 * output)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "change"),
    [
        ("sd-eps", add_encoder_lora),
        ("sd-eps", lambda pipeline: double_output(pipeline.text_encoder.get_input_embeddings())),
        ("sd-img2img", lambda pipeline: double_output(pipeline.vae.encoder)),
    ],
    ids=["text encoder LoRA", "text encoder hook", "VAE hook"],
)
def test_changed_encoder_samples_as_without_cache(tmp_path, family, change):
    def sample(*, changed: bool, cached: bool) -> torch.Tensor:
        pipeline = make_pipeline(family)
        if changed:
            change(pipeline)
        sampler = DiffusionSampler(pipeline, num_inference_steps=2, guidance_scale=1.0, call_kwargs=CALLS[family])
        if cached:
            sampler.open_prompt_cache(Cache(tmp_path), "prompts")
        return sampler.sample(make_prompts(family)[:1], [0])[0].latents

    original = sample(changed=False, cached=True)
    expected = sample(changed=True, cached=False)
    assert_different(original, expected)
    assert_same(sample(changed=True, cached=True), expected)


@pytest.mark.parametrize(
    "family", [name if name in DEFAULT_FAMILIES else pytest.param(name, marks=pytest.mark.slow) for name in FAMILIES]
)
def test_probe_is_reproducible_and_not_cached(family):
    runner = DiffusionSampler(make_pipeline(family), call_kwargs=CALLS[family]).runner
    probe = runner.probe_encoders(steps=2)
    assert probe
    assert runner.prompts.encodings.list_tensors() == []
    assert runner.passes == 0
    torch.testing.assert_close(runner.probe_encoders(steps=2), probe)


def test_key_covers_lora_state_dtype_tiling_and_pipeline_settings():
    """The probe would miss those of these changes that are small, or that do not affect its input."""
    pipeline = make_tiny_pipeline()
    keys = [hash_encoders(pipeline, input_images=True)]
    layer = add_encoder_lora(pipeline)[0]
    changes = [
        lambda: None,
        lambda: layer.set_scale("default", 0.999),
        lambda: layer.lora_B["default"].weight.data[1, 1].add_(1e-3),
        lambda: layer.enable_adapters(False),
        lambda: layer.set_adapter([]),
        lambda: layer.merge(adapter_names=["default"]),
        lambda: pipeline.text_encoder.double(),
        lambda: pipeline.vae.enable_tiling(),
        lambda: pipeline.register_to_config(requires_safety_checker=True),
    ]
    for change in changes:
        change()
        keys.append(hash_encoders(pipeline, input_images=True))
    assert len(set(keys)) == len(keys)


@pytest.mark.integration
def test_changed_vae_encodes_user_data_as_without_cache(tmp_path):
    data = {"path": str(write_preferences(tmp_path / "data", lines=1))}
    algorithm = {"name": "dpo", "options": {"source": "offline"}}

    def encode(output: str, *, changed: bool) -> torch.Tensor:
        pipeline = make_tiny_pipeline()
        if changed:
            double_output(pipeline.vae.encoder)
        run = make_pipeline_run(make_tiny_config(tmp_path / output, algorithm=algorithm, data=data), pipeline=pipeline)
        return read_tensors([run.data[0].sample], images=False)[0].latents

    original = encode("shared", changed=False)
    expected = encode("empty", changed=True)
    assert_different(original, expected)
    assert_same(encode("shared", changed=True), expected)
