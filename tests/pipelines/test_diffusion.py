"""The policy around a pipeline: guidance, negative prompts, adapters, schedulers, invalid samples, errors, and the
training loss. What holds for every family of pipelines is in test_families.py."""

from __future__ import annotations

import functools
import inspect
import logging
import math
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import (
    CMStochasticIterativeScheduler,
    ConsistencyModelPipeline,
    DDIMScheduler,
    DDPMScheduler,
    DiffusionPipeline,
    DPMSolverMultistepScheduler,
    EulerAncestralDiscreteScheduler,
    EulerDiscreteScheduler,
    FlowMatchEulerDiscreteScheduler,
    LCMScheduler,
    UNet2DConditionModel,
    UNet2DModel,
)
from diffusers.pipelines.stable_diffusion.safety_checker import StableDiffusionSafetyChecker
from peft import LoraConfig
from safetensors.torch import load_file
from transformers import CLIPConfig, CLIPImageProcessor, CLIPVisionConfig

import raftdiff
from raftdiff.config.schema import AdapterConfig
from raftdiff.core.errors import ConfigError, DataError, WeightsError
from raftdiff.core.types import Sample, TrainingNoise
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.diffusion.prompts.arguments import EMPTY_PROMPT, UnconditionalPrompt
from raftdiff.pipelines.diffusion.prompts.ragged import RaggedBatchError, run_by_shape
from raftdiff.pipelines.diffusion.prompts.record import PromptCache
from raftdiff.pipelines.diffusion.sampler import DiffusionSampler
from raftdiff.pipelines.diffusion.schedule import NoiseSchedule
from raftdiff.pipelines.diffusion.scheduler_patches import SingleStepScheduler, record_steps
from raftdiff.pipelines.diffusion.user_images import LatentLayout
from raftdiff.pipelines.lora.apply import attach_lora, remove_policy_lora
from raftdiff.pipelines.lora.lora import list_adapters
from raftdiff.pipelines.lora.targets import find_target_modules
from raftdiff.verdict.health import MAX_NORM_RATIO
from support import tiny_models
from support.align import align
from support.families import FAMILIES
from support.policies import PROMPTS, SEEDS, SIZE, build, make_batch, make_policy, perturb_adapter
from support.rounding import assert_different, assert_same
from support.tiny_runs import read_exported_adapter, redness

# eps-prediction with a UNet; a transformer with flow matching; packed latents, and guidance by a second encoding.
each_kind = pytest.mark.parametrize("family", ["sd-eps", "sd3", "flux"])
a_unet_and_a_transformer = pytest.mark.parametrize("family", ["sd-eps", "sd3"])


def record_scheduler_inputs(pipeline: Any, **call: Any) -> list[tuple[torch.Tensor, torch.Tensor, torch.Tensor]]:
    """(model output, timestep, scaled model input) of each step of the pipeline itself."""
    generators = [torch.Generator().manual_seed(seed) for seed in SEEDS]
    texts = [prompt.text for prompt in PROMPTS]
    with tiny_models.record_steps(pipeline) as seen:
        pipeline(texts, num_inference_steps=3, generator=generators, output_type="latent", **SIZE, **call)
    return seen


def decode(pipeline: Any, latents: torch.Tensor) -> torch.Tensor:
    """Latents as the family denoises them to an image in [0, 1], by hand."""
    x0, config = latents[None], pipeline.vae.config
    if x0.dim() == 3:
        x0 = pipeline._unpack_latents(x0, 16, 16, pipeline.vae_scale_factor)
    with torch.no_grad():
        pixels = pipeline.vae.decode(x0 / config.scaling_factor + (config.shift_factor or 0.0)).sample
    return (pixels[0] / 2 + 0.5).clamp(0, 1)


def get_guidance_kwargs(family: str, scale: float) -> dict[str, float]:
    """How each family's own documentation spells guidance."""
    return {"true_cfg_scale" if family == "flux" else "guidance_scale": scale}


# -- replaying ---------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@each_kind
def test_negative_prompt_guidance_matches_pipeline(family: str):
    policy = make_policy(family, call_kwargs={"negative_prompt": "a blue circle"})
    call = {"negative_prompt": ["a blue circle"] * 3}
    for model_output, t, x_t in record_scheduler_inputs(build(family), **get_guidance_kwargs(family, 4.0), **call):
        with_prompt = policy.predictor.predict(x_t, t.expand(3), PROMPTS)
        without = policy.predictor.predict(x_t, t.expand(3), [UnconditionalPrompt()] * 3)
        guided = without + 4.0 * (with_prompt - without)
        torch.testing.assert_close(guided, model_output, atol=2e-5, rtol=0)


@pytest.mark.integration
@pytest.mark.parametrize("failures", [1, 1000])
@pytest.mark.parametrize("message", ["CUDA error: unspecified launch failure", "CUBLAS_STATUS_ALLOC_FAILED"])
def test_device_error_is_not_mistaken_for_scalar_timestep_pipeline(failures: int, message: str):
    policy = make_policy("sd-eps")
    samples, noise = make_batch(policy)
    expected_B, rows = policy.per_sample_loss(samples, noise).detach(), []

    def fail(module, args, kwargs) -> None:
        rows.append(len(args[0]) if args else len(kwargs["sample"]))
        if len(rows) <= failures:
            raise RuntimeError(message)

    hook = policy.denoiser.register_forward_pre_hook(fail, with_kwargs=True)
    with pytest.raises(RuntimeError, match=message):
        policy.per_sample_loss(samples, noise)
    hook.remove()
    policy.denoiser.register_forward_pre_hook(
        lambda _, args, kwargs: rows.append(len(args[0]) if args else len(kwargs["sample"])), with_kwargs=True
    )
    assert_same(policy.per_sample_loss(samples, noise).detach(), expected_B)
    assert set(rows) == {3}


@pytest.mark.integration
@each_kind
def test_sample_records_prediction_norm_over_all_steps(family: str):
    policy = make_policy(family, call_kwargs={"negative_prompt": "red"}, num_inference_steps=3)
    samples = policy.sample(PROMPTS, SEEDS, guidance_scale=3.0)
    steps = record_scheduler_inputs(build(family), **get_guidance_kwargs(family, 3.0), negative_prompt=["red"] * 3)
    outputs = torch.stack([output for output, _, _ in steps], 1)
    if family == "sd-eps":
        alpha_bar_T = policy.runner.pipeline.scheduler.alphas_cumprod
        velocities = [
            (eps - (1 - alpha_bar_T[int(t)]).sqrt() * x_t) / alpha_bar_T[int(t)].sqrt() for eps, t, x_t in steps
        ]
        outputs = torch.stack(velocities, 1)
    expected = outputs.flatten(1).square().mean(1).sqrt().tolist()
    assert [sample.prediction_norm for sample in samples] == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize("prediction_type", ["epsilon", "sample", "v_prediction"])
@pytest.mark.parametrize("scheduler_class", [DDIMScheduler, EulerDiscreteScheduler, DPMSolverMultistepScheduler])
def test_prediction_norm_follows_the_image_whatever_the_model_predicts(scheduler_class, prediction_type):
    image, noise = torch.randn(2, 1, 4, 32, 32, generator=torch.Generator().manual_seed(0))

    def measure_norm(x0: torch.Tensor, prediction_type: str) -> float:
        """Sample with a model that always predicts this image."""
        betas = {"beta_schedule": "scaled_linear", "beta_start": 0.00085, "beta_end": 0.012}
        scheduler = scheduler_class.from_config({**betas, "prediction_type": prediction_type, "clip_sample": False})
        scheduler.set_timesteps(10)
        latents = noise * scheduler.init_noise_sigma
        with record_steps(scheduler, None) as log:
            for t in scheduler.timesteps:
                alpha_bar = scheduler.alphas_cumprod[int(t)]
                eps = (scheduler.scale_model_input(latents, t) - alpha_bar.sqrt() * x0) / (1 - alpha_bar).sqrt()
                v = alpha_bar.sqrt() * eps - (1 - alpha_bar).sqrt() * x0
                prediction = {"epsilon": eps, "sample": x0, "v_prediction": v}[prediction_type]
                latents = scheduler.step(prediction, t, latents)[0]
        return log.prediction_norms()[0]

    norm = measure_norm(image, prediction_type)
    assert norm == pytest.approx(measure_norm(image, "v_prediction"), rel=0.05)  # the last step is damped
    assert measure_norm(1.6 * image, prediction_type) > MAX_NORM_RATIO * norm


def test_proxy_scheduler_timesteps_are_on_execution_device():
    proxy = SingleStepScheduler(DDIMScheduler(), torch.tensor([500]))
    proxy.set_timesteps(1, device=torch.device("meta"))
    assert proxy.timesteps.device.type == "meta"


@each_kind
def test_scheduler_and_encode_prompt_are_restored_after_failure(family: str):
    policy = make_policy(family)
    scheduler = policy.pipeline.scheduler
    with pytest.raises((RuntimeError, ValueError)):
        policy.predictor.predict(torch.zeros(1, 3, 5, 7), torch.tensor([1]), PROMPTS[:1])
    assert policy.pipeline.scheduler is scheduler and "step" not in vars(scheduler)
    assert "encode_prompt" not in vars(policy.pipeline)


# -- gradients and the adapter -----------------------------------------------------------------------------------------


@pytest.mark.integration
@a_unet_and_a_transformer
@pytest.mark.parametrize("method", ["lora", "full"])
def test_reference_equals_base_after_training(family: str, method):
    policy = make_policy(family, AdapterConfig(method=method, rank=2, targets="attention"))
    samples, noise = make_batch(policy)
    with torch.no_grad():
        base_B = policy.per_sample_loss(samples, noise)
        perturb_adapter(policy)
        moved_B = policy.per_sample_loss(samples, noise)
        with policy.reference():
            torch.testing.assert_close(policy.per_sample_loss(samples, noise), base_B, atol=1e-6, rtol=0)
        assert_same(policy.per_sample_loss(samples, noise), moved_B)
    assert (moved_B - base_B).abs().max() > 1e-3


@pytest.mark.integration
@a_unet_and_a_transformer
@pytest.mark.parametrize("method", ["lora", "full"])
def test_reference_pass_before_backward_keeps_gradients(family: str, method):
    policy = make_policy(family, AdapterConfig(method=method, rank=2, targets="attention"))
    samples, noise = make_batch(policy)
    perturb_adapter(policy)
    expected = torch.autograd.grad(policy.per_sample_loss(samples, noise).sum(), policy.parameters(), allow_unused=True)
    loss_B = policy.per_sample_loss(samples, noise)
    with torch.no_grad(), policy.reference():
        policy.per_sample_loss(samples, noise)
    loss_B.sum().backward()
    assert all(p.requires_grad for p in policy.parameters())
    for p, gradient in zip(policy.parameters(), expected, strict=True):
        assert (p.grad is None) == (gradient is None)
        if gradient is not None:
            torch.testing.assert_close(p.grad, gradient)


@pytest.mark.integration
def test_lora_dropout_is_training_only():
    policy = make_policy("sd-eps", AdapterConfig(rank=2, dropout=0.5, targets="attention"))
    perturb_adapter(policy)
    samples, noise = make_batch(policy)
    assert_same(policy.sample(PROMPTS, SEEDS)[0].latents, samples[0].latents)
    assert not torch.equal(policy.per_sample_loss(samples, noise), policy.per_sample_loss(samples, noise))
    with torch.no_grad():
        assert_same(policy.per_sample_loss(samples, noise), policy.per_sample_loss(samples, noise))


@pytest.mark.integration
@pytest.mark.processor
@a_unet_and_a_transformer
def test_gradient_checkpointing_replays_dropout_after_reference_pass(family: str):
    policies = [make_policy(family, AdapterConfig(rank=2, dropout=0.5, targets="attention")) for _ in range(2)]
    policies[1].denoiser.enable_gradient_checkpointing()
    gradients = []
    for policy in policies:
        perturb_adapter(policy)
        samples, noise = make_batch(policy)
        torch.manual_seed(0)
        loss_B = policy.per_sample_loss(samples, noise)
        with torch.no_grad(), policy.reference():
            policy.per_sample_loss(samples, noise)
        gradients.append(torch.autograd.grad(loss_B.sum(), policy.parameters(), allow_unused=True))
    for plain, checkpointed in zip(*gradients, strict=True):
        assert (plain is None) == (checkpointed is None)
        if plain is not None and checkpointed is not None:
            torch.testing.assert_close(checkpointed, plain, atol=1e-6, rtol=1e-4)


@pytest.mark.integration
def test_loaded_lora_has_no_dropout(tmp_path: Path):
    policy = make_policy("sd-eps", AdapterConfig(rank=2, dropout=0.5, targets="attention"))
    perturb_adapter(policy)
    policy.export(tmp_path)
    pipeline = build("sd-eps")
    attach_lora(pipeline, tmp_path, "loaded")
    first, second = (
        pipeline("a", num_inference_steps=1, generator=torch.Generator().manual_seed(0), output_type="pt", **SIZE)
        for _ in range(2)
    )
    assert_same(first.images, second.images)


@pytest.mark.integration
@a_unet_and_a_transformer
def test_sampler_uses_existing_lora_and_adds_none(family: str, tmp_path: Path):
    policy, pipeline = make_policy(family), build(family)
    sampler = DiffusionSampler(pipeline, call_kwargs=SIZE, num_inference_steps=2, guidance_scale=1.0)
    base = policy.sample(PROMPTS, SEEDS)
    assert_same(stack_latents(sampler.sample(PROMPTS, SEEDS)), stack_latents(base))
    assert list_adapters(sampler.denoiser) == []
    perturb_adapter(policy, scale=0.3)
    policy.export(tmp_path)
    attach_lora(pipeline, tmp_path, "trained")
    aligned = stack_latents(sampler.sample(PROMPTS, SEEDS))
    assert_same(aligned, stack_latents(policy.sample(PROMPTS, SEEDS)))
    assert_different(aligned, stack_latents(base))


def stack_latents(samples: Sequence[Sample]) -> torch.Tensor:
    return torch.stack([sample.latents for sample in samples if sample.latents is not None])


@pytest.mark.parametrize("family", ["sd-eps", "pixart-sigma"])
def test_lora_init_preserves_global_rng(family: str, monkeypatch):
    """Nor does it seed the generators of GPUs, which `torch.manual_seed` does."""
    seeded: list[int] = []
    pipeline = FAMILIES[family]()
    monkeypatch.setattr(torch.cuda, "manual_seed_all", seeded.append)
    before = torch.get_rng_state()
    DiffusionPolicy(pipeline, AdapterConfig(rank=2, targets="attention"))
    assert torch.equal(torch.get_rng_state(), before) and not seeded


@pytest.mark.integration
@pytest.mark.parametrize(("family", "method"), [("sd-eps", "lora"), ("sd3", "lora"), ("sd-eps", "full")])
def test_adapter_state_transfers_between_policies(family: str, method):
    adapter = AdapterConfig(method=method, rank=2, targets="attention")
    trained, fresh = make_policy(family, adapter), make_policy(family, adapter)
    perturb_adapter(trained)
    samples, noise = make_batch(trained)
    state = trained.adapter_state()
    fresh.load_adapter(state)
    with torch.no_grad():
        assert_same(fresh.per_sample_loss(samples, noise), trained.per_sample_loss(samples, noise))
    assert {n: t.shape for n, t in fresh.adapter_state().items()} == {n: t.shape for n, t in state.items()}
    assert all(torch.equal(t, state[n]) for n, t in fresh.adapter_state().items())
    perturb_adapter(trained)
    assert any(not torch.equal(t, state[n]) for n, t in trained.adapter_state().items())  # it was a copy


@pytest.mark.integration
def test_lora_init_is_deterministic_across_processes():
    first, second = make_policy("sd-eps").adapter_state(), make_policy("sd-eps").adapter_state()
    assert all(torch.equal(tensor, second[name]) for name, tensor in first.items())


@pytest.mark.integration
def test_adapter_of_another_model_is_rejected():
    policy = make_policy("sd-eps")
    state = policy.adapter_state()
    name = sorted(state)[0]
    before = policy.adapter_state()
    wrong = {
        "0 of": {f"other.{n}": t for n, t in state.items()},
        repr(name): {n: t for n, t in state.items() if n != name},
        "another rank": make_policy("sd-eps", AdapterConfig(rank=3, targets="attention")).adapter_state(),
    }
    for message, adapter in wrong.items():
        with pytest.raises(WeightsError) as error:
            policy.load_adapter(adapter)
        assert message in str(error.value) and "\n" not in str(error.value)
    assert all(torch.equal(t, before[n]) for n, t in policy.adapter_state().items())


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "targets"),
    [("sd-eps", "all"), ("sdxl", "linear"), ("sdxl", "all"), ("sd3", "linear"), ("flux", "linear")],
)
def test_exported_lora_reproduces_images_in_stock_pipeline(family: str, targets, tmp_path: Path, caplog, recwarn):
    policy = make_policy(family, AdapterConfig(rank=2, alpha=4, targets=targets))
    perturb_adapter(policy, 0.3)
    expected = policy.sample(PROMPTS[:2], SEEDS[:2])
    policy.export(tmp_path / "lora")

    build(family).save_pretrained(tmp_path / "base")
    logging.getLogger("diffusers").addHandler(caplog.handler)
    try:
        fresh = DiffusionPipeline.from_pretrained(tmp_path / "base")
        fresh.set_progress_bar_config(disable=True)
        draw = functools.partial(
            fresh,
            [prompt.text for prompt in PROMPTS[:2]],
            num_inference_steps=2,
            output_type="pt",
            **SIZE,
            **get_guidance_kwargs(family, 1.0),
        )
        plain = draw(generator=[torch.Generator().manual_seed(s) for s in SEEDS[:2]]).images
        fresh.load_lora_weights(tmp_path / "lora")
    finally:
        logging.getLogger("diffusers").removeHandler(caplog.handler)
    images = draw(generator=[torch.Generator().manual_seed(s) for s in SEEDS[:2]]).images
    for sample, image, base in zip(expected, images, plain, strict=True):
        assert (sample.image / 255 - image).abs().max() <= 1 / 255
        assert (sample.image / 255 - base).abs().max() > 2 / 255
    messages = [r.getMessage() for r in caplog.records] + [str(w.message) for w in recwarn]
    assert not [m for m in messages if "unexpected key" in m.lower() or "missing" in m.lower()]


@pytest.mark.integration
@pytest.mark.processor
def test_full_fine_tuning_exports_denoiser_as_folder(tmp_path: Path):
    policy = make_policy("sd-eps", AdapterConfig(method="full"))
    perturb_adapter(policy)
    policy.export(tmp_path)
    pipeline = build("sd-eps")
    pipeline.unet = UNet2DConditionModel.from_pretrained(tmp_path / "unet")
    again = DiffusionPolicy(pipeline, num_inference_steps=2, guidance_scale=1.0)
    assert_same(again.sample(PROMPTS, SEEDS)[2].image, policy.sample(PROMPTS, SEEDS)[2].image)


@pytest.mark.integration
def test_full_fine_tune_of_16_bit_base_loads_in_base_dtype(tmp_path: Path):
    policy = DiffusionPolicy(build("sd-eps").to(torch.bfloat16), AdapterConfig(method="full"), num_inference_steps=2)
    policy.export(tmp_path)
    pipeline = build("sd-eps").to(torch.bfloat16)
    exec(
        policy.load_snippet(str(tmp_path)),
        {"pipe": pipeline, "torch": torch, "UNet2DConditionModel": UNet2DConditionModel},
    )
    assert pipeline.unet.dtype == torch.bfloat16
    assert pipeline("a red circle", num_inference_steps=2, output_type="pt", **SIZE).images.isfinite().all()


@pytest.mark.integration
def test_fingerprint_identifies_base_model():
    policy = make_policy("sd-eps")
    fingerprint = policy.fingerprint()
    perturb_adapter(policy)
    assert policy.fingerprint() == fingerprint == make_policy("sd-eps", AdapterConfig(method="full")).fingerprint()
    other = build("sd-eps")
    other.unet.conv_out.weight.data += 1e-3
    assert DiffusionPolicy(other).fingerprint() != fingerprint


# -- sampling ----------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@each_kind
@pytest.mark.parametrize("negative", [None, "a blue circle"])
def test_prompts_and_negative_prompts_are_cached(family: str, negative: str | None):
    policy = make_policy(
        family, guidance_scale=3.0, call_kwargs={} if negative is None else {"negative_prompt": negative}
    )
    encoders = [m for n, m in policy.pipeline.components.items() if n.startswith("text_encoder") and m is not None]
    encoded: list[Counter] = [Counter() for _ in encoders]
    for encoder, counter in zip(encoders, encoded, strict=True):
        encoder.register_forward_pre_hook(
            lambda _, args, counter=counter: counter.update(
                tiny_models.load_clip_tokenizer().batch_decode(args[0], skip_special_tokens=True)
            )
        )
    policy.sample(PROMPTS[:2], SEEDS[:2])
    samples = policy.sample([*PROMPTS, PROMPTS[0]], [*SEEDS, 14], guidance_scale=1.0)
    noise = policy.draw_noise(samples, torch.Generator().manual_seed(0))
    dropped_B = torch.tensor([True, False, False, True])
    policy.per_sample_loss(samples, TrainingNoise(eps=noise.eps, quantile_B=noise.quantile_B, dropped_B=dropped_B))
    policy.sample(PROMPTS, SEEDS)
    for counter in encoded:
        texts = {text.strip(): count for text, count in counter.items()}
        empty = texts.pop("")
        assert texts == dict.fromkeys([p.text for p in PROMPTS] + ([negative] if negative else []), 1)
        assert empty <= (1 if negative else 2)  # as a prompt and, beside it, as the default negative prompt


@pytest.mark.integration
@pytest.mark.parametrize(("family", "name"), [("sd-eps", "negative_prompt"), ("sdxl", "negative_prompt_2")])
def test_negative_prompt_loses_webui_syntax(family: str, name: str, caplog):
    weighted = make_policy(family, guidance_scale=3.0, call_kwargs={name: "(gray, small:1.4)"})
    plain = make_policy(family, guidance_scale=3.0, call_kwargs={name: "gray, small"})
    assert torch.equal(weighted.sample(PROMPTS, SEEDS)[0].latents, plain.sample(PROMPTS, SEEDS)[0].latents)
    assert weighted.runner.call_kwargs[name] == "gray, small"
    weighted.sampler.check_prompts(PROMPTS)
    assert f"{name}: weights are not used" in caplog.text


@pytest.mark.parametrize(
    ("text", "scale", "warning"),
    [("red " * 200, 3.0, "is longer than"), ("red", 1.0, "has no effect")],
    ids=["long", "unguided"],
)
def test_unread_negative_prompt_is_reported(text: str, scale: float, warning: str, caplog):
    make_policy("sd-eps", guidance_scale=scale, call_kwargs={"negative_prompt": text}).sampler.check_prompts(PROMPTS)
    assert f"negative_prompt {warning}" in caplog.text


@pytest.mark.integration
def test_negative_prompt_and_guidance_change_image():
    plain = make_policy("sd-eps", guidance_scale=5.0).sample(PROMPTS, SEEDS)
    policy = make_policy("sd-eps", guidance_scale=5.0, call_kwargs={"negative_prompt": "a blue circle"})
    negative, unguided = policy.sample(PROMPTS, SEEDS), policy.sample(PROMPTS, SEEDS, guidance_scale=1.0)
    assert not torch.equal(plain[0].latents, negative[0].latents)
    assert not torch.equal(unguided[0].latents, negative[0].latents)


def test_variable_length_prompts_are_grouped_and_cached():
    encoded = []

    def encode_prompt(prompt: list[str], device=None):
        """As many rows as letters."""
        encoded.extend(prompt)
        return torch.ones(1, len(prompt[0]), 1), None

    replay = functools.partial(PromptCache(inspect.signature(encode_prompt)).replay, encode_prompt)
    with pytest.raises(RaggedBatchError) as error:
        replay(torch.device("cpu"), ["abc", "a", "xyz"])
    assert error.value.groups == [[0, 2], [1]]
    embeds, mask = replay(torch.device("cpu"), prompt=["abc", "xyz"])
    assert embeds.shape == (2, 3, 1) and mask is None
    assert encoded == ["abc", "a", "xyz"]


def test_variable_length_rows_keep_order():
    runs = []

    def run(rows: list[int]) -> list[str]:
        odd = [i for i, row in enumerate(rows) if row % 2]
        if 0 < len(odd) < len(rows):
            raise RaggedBatchError([[i for i in range(len(rows)) if i not in odd], odd])
        runs.append(rows)
        return [f"row {row}" for row in rows]

    assert run_by_shape(torch.nn.Identity(), run, [3, 0, 1]) == ["row 3", "row 0", "row 1"]
    assert runs == [[0], [3, 1]]


def test_encoder_setting_changes_cache_key():
    def encode_prompt(prompt: list[str], text_encoder_index: int = 0, lora_scale: float | None = None):
        return torch.tensor([[float(text_encoder_index)]])

    replay = functools.partial(PromptCache(inspect.signature(encode_prompt)).replay, encode_prompt)
    assert [replay(torch.device("cpu"), ["a"], index).item() for index in (0, 1, 0, 1)] == [0, 1, 0, 1]


@pytest.mark.integration
def test_distilled_guidance_is_passed_through():
    own, other = make_policy("flux"), make_policy("flux", call_kwargs={"guidance_scale": 1.0})
    x_t, t_B = torch.randn(1, 16, 16), torch.tensor([500.0])
    [(model_output, t, scaled), *_] = record_scheduler_inputs(build("flux"), guidance_scale=1.0)
    predicted = other.predictor.predict(scaled, t.expand(3), PROMPTS)
    torch.testing.assert_close(predicted, model_output, atol=1e-5, rtol=0)
    assert not torch.equal(own.predictor.predict(x_t, t_B, PROMPTS[:1]), other.predictor.predict(x_t, t_B, PROMPTS[:1]))


@pytest.mark.integration
@pytest.mark.parametrize(
    "scheduler",
    [
        DDIMScheduler,
        DDPMScheduler,
        EulerDiscreteScheduler,
        EulerAncestralDiscreteScheduler,
        DPMSolverMultistepScheduler,
    ],
)
def test_any_scheduler_preserves_latents_seed_and_loss(scheduler):
    policy = make_policy("sd-eps")
    pipeline = build("sd-eps")
    pipeline.scheduler = scheduler.from_config(pipeline.scheduler.config)
    other = DiffusionPolicy(
        pipeline, AdapterConfig(rank=2, targets="attention"), num_inference_steps=3, guidance_scale=1.0
    )
    samples = other.sample(PROMPTS, SEEDS)
    for sample in samples:
        assert (decode(pipeline, sample.latents) - sample.image / 255).abs().max() <= 1 / 255
    torch.manual_seed(0)  # noise within the steps comes from the sample's seed as well
    [alone] = other.sample(PROMPTS[1:2], SEEDS[1:2])
    torch.testing.assert_close(alone.latents, samples[1].latents, atol=1e-4, rtol=1e-4)

    noise = other.draw_noise(samples, torch.Generator().manual_seed(0))
    torch.testing.assert_close(
        other.per_sample_loss(samples, noise), policy.per_sample_loss(samples, noise), atol=1e-5, rtol=1e-5
    )


@pytest.mark.integration
def test_replay_handles_scheduler_input_scaling():
    pipelines = [build("sd-eps"), build("sd-eps")]
    for pipeline in pipelines:
        pipeline.scheduler = EulerDiscreteScheduler.from_config(pipeline.scheduler.config)
    policy = DiffusionPolicy(pipelines[0], guidance_scale=1.0)
    for model_output, t, x_t in record_scheduler_inputs(pipelines[1], guidance_scale=1.0):
        predicted = policy.predictor.predict(x_t, t.expand(3), PROMPTS)
        torch.testing.assert_close(predicted, model_output, atol=1e-5, rtol=0)


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd-eps", "sdxl", "sd3"])
def test_custom_size_samples_and_trains(family: str):
    policy = make_policy(family, call_kwargs={"height": 16, "width": 32})
    assert policy.output_encoder.sizes == [(16, 32)]
    samples, noise = make_batch(policy)
    assert samples[0].image.shape == (3, 16, 32) and samples[0].latents.shape == (4, 8, 16)
    assert torch.isfinite(policy.per_sample_loss(samples, noise)).all()


@pytest.mark.integration
@each_kind
def test_pass_count_equals_denoiser_rows(family: str):
    policy = make_policy(family)
    samples, noise = make_batch(policy)
    assert policy.passes == 3 * 2  # prompts x steps
    policy.per_sample_loss(samples, noise)
    assert policy.passes == 3 * 2 + 3 * 3  # there and back
    with torch.no_grad():
        policy.per_sample_loss(samples, noise)
    assert policy.passes == 3 * 2 + 3 * 3 + 3
    policy.sample(PROMPTS, SEEDS, guidance_scale=3.0)
    assert policy.passes == 3 * 2 + 3 * 3 + 3 + 3 * 2 * 2


@pytest.mark.integration
@pytest.mark.parametrize("family", ["sd-eps", "sdxl", "sd3"])
def test_bf16_base_trains_fp32_lora(family: str):
    pipeline = build(family).to(torch.bfloat16)
    policy = DiffusionPolicy(
        pipeline, AdapterConfig(rank=2, targets="attention"), num_inference_steps=2, precision="bf16"
    )
    assert {p.dtype for p in policy.parameters()} == {torch.float32}
    samples, noise = make_batch(policy)
    loss_B = policy.per_sample_loss(samples, noise)
    loss_B.sum().backward()
    assert loss_B.dtype == torch.float32 and torch.isfinite(loss_B).all()
    assert all(torch.isfinite(p.grad).all() for p in policy.parameters())


# -- invalid samples and errors ----------------------------------------------------------------------------------------


def test_black_image_is_flagged():
    policy = make_policy("sd-eps")
    policy.pipeline.vae.decoder.conv_out.weight.data.zero_()
    policy.pipeline.vae.decoder.conv_out.bias.data.fill_(-1.0)
    assert [sample.invalid_reason for sample in policy.sample(PROMPTS, SEEDS)] == ["black image"] * 3


def test_nonfinite_latents_are_flagged():
    policy = make_policy("sd-eps")
    policy.pipeline.unet.conv_out.bias.data[0] = math.nan
    assert policy.sample(PROMPTS[:1], SEEDS[:1])[0].invalid_reason == "latents that are not finite"


@pytest.mark.integration
def test_nonlinear_guidance_is_rejected_where_formula_is_needed():
    policy = make_policy("sd-eps", call_kwargs={"guidance_rescale": 0.7})
    x_t = torch.stack([sample.latents for sample in policy.sample(PROMPTS, SEEDS)])
    t_B = torch.full((3,), 500)
    with pytest.raises(ConfigError, match="guidance_rescale: 0"):
        policy.predictor.predict_guided(x_t, t_B, PROMPTS, 4.0)
    plain = make_policy("sd-eps")
    plain.predictor.predict_guided(x_t, t_B, PROMPTS, 4.0)
    assert plain.passes == 3 * 2 * 3  # both branches with gradients; the check is not counted


@pytest.mark.integration
def test_pipeline_with_lora_is_rejected():
    policy = make_policy("sd-eps")
    with pytest.raises(ConfigError, match="already carries the adapter 'raftdiff'.*unload_lora_weights"):
        DiffusionPolicy(policy.pipeline)
    pipeline = build("sd-eps")
    pipeline.unet.add_adapter(LoraConfig(target_modules=["to_q"]), adapter_name="style")
    assert not remove_policy_lora(pipeline)
    with pytest.raises(ConfigError, match="already carries the adapter 'style'"):
        DiffusionPolicy(pipeline)


@pytest.mark.integration
def test_second_alignment_starts_from_base(tmp_path: Path, caplog):
    pipe = build("sd-eps")
    base = {name: p.clone() for name, p in pipe.unet.named_parameters()}
    settings = {
        "output": str(tmp_path),
        "rounds": 1,
        "sampling": {"samples_per_prompt": 2, "num_inference_steps": 1, "guidance_scale": 1.0},
        "training": {"steps": 1, "learning_rate": 0.1},
        "adapter": {"rank": 2},
        "evaluation": {"seeds_per_prompt": 2},
        "tracker": "none",
    }
    for name in ("first", "second"):
        align(pipe, ["a red circle"], redness, name=name, **settings)
    assert read_exported_adapter(tmp_path / "first") == read_exported_adapter(tmp_path / "second")
    pipe.unload_lora_weights()
    assert all(torch.equal(p, base[name]) for name, p in pipe.unet.named_parameters())


@pytest.mark.integration
@pytest.mark.parametrize("adapter", [{"rank": 2}, {"rank": 2, "text_encoders": True}, {"method": "full"}])
def test_pipeline_with_deleted_adapter_trains_like_a_new_one(adapter, tmp_path: Path):
    used = build("sd-eps")
    used.unet.add_adapter(LoraConfig(r=2, target_modules=["to_q", "conv1"]), adapter_name="old")
    used.text_encoder.add_adapter(LoraConfig(r=2, target_modules=["q_proj", "fc1"]), adapter_name="old")
    used.delete_adapters("old")
    settings = {
        "output": str(tmp_path),
        "rounds": 1,
        "sampling": {"samples_per_prompt": 2, "num_inference_steps": 1, "guidance_scale": 1.0},
        "training": {"steps": 1, "learning_rate": 0.1},
        "evaluation": {"seeds_per_prompt": 1, "max_final_seeds": 0, "other_prompts": []},
        "adapter": adapter,
        "tracker": "none",
    }
    weights = []
    for name, pipe in {"used": used, "new": build("sd-eps")}.items():
        result = raftdiff.align(pipe, ["a red circle"], redness, name=name, **settings)
        assert result.notes == ()
        weights.append(load_file(next(result.lora_path.rglob("*.safetensors"))))
    torch.testing.assert_close(*weights)


def test_lora_loads_into_pipeline_with_deleted_adapter(tmp_path: Path):
    policy = DiffusionPolicy(build("sd-eps"), AdapterConfig(rank=2))
    for parameter in policy.parameters():
        parameter.data += 0.1
    policy.export(tmp_path)
    policy.pipeline.delete_adapters("raftdiff")
    weights = []
    for pipe in (policy.pipeline, build("sd-eps")):
        raftdiff.load_lora(pipe, tmp_path)
        weights.append(list(pipe.unet.parameters()))
    torch.testing.assert_close(*weights)


def build_with_safety_checker():
    """Build Stable Diffusion with a safety checker that rejects every image."""
    vision = CLIPVisionConfig(
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=1,
        image_size=16,
        patch_size=8,
        projection_dim=8,
    )
    checker = StableDiffusionSafetyChecker(CLIPConfig(vision_config=vision.to_dict(), projection_dim=8))
    checker.concept_embeds_weights.data.fill_(-2.0)  # any likeness to an unsafe concept is enough
    pipeline = build("sd-eps")
    pipeline.register_modules(
        safety_checker=checker,
        feature_extractor=CLIPImageProcessor(size={"shortest_edge": 16}, crop_size={"height": 16, "width": 16}),
    )
    return pipeline


@pytest.mark.integration
def test_safety_checker_blackout_is_flagged():
    policy = DiffusionPolicy(build_with_safety_checker(), num_inference_steps=1, guidance_scale=1.0)
    assert [s.invalid_reason for s in policy.sample(PROMPTS, SEEDS)] == ["blacked out by the safety checker"] * 3


@pytest.mark.integration
@pytest.mark.parametrize("noisings", [0, 2], ids=["refl", "draft-lv"])
def test_one_step_rollout_skips_safety_checker(noisings: int):
    plain = make_policy("sd-eps")
    policy = DiffusionPolicy(build_with_safety_checker(), num_inference_steps=2, guidance_scale=1.0)
    samples = plain.sample(PROMPTS[:1], SEEDS[:1])
    images, _ = policy.one_step_rollout(samples, torch.tensor([1]), noisings=noisings)
    expected, _ = plain.one_step_rollout(samples, torch.tensor([1]), noisings=noisings)
    assert images.requires_grad
    assert_same(images, expected)


@pytest.mark.integration
def test_samples_and_rollouts_have_no_watermark():
    class Watermarker:
        """Goes through NumPy like diffusers' own, which leaves images below 256 pixels unchanged."""

        def apply_watermark(self, images: torch.Tensor) -> torch.Tensor:
            return torch.from_numpy(images.numpy() + 0.1)

    policy = make_policy("sdxl")
    [expected] = policy.sample(PROMPTS[:1], SEEDS[:1])
    policy.pipeline.watermark = Watermarker()
    [sample] = policy.sample(PROMPTS[:1], SEEDS[:1])
    assert_same(sample.image, expected.image)
    for rollout in (policy.rollout, policy.one_step_rollout):
        images, _ = rollout([sample], torch.tensor([1]))
        assert images.requires_grad
    assert isinstance(policy.pipeline.watermark, Watermarker)


def test_pipeline_that_is_not_text_to_image_is_rejected():
    unet = UNet2DModel(
        sample_size=8,
        block_out_channels=(8,),
        norm_num_groups=4,
        down_block_types=("DownBlock2D",),
        up_block_types=("UpBlock2D",),
    )
    with pytest.raises(ConfigError, match="ConsistencyModelPipeline is not a text-to-image"):
        DiffusionPolicy(ConsistencyModelPipeline(unet, CMStochasticIterativeScheduler()))


def test_unknown_lora_target_error_lists_layers():
    with pytest.raises(ConfigError, match=r"no layer is called \['to_quack'\].*to_q"):
        make_policy("sd-eps", AdapterConfig(targets=["to_quack"]))


def test_lora_targets_are_whole_layer_names():
    unet = build("sd-eps").unet
    attention, linear, everything = (set(find_target_modules(unet, t)) for t in ("attention", "linear", "all"))
    assert attention < linear < everything
    assert {name.rsplit(".", 1)[-1] for name in attention} == {"to_q", "to_k", "to_v", "0"}
    assert "mid_block.resnets.0.conv1" in everything - linear
    assert "mid_block.resnets.0.time_emb_proj" in linear
    assert set(find_target_modules(unet, ["attn2.to_k"])) == {name for name in attention if name.endswith("attn2.to_k")}


def test_sample_without_latents_is_rejected():
    policy, samples = make_policy("sd-eps"), [Sample(id="x", prompt=PROMPTS[0], seed=0)]
    noise = policy.draw_noise(samples, torch.Generator())
    with pytest.raises(DataError, match="sample x has no latents"):
        policy.per_sample_loss(samples, noise)


# -- your own images ---------------------------------------------------------------------------------------------------


@pytest.mark.integration
def test_full_fine_tuning_samples_from_base_in_16_bits():
    """Its denoiser is in fp32 and its VAE is not."""
    policy = DiffusionPolicy(build("sd-eps").to(torch.bfloat16), AdapterConfig(method="full"), call_kwargs=SIZE)
    [sample] = policy.sample(PROMPTS[:1], [0])
    assert sample.image is not None and policy.pipeline.vae.dtype == torch.bfloat16


@pytest.mark.integration
@pytest.mark.parametrize("overflows", [True, False])
def test_fp16_vae_is_upcast_unless_fp16_safe(overflows: bool):
    pipeline, given = build("sd-eps").to(torch.float16), []
    pipeline.vae.register_to_config(force_upcast=overflows)
    policy = DiffusionPolicy(pipeline, call_kwargs=SIZE, num_inference_steps=1, guidance_scale=1.0)
    for part in (pipeline.vae.decoder, pipeline.vae.encoder):
        part.register_forward_pre_hook(lambda _, args: given.append(args[0].dtype))
    [sample] = policy.sample(PROMPTS[:1], [0])
    policy.output_encoder.encode(PROMPTS[:1], [sample.image])
    assert given == [torch.float32 if overflows else torch.float16] * 2 and pipeline.vae.dtype == torch.float16


@pytest.mark.integration
def test_decode_oom_does_not_repeat_denoising(monkeypatch):
    policy = make_policy("sd-eps", batch_size=5)
    expected = policy.sample(PROMPTS[:1] * 5, range(5))
    passes, decode, decoded = policy.passes, policy.pipeline.vae.decode, []

    def small(latents, *args, **kwargs):
        if len(latents) > 2:
            raise torch.OutOfMemoryError("no room")
        decoded.append(len(latents))
        return decode(latents, *args, **kwargs)

    monkeypatch.setattr(policy.pipeline.vae, "decode", small)
    found = policy.sample(PROMPTS[:1] * 5, range(5))
    assert decoded == [2, 1, 2] and policy.passes == 2 * passes and policy.sampler.batch_size == 5
    for one, other in zip(expected, found, strict=True):
        assert (one.image.int() - other.image.int()).abs().max() <= 1


def test_user_image_of_wrong_size_is_rejected():
    with pytest.raises(ConfigError, match=r"cannot generate images of 20x16 pixels \(`height` and `width` have to be"):
        make_policy("sd-eps").output_encoder.encode(PROMPTS[:1], [torch.zeros(3, 16, 20, dtype=torch.uint8)])


@pytest.mark.integration
def test_user_image_is_encoded_in_decode_dtype():
    image = (torch.rand(3, 16, 16, generator=torch.Generator().manual_seed(0)) * 255).to(torch.uint8)
    policy = DiffusionPolicy(build("sdxl").to(torch.float16), call_kwargs=SIZE)  # whose VAE overflows in fp16
    given = []
    policy.pipeline.vae.encoder.register_forward_pre_hook(lambda _, args: given.append(args[0].dtype))
    [sample] = policy.output_encoder.encode(PROMPTS[:1], [image])
    assert given == [torch.float32] and policy.pipeline.vae.dtype == torch.float16
    [expected] = make_policy("sdxl").output_encoder.encode(PROMPTS[:1], [image])
    torch.testing.assert_close(sample.latents, expected.latents, atol=1e-2, rtol=0)


def test_casting_the_vae_for_user_images_logs_no_warning(monkeypatch):
    pipeline = build("sd-eps").to(torch.float16)
    pipeline.vae.register_to_config(force_upcast=True)
    policy = DiffusionPolicy(pipeline, call_kwargs=SIZE)
    warnings = []
    monkeypatch.setattr("diffusers.models.modeling_utils.logger.warning", warnings.append)
    policy.output_encoder.encode(PROMPTS[:1], [torch.zeros(3, 16, 16, dtype=torch.uint8)])
    assert warnings == []


def test_image_encoding_is_batched_and_batch_invariant():
    policy, sizes = make_policy("sd-eps", batch_size=2), []
    policy.pipeline.vae.encoder.register_forward_pre_hook(lambda _, args: sizes.append(len(args[0])))
    images = [torch.full((3, 16, 16), shade, dtype=torch.uint8) for shade in (0, 90, 255)]
    together = policy.output_encoder.encode(PROMPTS[:3], images)
    assert sizes == [2, 1]
    for prompt, image, sample in zip(PROMPTS, images, together, strict=False):
        [alone] = policy.output_encoder.encode([prompt], [image])
        assert sample.id == alone.id and sample.prompt == prompt and torch.equal(sample.image, image)
        torch.testing.assert_close(sample.latents, alone.latents, atol=1e-5, rtol=0)


def test_latent_layout_is_inferred_from_numbered_latents():
    numbered = LatentLayout.make_probe_latents(torch.Size([2, 3]))
    decoded = 2.0 * numbered.flip(-1).transpose(1, 2) + 5.0  # turned, transposed, scaled and shifted
    layout = LatentLayout(torch.Size([2, 3]), decoded)
    latents = torch.tensor([[1.0, 2.0, 3.0], [4.0, 5.0, 6.0]])
    assert torch.equal(layout.to_denoiser_latents(2.0 * latents.flip(-1).T + 5.0), latents)
    with pytest.raises(ConfigError, match="value by value"):
        LatentLayout(torch.Size([2, 3]), decoded.roll(1, 2) + decoded)


# -- the training error ------------------------------------------------------------------------------------------------


def compute_alphas_cumprod(t: int) -> float:
    """Of the tiny models' schedule: the square roots of beta grow linearly from .00085 to .012 (each squared)."""
    low, high = 0.00085**0.5, 0.012**0.5
    return math.prod(1 - (low + (high - low) * i / 999) ** 2 for i in range(t + 1))


@pytest.mark.parametrize("prediction", ["epsilon", "v_prediction", "sample"])
def test_noised_latents_and_targets_match_closed_form(prediction: str):
    schedule = NoiseSchedule(tiny_models.make_ddim_scheduler(prediction))
    x0, noise = torch.tensor([[2.0, -1.0], [0.5, 3.0]]), torch.tensor([[0.3, 1.0], [-2.0, 0.1]])
    x_t, target = schedule.diffuse(x0, noise, torch.tensor([10, 700]))
    for i, t in enumerate((10, 700)):
        signal, spread = math.sqrt(compute_alphas_cumprod(t)), math.sqrt(1 - compute_alphas_cumprod(t))
        expected = {"epsilon": noise[i], "v_prediction": signal * noise[i] - spread * x0[i], "sample": x0[i]}
        torch.testing.assert_close(x_t[i], signal * x0[i] + spread * noise[i], atol=1e-5, rtol=0)
        torch.testing.assert_close(target[i], expected[prediction], atol=1e-5, rtol=0)


def test_flow_matching_interpolates_linearly():
    schedule = NoiseSchedule(FlowMatchEulerDiscreteScheduler(shift=3.0))
    x_t, target = schedule.diffuse(
        torch.tensor([[4.0], [4.0]]), torch.tensor([[-2.0], [-2.0]]), torch.tensor([250, 1e3])
    )
    assert x_t.tolist() == [[2.5], [-2.0]] and target.tolist() == [[-6.0], [-6.0]]
    assert schedule.weight(torch.tensor([250.0]), None) == 1.0


def test_unknown_prediction_type_is_rejected():
    pipeline = build("sd-eps")
    pipeline.scheduler.register_to_config(prediction_type="thin_air")
    with pytest.raises(ConfigError, match="'thin_air' cannot be trained"):
        DiffusionPolicy(pipeline)


@pytest.mark.parametrize("prediction", ["epsilon", "v_prediction"])
def test_min_snr_caps_weight_of_easy_timesteps(prediction: str):
    schedule = NoiseSchedule(tiny_models.make_ddim_scheduler(prediction))
    weights = schedule.weight(torch.tensor([10, 700]), 5.0)
    for weight, t in zip(weights.tolist(), (10, 700), strict=True):
        snr = compute_alphas_cumprod(t) / (1 - compute_alphas_cumprod(t))
        assert weight == pytest.approx(min(snr, 5.0) / (snr if prediction == "epsilon" else snr + 1), rel=1e-4)
    assert schedule.weight(torch.tensor([10]), None) == 1.0


def test_uniform_timesteps_cover_whole_schedule():
    quantile_B = torch.tensor([0.0, 0.25, 0.9999])
    discrete = NoiseSchedule(tiny_models.make_ddim_scheduler("epsilon")).timesteps(quantile_B, "uniform")
    assert discrete.tolist() == [0, 250, 999]
    flow = NoiseSchedule(FlowMatchEulerDiscreteScheduler()).timesteps(quantile_B, "uniform")
    assert flow.tolist() == pytest.approx([1.0, 250.0, 999.9])


def test_logit_normal_timesteps_match_quantiles():
    quantile_B = torch.tensor([0.158655, 0.5, 0.841345])  # of a normal: -1, 0 and 1 deviations
    flow = NoiseSchedule(FlowMatchEulerDiscreteScheduler()).timesteps(quantile_B, "logit-normal")
    assert flow.tolist() == pytest.approx([268.94, 500.0, 731.06], abs=0.01)
    discrete = NoiseSchedule(tiny_models.make_ddim_scheduler("epsilon")).timesteps(quantile_B, "logit-normal")
    assert discrete.tolist() == [268, 500, 731]


def test_sampler_timesteps_are_drawn_uniformly():
    quantile_B = torch.tensor([0.0, 0.24, 0.25, 0.5, 0.9999])
    discrete = NoiseSchedule(tiny_models.make_ddim_scheduler("epsilon")).sampler_timesteps(
        quantile_B, torch.tensor([751, 501, 251, 1])
    )
    assert discrete.tolist() == [1, 1, 251, 501, 751] and discrete.dtype == torch.long
    flow = NoiseSchedule(FlowMatchEulerDiscreteScheduler()).sampler_timesteps(quantile_B, torch.tensor([1000.0, 750.0]))
    assert flow.tolist() == [750.0, 750.0, 750.0, 1000.0, 1000.0]


def test_sampler_timesteps_follow_configured_steps():
    # "leading" spacing with an offset of 1: 1000 / 4 apart, from 1 on.
    assert list_timesteps(make_policy("sd-eps", timesteps="sampler", num_inference_steps=4)) == [1, 251, 501, 751]
    # Evenly from the shifted 0.001 to 1, and shifted: to 3 s / (1 + 2 s).
    least = 0.003 / 1.002
    sigmas = [least, (least + 1) / 2, 1.0]
    flow = list_timesteps(make_policy("sd3", timesteps="sampler", num_inference_steps=3))
    assert flow == pytest.approx([1000 * 3 * sigma / (1 + 2 * sigma) for sigma in sigmas], rel=1e-5)


def list_timesteps(policy: DiffusionPolicy) -> list[float]:
    """All timesteps that training takes, in rising order."""
    torch.manual_seed(0)
    before, scheduler = torch.get_rng_state(), policy.pipeline.scheduler
    t_N = policy._get_timesteps(torch.linspace(0, 0.999, 50), ())
    assert torch.equal(torch.get_rng_state(), before) and policy.pipeline.scheduler is scheduler
    assert policy.passes == 0
    return t_N.unique().tolist()


@pytest.mark.parametrize(
    ("scheduler", "changes", "timesteps"),
    [
        (DDIMScheduler, {}, "uniform"),
        (LCMScheduler, {}, "sampler"),
        (DDIMScheduler, {"timestep_spacing": "trailing"}, "sampler"),
        # With nothing of the signal left at the end of the schedule, any model may be sampled from there.
        (DDIMScheduler, {"timestep_spacing": "trailing", "rescale_betas_zero_snr": True}, "uniform"),
        (DDIMScheduler, {"timestep_spacing": "trailing", "beta_schedule": "squaredcos_cap_v2"}, "uniform"),
    ],
)
def test_distilled_model_is_detected_by_scheduler(scheduler, changes, timesteps: str, caplog):
    pipeline = build("sd-eps")
    pipeline.scheduler = scheduler.from_config(pipeline.scheduler.config, **changes)
    with caplog.at_level(logging.INFO, logger="raftdiff"):
        assert DiffusionPolicy(pipeline).timesteps == timesteps
    assert ("distilled" in caplog.text) == (timesteps == "sampler")


@pytest.mark.parametrize("steps", [{"num_inference_steps": 3}, {"num_inference_steps": 2, "rollout_steps": 1}])
def test_steps_conflicting_with_explicit_timesteps_are_rejected(steps: dict[str, int]):
    call = {"timesteps": [900, 300]}
    DiffusionPolicy(build("sd-eps"), call_kwargs=call, num_inference_steps=2)
    with pytest.raises(
        ConfigError, match=r"model\.call_kwargs names 2 timesteps, .*: take 2 steps, or remove the timesteps"
    ):
        DiffusionPolicy(build("sd-eps"), call_kwargs=call, **steps)


@pytest.mark.integration
def test_noise_draw_depends_only_on_generator():
    policy = make_policy("sd-eps", caption_dropout=0.5)
    samples = policy.sample(PROMPTS, SEEDS)
    first, second = (policy.draw_noise(samples, torch.Generator().manual_seed(3)) for _ in range(2))
    assert torch.equal(first.eps, second.eps) and torch.equal(first.quantile_B, second.quantile_B)
    many = policy.draw_noise(samples * 200, torch.Generator().manual_seed(3))
    assert abs(many.dropped_B.float().mean() - 0.5) < 0.1
    assert not make_policy("sd-eps").draw_noise(samples * 10, torch.Generator()).dropped_B.any()


@pytest.mark.integration
@each_kind
@pytest.mark.parametrize("negative", [None, "a blue circle"])
def test_prompt_dropout_matches_formula(family: str, negative: str | None):
    call = {} if negative is None else {"negative_prompt": negative}
    policy = make_policy(family, call_kwargs=call)
    samples, noise = make_batch(policy)
    noise = TrainingNoise(eps=noise.eps, quantile_B=noise.quantile_B, dropped_B=torch.tensor([False, True, False]))
    x0 = torch.stack([s.latents for s in samples])
    t_B = policy.schedule.timesteps(noise.quantile_B, "uniform")
    x_t, target = policy.schedule.diffuse(x0, noise.eps, t_B)
    with torch.no_grad():
        with_prompt = policy.predictor.predict(x_t, t_B, PROMPTS)
        without = policy.predictor.predict(x_t, t_B, [UnconditionalPrompt()] * 3)
        empty = policy.predictor.predict(x_t, t_B, [EMPTY_PROMPT] * 3) if negative else without
        with_prompt[1] = empty[1]
        expected_B = (with_prompt - target).square().flatten(1).mean(1)
        torch.testing.assert_close(policy.per_sample_loss(samples, noise), expected_B, atol=1e-6, rtol=1e-5)
