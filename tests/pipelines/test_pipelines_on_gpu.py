"""`align` on a GPU: every model family, results equal to the CPU's, offloading, and too little memory."""

from __future__ import annotations

import gc
import inspect
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch.optim.optimizer import register_optimizer_step_pre_hook

from raftdiff.config.loading import load_preset
from raftdiff.core.errors import ConfigError
from raftdiff.data.input_images import open_input_image
from raftdiff.pipelines.lora.read import read_lora
from raftdiff.reporting.result import Result
from raftdiff.reward_models.clip import ClipReward
from raftdiff.storage.samples import SampleStore
from support.families import CALLS, FAMILIES, MODULAR, generate_reference, make_pipeline, make_prompts
from support.families.labels import MODELS as LABEL_MODELS
from support.gpu import (
    GPU,
    NEEDS_GPU,
    PROMPTS,
    align_briefly,
    assert_trained,
    exact,  # noqa: F401
    flatten_trained_weights,
    list_devices,
    load_trained_weights,
    move_to_gpu,
    needs_simulation,
    write_images,
)
from support.marks import mark_slow
from support.rounding import (
    DIFFERENCE_FACTOR,
    assert_all_same,
    assert_same,
    compute_distance,
    estimate_tolerance,
    list_modules,
)
from support.tiny_runs import make_tiny_pipeline
from tools.simulated_gpu.memory import runtime_variable

pytestmark = NEEDS_GPU

# Sana's linear attention leaves the range of fp16 under autocast.
PRECISIONS = dict(zip([name for name in FAMILIES if name not in MODULAR], cycle(["bf16", "fp16"]))) | {"sana": "bf16"}
PRECISIONS |= {"z-image": "bf16", "anima": "bf16", "flux3-klein": "bf16", "flux3-klein-distilled": "bf16"}
WITHOUT_FP16 = (
    "qwen",
    "lumina2",
    "hidream",
    "hunyuan-image",
    "kandinsky5",
    "ideogram",
    "ernie",
    "joy",
    "fibo2",
    "flux-fill",
)
PRECISIONS |= {name: "bf16" for name in PRECISIONS if name.startswith(WITHOUT_FP16)}


@pytest.fixture(autouse=True)
def user_cache(tmp_path, monkeypatch) -> None:
    """`align` saves prompts with input images in the user's cache."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def align_family(family: str, pipeline: Any, output: Path, **settings: Any) -> Result:
    """Align a pipeline of `family` on one prompt, with the input images and call arguments that it needs."""
    prompt = make_prompts(family)[0]
    row = {"prompt": prompt.text}
    for name, [image] in prompt.input_images.items():
        row[name] = open_input_image(image)
    call = dict(CALLS[family])
    size = {"height": call.pop("height"), "width": call.pop("width")}
    if family not in MODULAR and "height" not in inspect.signature(pipeline.__call__).parameters:
        size = {}  # it keeps the size of its input image
    model = size | {"call_kwargs": call} | settings.pop("model", {})
    return align_briefly(pipeline, output, [row], model=model, **settings)


# -- families ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("family", "precision"), mark_slow(PRECISIONS.items(), except_for=("sdxl", "flux", "anima")))
@pytest.mark.verifies
def test_family_aligns_with_offloading(family: str, precision: str, tmp_path: Path):
    """With offloading, pipelines ask offloaded modules for their device."""
    pipeline = move_to_gpu(make_pipeline(family), precision)
    settings = {
        "model": {"offload": "stages"},
        "sampling": {"num_inference_steps": 5 if "strength" in CALLS[family] else 2},
        "training": {"precision": precision},
        "data": write_images(tmp_path / "images") | {"mix_ratio": 0.5}
        if not make_prompts(family)[0].input_images
        else None,
    }

    result = align_family(family, pipeline, tmp_path, **settings)

    assert_trained(result)
    assert list_devices(*list_modules(pipeline)) == {GPU}


@pytest.mark.parametrize(("family", "precision"), list(zip(LABEL_MODELS, cycle(["bf16", "fp16"]))))
@pytest.mark.slow
def test_family_without_text_encoder_aligns_with_offloading(family: str, precision: str, tmp_path: Path):
    build, prompts = LABEL_MODELS[family]
    pipeline = move_to_gpu(build(), precision)
    settings = {"model": {"offload": "stages"}, "training": {"precision": precision}}
    assert_trained(align_briefly(pipeline, tmp_path, prompts, **settings))


@pytest.mark.parametrize(("family", "precision"), [("sdxl", "fp16"), ("sd3", "bf16"), ("z-image", "bf16")])
@pytest.mark.slow
def test_family_aligns_with_guided_policy_gradients(family: str, precision: str, tmp_path: Path):
    settings = {
        "algorithm": "policy-gradient",
        "model": {"offload": "stages", "gradient_checkpointing": True},
        "sampling": {"guidance_scale": 3.0},
        "training": {"precision": precision},
    }
    assert_trained(align_family(family, move_to_gpu(make_pipeline(family), precision), tmp_path, **settings))


@pytest.mark.parametrize(("family", "dtype"), [("sd-eps", "fp16"), ("flux", "fp32")])
def test_reward_gradients_train_weights_of_another_dtype_than_autocast(family: str, dtype: str, tmp_path: Path):
    pipeline = move_to_gpu(make_pipeline(family), dtype)
    settings = {"algorithm": "reward-gradient", "training": {"precision": "bf16"}}
    assert_trained(align_family(family, pipeline, tmp_path, **settings))


@pytest.mark.parametrize(
    ("family", "precision", "adapter"),
    [
        ("sdxl", "fp16", {"text_encoders": True}),
        ("flux", "bf16", {"targets": "linear"}),
        pytest.param("aura-flow", "bf16", {}, marks=pytest.mark.slow),
        pytest.param("sd-eps", "bf16", {"method": "dora"}, marks=pytest.mark.slow),
    ],
)
def test_exported_lora_loads_into_new_pipeline(family: str, precision: str, adapter: dict, tmp_path: Path):
    aligned = move_to_gpu(make_pipeline(family), precision)
    training = {"precision": precision, "learning_rate": 0.2}
    result = align_family(family, aligned, tmp_path, adapter=adapter, training=training)
    assert_trained(result)
    expected = generate_reference(aligned, family)

    pipe = move_to_gpu(make_pipeline(family), precision)
    base = generate_reference(pipe, family)
    exec(result.load_snippet, {"pipe": pipe})

    assert compute_distance(generate_reference(pipe, family), expected) < compute_distance(base, expected) / 4


@pytest.mark.parametrize(("family", "precision"), [("sdxl", "fp16"), ("flux", "bf16"), ("sd-controlnet", "bf16")])
@pytest.mark.slow
def test_exported_full_fine_tune_loads_into_new_pipeline(family: str, precision: str, tmp_path: Path):
    settings = {
        "adapter": {"method": "full", "rank": None},
        "model": {"offload": "stages"},
        "training": {"precision": precision, "learning_rate": 0.01, "ema_decay": 0.0},
    }
    result = align_family(family, move_to_gpu(make_pipeline(family), precision), tmp_path, **settings)
    assert result.notes == ()

    pipe = move_to_gpu(make_pipeline(family), precision)
    name = "unet" if hasattr(pipe, "unet") else "transformer"
    base = getattr(pipe, name)
    exec(result.load_snippet, {"pipe": pipe, "torch": torch, type(base).__name__: type(base)})

    loaded = getattr(pipe, name).state_dict()
    for key, weight in load_trained_weights(result.folder).items():
        assert torch.equal(loaded[key], weight.to(loaded[key])), key
    assert any(not torch.equal(weight, loaded[key].to(weight)) for key, weight in base.state_dict().items())


# -- the same results as on a CPU --------------------------------------------------------------------------------------


@contextmanager
def record_gradients() -> Iterator[list[torch.Tensor]]:
    """Context manager that collects the gradients of all optimizer steps."""
    gradients: list[torch.Tensor] = []

    def record(optimizer: torch.optim.Optimizer, *_: object) -> None:
        for group in optimizer.param_groups:
            gradients.extend(parameter.grad.clone() for parameter in group["params"] if parameter.grad is not None)

    with register_optimizer_step_pre_hook(record):
        yield gradients


def assert_same_samples(result: Result, expected: Result, within: float) -> None:
    samples = SampleStore(result.folder).read_samples(1)
    for sample, other in zip(samples, SampleStore(expected.folder).read_samples(1), strict=True):
        assert_same(sample.latents, other.latents, within)
        assert_same(sample.image, other.image, within)


@pytest.mark.parametrize(
    ("family", "offload"),
    [
        ("sd-eps", "none"),
        ("sdxl", "components"),
        ("sd3", "diffusers"),
        ("flux", "stages"),
        pytest.param("z-image", "components", marks=pytest.mark.slow),
        pytest.param("lcm", "diffusers", marks=pytest.mark.slow),
        pytest.param("sd-inpaint", "components", marks=pytest.mark.slow),
        pytest.param("qwen-image-edit-plus", "stages", marks=pytest.mark.slow),
    ],
)
def test_samples_and_gradients_match_cpu(family: str, offload: str, tmp_path: Path):
    reference = make_pipeline(family)
    rounding = estimate_tolerance(*list_modules(reference), steps=2)
    with record_gradients() as expected_gradients:
        expected = align_family(family, reference, tmp_path / "cpu")

    pipeline = make_pipeline(family).to(GPU)
    if offload == "diffusers":
        pipeline.enable_model_cpu_offload()
        offload = "auto"
    with record_gradients() as gradients:
        result = align_family(family, pipeline, tmp_path, model={"offload": offload}, training={"precision": "fp32"})

    assert_trained(result)
    assert_same_samples(result, expected, rounding)
    assert {gradient.device for gradient in gradients} == {GPU}
    assert_all_same([gradient.cpu() for gradient in gradients], expected_gradients, DIFFERENCE_FACTOR * rounding)


def test_new_prompts_are_encoded_in_one_batch(tmp_path: Path):
    pipeline = make_tiny_pipeline().to(GPU)
    batch_sizes = []
    pipeline.text_encoder.register_forward_pre_hook(lambda _, args: batch_sizes.append(len(args[0])))
    align_briefly(pipeline, tmp_path)
    assert batch_sizes == [1, 1, 1, len(PROMPTS)]  # the checks of scheduler and cache, the empty prompt, all others


# -- offloading --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("offload", ["stages", "components", "diffusers"])
def test_frozen_encoder_lora_is_offloaded_with_its_encoder(offload: str, tmp_path: Path):
    reference = make_pipeline("sd-eps")
    rounding = estimate_tolerance(*list_modules(reference), steps=2)
    down, up = torch.randn(2, 4, reference.text_encoder.config.hidden_size, generator=torch.Generator().manual_seed(0))
    key = "lora_te_text_model_encoder_layers_0_self_attn_v_proj"
    file = tmp_path / "encoder.safetensors"
    save_file({f"{key}.lora_down.weight": down, f"{key}.lora_up.weight": up.T.contiguous()}, file)
    settings = {"adapter": {"init_from": str(file), "reference": "base"}, "training": {"precision": "fp32"}}
    expected = align_family("sd-eps", reference, tmp_path / "cpu", **settings)

    pipeline = make_pipeline("sd-eps").to(GPU)
    if offload == "diffusers":
        pipeline.enable_model_cpu_offload()
        offload = "auto"
    result = align_family("sd-eps", pipeline, tmp_path, model={"offload": offload}, **settings)

    assert_trained(result)
    assert_same_samples(result, expected, rounding)
    exported, expected_weights = (read_lora(each.lora_path, reference) for each in (result, expected))
    names = [name for name in expected_weights if name.startswith("text_encoder.")]
    assert len(names) == 2
    assert_all_same([exported[name] for name in names], [expected_weights[name] for name in names])


def test_offloaded_text_encoders_cannot_be_trained(tmp_path: Path):
    pipeline = make_tiny_pipeline()
    pipeline.enable_model_cpu_offload()
    with pytest.raises(ConfigError, match=r"adapter\.text_encoders.*enable_model_cpu_offload"):
        align_briefly(pipeline, tmp_path, adapter={"text_encoders": True})


@pytest.mark.parametrize(
    ("setting", "offload"), [("vae_slicing", "stages"), ("vae_tiling", "stages"), ("vae_tiling", "components")]
)
def test_offloaded_vae_decodes_slices_and_tiles(setting: str, offload: str, tmp_path: Path, monkeypatch):
    """SDXL moves its latents to the device of the VAE, which then gets them in several calls."""
    monkeypatch.setattr("raftdiff.pipelines.diffusion.memory_savers.MIN_TILE_SIZE", 8)

    def run(offload: str) -> tuple[Result, int]:
        pipeline = make_pipeline("sdxl").to(GPU)
        pipeline.vae.tile_sample_min_size = 8
        pipeline.vae.tile_latent_min_size = 4
        calls = []
        pipeline.vae.decoder.register_forward_hook(lambda *_: calls.append(1))
        model = {"offload": offload, setting: True}
        result = align_family("sdxl", pipeline, tmp_path, model=model, training={"precision": "fp32"})
        return result, len(calls)

    expected, _ = run("none")
    result, num_calls = run(offload)

    assert num_calls > 3  # one for the round's batch and one for each evaluation, without slices or tiles
    assert_same_samples(result, expected, 1e-4)


def align_and_watch(output: Path, offload: str, algorithm: str = "raft") -> tuple[Result, dict[str, set[str]]]:
    """Align with a reward model. Returns for each model which others were on the GPU while it computed."""
    pipeline = make_tiny_pipeline().to(GPU)
    reward = ClipReward("shapes", device=str(GPU))
    [reward_model] = reward.models
    models = {"unet": pipeline.unet, "text_encoder": pipeline.text_encoder, "vae": pipeline.vae, "reward": reward_model}
    neighbors: dict[str, set[str]] = {name: set() for name in models}

    def watch(name: str, layer: torch.nn.Module) -> None:
        def record(*_: object) -> None:
            if has_started:
                neighbors[name] |= {other for other in models if other != name and GPU in list_devices(models[other])}

        layer.register_forward_hook(record)

    def start(*_: object) -> None:
        nonlocal has_started
        has_started = True

    # The caller has put all models on the GPU. They leave it in the trial step, after the UNet has been probed.
    has_started = False
    pipeline.vae.decoder.register_forward_pre_hook(start)
    watch("unet", pipeline.unet)
    watch("text_encoder", pipeline.text_encoder)
    watch("vae", pipeline.vae.decoder)
    watch("reward", reward_model.visual)
    # The second round has a new prompt, which is encoded after the reward has scored.
    settings = {"rounds": 2, "prompts_per_round": 1, "held_out": ["a green star"], "training": {"precision": "fp32"}}
    settings["seed"] = 5  # of no other test: the reward does not compute for images that it has embedded before
    result = align_briefly(pipeline, output, reward=reward, algorithm=algorithm, model={"offload": offload}, **settings)
    assert list_devices(pipeline.unet, pipeline.text_encoder, pipeline.vae) == {GPU}
    return result, neighbors


def test_rewards_and_text_encoders_take_turns_on_gpu(tmp_path: Path):
    result, neighbors = align_and_watch(tmp_path / "stages", "stages")

    assert neighbors["unet"] == set()
    assert neighbors["reward"] == {"unet"}
    assert "unet" in neighbors["text_encoder"]
    assert "reward" not in neighbors["text_encoder"]
    assert "reward" not in neighbors["vae"]

    expected, neighbors = align_and_watch(tmp_path / "auto", "auto")  # which keeps a model this small on the GPU
    assert neighbors["text_encoder"] == {"unet", "vae", "reward"}
    assert_same(flatten_trained_weights(result.folder), flatten_trained_weights(expected.folder), 1e-2)


def test_reward_gradients_offload_only_text_encoders(tmp_path: Path):
    expected, _ = align_and_watch(tmp_path / "none", "none", "reward-gradient")
    for offload in ("stages", "components"):
        result, neighbors = align_and_watch(tmp_path / offload, offload, "reward-gradient")
        assert neighbors["unet"] == {"vae", "reward"}
        assert_same(flatten_trained_weights(result.folder), flatten_trained_weights(expected.folder), 1e-2)


@pytest.mark.parametrize("family", ["flux2-klein-distilled", "flux3-klein-distilled"])
@pytest.mark.slow
def test_klein_trains_with_algorithm_and_offloading_of_its_preset(family: str, tmp_path: Path):
    preset = load_preset("klein")
    settings = {
        "algorithm": preset.algorithm.model_dump(exclude_unset=True),
        "model": {"offload": preset.model.offload},
    }
    assert_trained(align_family(family, make_pipeline(family).to(GPU), tmp_path, **settings))


@needs_simulation
def test_offloading_falls_back_to_pageable_memory(tmp_path: Path, monkeypatch, caplog):
    def run() -> Result:
        reward = ClipReward("shapes", device=str(GPU))
        return align_briefly(make_tiny_pipeline().to(GPU), tmp_path, reward=reward, model={"offload": "stages"})

    expected = run()
    gc.collect()
    torch._C._host_emptyCache()  # torch would reuse the pinned memory of earlier runs
    monkeypatch.setattr(runtime_variable("max_pinned_bytes"), "value", runtime_variable("pinned_bytes").value + 4096)

    result = run()

    warnings = [record for record in caplog.records if record.name == "raftdiff.runtime.devices.memory"]
    assert [record.levelno for record in warnings] == [logging.WARNING]
    assert torch.equal(flatten_trained_weights(result.folder), flatten_trained_weights(expected.folder))


# -- too little memory -------------------------------------------------------------------------------------------------


def free_memory() -> None:
    gc.collect()
    torch.cuda.empty_cache()


@contextmanager
def limit_memory(num_bytes: float) -> Iterator[None]:
    """Context manager in which this process may reserve `num_bytes` more GPU memory."""
    free_memory()
    total = torch.cuda.get_device_properties(GPU).total_memory
    torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_reserved(GPU) + num_bytes) / total, GPU)
    try:
        yield
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0, GPU)


def test_oom_shrinks_batches_with_same_result(tmp_path: Path, caplog):
    def run() -> tuple[Result, dict[bool, int]]:
        pipeline = make_tiny_pipeline().to(GPU)
        last_batch_size = {}

        def record(unet: torch.nn.Module, args: tuple) -> None:
            is_training = torch.is_grad_enabled()
            last_batch_size[is_training] = len(args[0])

        pipeline.unet.register_forward_pre_hook(record)
        settings = {
            "model": {"height": 32, "width": 32},
            "sampling": {"samples_per_prompt": 16, "batch_size": 16, "num_inference_steps": 1},
            "training": {"batch_size": 16, "precision": "fp32"},
            "algorithm": {"name": "raft", "options": {"selection": "random", "baseline": False, "keep": 16}},
        }
        return align_briefly(pipeline, tmp_path, PROMPTS[:1], **settings), last_batch_size

    align_briefly(make_tiny_pipeline().to(GPU), tmp_path)  # the libraries keep the workspaces of their first call
    free_memory()
    torch.cuda.reset_peak_memory_stats(GPU)
    reserved_before = torch.cuda.memory_reserved(GPU)
    expected, batch_size = run()
    assert batch_size[True] == 16
    needed = torch.cuda.max_memory_reserved(GPU) - reserved_before

    with limit_memory(0.3 * needed):
        result, batch_size = run()

    assert batch_size[True] < 16
    assert_same_samples(result, expected, 1e-4)
    assert result.reports[-1].training == pytest.approx(expected.reports[-1].training, rel=1e-3)


def test_oom_at_batch_size_1_raises_config_error(tmp_path: Path):
    pipeline = make_tiny_pipeline().to(GPU)
    with limit_memory(8e6), pytest.raises(ConfigError, match=r"model\.height"):
        align_briefly(pipeline, tmp_path, model={"height": 1024, "width": 1024})
    assert_trained(align_briefly(pipeline, tmp_path))
