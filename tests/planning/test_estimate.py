"""Time and memory computed from architectures: against published figures, and against real passes on the CPU."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest
import torch
import torch.utils.checkpoint
from diffusers import AutoencoderKL
from peft import LoraConfig, inject_adapter_in_model

from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.prompt_check import PROMPT_CHECK_MODELS
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import load_preset, parse_config
from raftdiff.config.schema import AdapterConfig, ModelConfig, RewardConfig
from raftdiff.pipelines.diffusion.patches import checkpoint_by_layer
from raftdiff.pipelines.lora.layers import merge_in_forward
from raftdiff.planning.architecture import KNOWN_ARCHITECTURES, build_meta_components, make_denoiser_inputs
from raftdiff.planning.cost import CostCounter, fake_gpu, materialize_weights, measure_blocks, measure_forward
from raftdiff.planning.estimate import PROCESS_BYTES, ResourceEstimate, estimate_resources
from raftdiff.planning.gpus import find_gpu
from raftdiff.planning.host import HostCosts
from raftdiff.planning.planner import plan_run
from raftdiff.planning.profile import Kernel, ModelProfile, PassCost
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.planning.summary import describe_memory_shortage
from support import tiny_models
from tools.simulated_gpu.dry_run.hub import write_hub

SDXL = "stabilityai/stable-diffusion-xl-base-1.0"
FLUX = "black-forest-labs/FLUX.1-dev"
DENOISERS = {  # millions of parameters that the models' authors or their files state
    "stable-diffusion-v1-5/stable-diffusion-v1-5": 860,
    SDXL: 2567,
    "stabilityai/stable-diffusion-3.5-medium": 2243,
    "black-forest-labs/FLUX.1-dev": 11901,
    "Tongyi-MAI/Z-Image": 6155,
    "Qwen/Qwen-Image": 20430,
    "black-forest-labs/FLUX.2-klein-4B": 3876,
    "krea/Krea-2-Raw": 12820,
    "circlestone-labs/Anima-Base-v1.0-Diffusers": 1956,
}


def pick_denoiser(parts: dict[str, torch.nn.Module]) -> Any:
    return parts["unet"] if "unet" in parts else parts["transformer"]


@pytest.mark.parametrize("path", [path for path in KNOWN_ARCHITECTURES if "/" in path])
@pytest.mark.slow
def test_published_architectures_have_their_published_size(path):
    denoiser = pick_denoiser(build_meta_components(ModelConfig(path=path)) or {})
    assert round(sum(p.numel() for p in denoiser.parameters()) / 1e6) == DENOISERS[path]


@pytest.mark.slow
def test_downloaded_model_keeps_its_safety_checker(tmp_path):
    write_hub(tmp_path)
    [folder] = tmp_path.glob("*stable-diffusion-v1-5/snapshots/*")
    components = build_meta_components(ModelConfig(path=str(folder))) or {}
    assert round(sum(p.numel() for p in components["safety_checker"].parameters()) / 1e6) == 303


@pytest.mark.slow
@pytest.mark.parametrize(("path", "published_s"), [(SDXL, 0.059), (FLUX, 0.59)])
def test_pass_latency_matches_published_value(path, published_s):
    """1024 pixels on an RTX 4090 without a LoRA, from the READMEs of onediff and flux-fp8-api."""
    denoiser = pick_denoiser(build_meta_components(ModelConfig(path=path)) or {})
    gpu = find_gpu("RTX 4090")
    with fake_gpu(torch.bfloat16):
        materialize_weights(torch.nn.Module.to(denoiser, torch.bfloat16))
        row = measure_blocks(denoiser, partial(denoiser, **make_denoiser_inputs(denoiser, 1024, 1024)))
    seconds = row.seconds(gpu.efficiency * gpu.flops_per_s, gpu.efficiency * gpu.bytes_per_s)
    assert seconds == pytest.approx(published_s, rel=0.15)


@pytest.mark.integration
def test_activations_are_the_same_with_a_torch_that_has_no_cuda(monkeypatch):
    def measure_activations() -> int:
        denoiser = pick_denoiser(tiny_models.FAMILIES["sdxl"]().components)
        torch.nn.Module.to(denoiser, torch.bfloat16)
        with fake_gpu(torch.bfloat16) as device_type, torch.autocast(device_type, torch.bfloat16):
            materialize_weights(denoiser)
            denoise = partial(denoiser, **make_denoiser_inputs(denoiser, 256, 256))
            return measure_blocks(denoiser, denoise).peak_with_gradients

    expected = measure_activations()
    monkeypatch.setattr(torch.backends.cuda, "is_built", lambda: False)
    assert measure_activations() == pytest.approx(expected, rel=0.03)


@pytest.mark.integration
def test_memory_of_sdxl_is_a_little_above_that_measured_on_an_h200():
    plan = plan_run(load_preset("sdxl-taste"), gpu="H200")
    assert (plan.config.model.gradient_checkpointing, plan.config.training.micro_batch_size) == (False, 4)
    assert 1 < plan.speed.peak_bytes / 68.5e9 < 1.1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("preset", "eager_s", "compiled_s"), [("sdxl-taste", 0.0166, 0.0149), ("sd3-pickscore", 0.0092, 0.0050)]
)
def test_sampling_matches_passes_measured_on_an_h200(preset, eager_s, compiled_s):
    plan = plan_run(load_preset(preset), gpu="H200")
    estimate = estimate_resources(plan.config, plan.algorithm)
    gpu = find_gpu("H200")
    assert estimate.sampling_seconds(gpu) == pytest.approx(eager_s, rel=0.15)
    assert replace(estimate, compiles_sampling=True).sampling_seconds(gpu) == pytest.approx(compiled_s, rel=0.15)


def test_batch_shares_the_merge_of_a_lora():
    model = torch.nn.Sequential(torch.nn.Linear(8, 8, bias=False, dtype=torch.bfloat16))
    inject_adapter_in_model(LoraConfig(r=2, target_modules=["0"]), model)
    with merge_in_forward(model):
        cost = measure_forward(partial(model, torch.zeros(1, 16, 8, dtype=torch.bfloat16)))
    # BA takes 2 * 8 * 2 * 8 FLOPs, and the layer 2 * 16 * 8 * 8 for each row.
    assert cost.seconds(1, torch.inf, batch_size=4) == 256 / 4 + 2048


@pytest.mark.parametrize(("guidance_scale", "num_rows"), [(0, 1), (1, 1), (5, 2), (None, 2)])
def test_only_guidance_doubles_the_activations_of_sampling(guidance_scale, num_rows):
    costs = dict.fromkeys(("sampling", "training", "reference", "decoding"), PassCost(kernels=[], peak=100))
    sizes = {"trained_parameters": 1, "num_pixels": 1, "num_tile_pixels": 1, "num_latent_values": 1}
    profile = ModelProfile(components={}, is_unet=True, num_decodes_with_gradients=3, **sizes, **costs)
    settings = {"model": {"path": SDXL}, "rewards": ["jpeg"], "sampling": {"guidance_scale": guidance_scale}}
    config = parse_config(settings, where="test")
    estimate = ResourceEstimate(config=config, algorithm=build_algorithm(config), profile=profile)
    assert estimate.activations["denoise"] == 100 * num_rows


def test_times_match_hand_computed_values():
    gpu = replace(find_gpu("RTX 4090"), flops_per_s=1, efficiency=1)
    seconds_by_pass = {"sampling": 2, "training": 7, "reference": 3, "decoding": 11}
    costs = {name: PassCost(kernels=[Kernel(flops, 0, False)], peak=0) for name, flops in seconds_by_pass.items()}
    sizes = {"trained_parameters": 1, "num_pixels": 2_000_000, "num_tile_pixels": 1, "num_latent_values": 1}
    profile = ModelProfile(components={}, is_unet=True, num_decodes_with_gradients=3, **sizes, **costs)
    settings = {
        "model": {"path": SDXL, "gradient_checkpointing": True},
        "rewards": ["jpeg", "image-stats"],  # without models
        "sampling": {"batch_size": 4},
        "training": {"optimizer": "adamw", "micro_batch_size": 8},
        "evaluation": {"held_out_rewards": [{"name": "jpeg", "label": "size"}]},
    }
    config = parse_config(settings, where="test")
    host = HostCosts(write=20, store=1, read=2, resize=3, signature=4, tracker=5)
    estimate = ResourceEstimate(config=config, algorithm=build_algorithm(config), profile=profile, host=host)
    assert estimate.seconds(gpu, {"sample": 10, "evaluate": 20, "train": 4, "log-ratio": 2, "judge": 8}) == {
        "sample": 2 * 20,  # writing two megapixels takes longer than the GPU's 10 * 2 + 11
        "score": 0,
        "train": 3 * 7 + (7 + 3) / 2,  # the loser of a pair takes a pass of the old policy and one of the reference
        "evaluate": 20 * 2 + 11 + 2 * (1 + 2 + 4),
        "log-ratio": 7 + 3,
        "judge": 8 * 7,
    }
    assert estimate.pass_seconds(gpu) == {"train": 7, "curvature": 7, "drift": 7}
    assert estimate.fixed_seconds == {"evaluate": 4 * 2 * 20 + 2 * 5, "final": 2 * 4 * 2 * 20}

    check = RewardConfig(name="clip", options={"model": PROMPT_CHECK_MODELS[0]})
    checked = replace(estimate, host=replace(host, prompt_check=6), prompt_check=check)
    passes = {"sample": 10, "evaluate": 20, "train": 4}
    unchecked_s = estimate.seconds(gpu, passes)["evaluate"]
    assert checked.seconds(replace(gpu, memory=8e9), passes)["evaluate"] == unchecked_s + 6 + 2 * 3  # on the CPU
    assert checked.memory(8e9) == estimate.memory(8e9)
    assert checked.seconds(gpu, passes)["evaluate"] == unchecked_s
    assert checked.memory(24e9)["score"] - estimate.memory(24e9)["score"] == pytest.approx(4 * 203e6)
    assert checked.host_memory(24e9) - estimate.host_memory(24e9) == pytest.approx(4 * 203e6)
    assert checked.disk["model"] - estimate.disk["model"] == pytest.approx(4 * 203e6)


def estimate_training_seconds(model: dict[str, Any], rank: int, batch_size: int) -> float:
    """Return the training time per image on an RTX 4090, with gradient checkpointing."""
    model = model | {"gradient_checkpointing": True}
    adapter = {"rank": rank, "targets": "attention"}  # as in the published runs
    algorithm = {"name": "raft", "options": {"baseline": False}}
    resources = compute_estimate(model, adapter=adapter, algorithm=algorithm, training={"batch_size": batch_size})
    return resources.seconds(find_gpu("RTX 4090"), {"sample": 0, "evaluate": 0, "train": 3})["train"]


@pytest.mark.slow
def test_flux_training_time_matches_published_value():
    """From the Hugging Face blog post on QLoRA for FLUX.1-dev."""
    model = {"path": FLUX, "height": 768, "width": 512, "quantization": "nf4"}
    assert estimate_training_seconds(model, rank=4, batch_size=1) == pytest.approx(0.88, rel=0.2)


@pytest.mark.slow
def test_sdxl_training_at_batch_size_one_is_bound_by_cpu():
    """Users of sd-scripts and SimpleTuner report about 0.5 to 1.3 s."""
    single_s = estimate_training_seconds({}, rank=16, batch_size=1)
    assert 0.5 < single_s < 1.3
    assert estimate_training_seconds({}, rank=16, batch_size=8) < single_s / 2


@pytest.mark.parametrize(("family", "difference"), [("sdxl", 0), ("sd3", 0), ("flux", 512 * 32 * 4)])
def test_activation_memory_matches_real_backward_pass(family, difference):
    """The last block of Flux returns parts of one tensor: the text, which nothing needs, is kept with the image."""
    denoiser: Any = pick_denoiser(tiny_models.FAMILIES[family]().components)
    arguments = make_denoiser_inputs(denoiser, 256, 256)
    kept, work = [], 0
    for checkpoint in (None, partial(torch.utils.checkpoint.checkpoint, use_reentrant=False, preserve_rng_state=False)):
        if checkpoint:
            denoiser.enable_gradient_checkpointing(checkpoint)
        with CostCounter() as real:
            output = denoiser(**arguments)
            kept.append(real.allocated)
        del output
        work = sum(kernel.flops for kernel in real.kernels)
    measured = measure_blocks(denoiser, partial(denoiser, **arguments))
    assert sum(kernel.flops for kernel in measured.kernels) == work
    # The inputs of all blocks count, and a few of them are not needed.
    assert kept[0] <= measured.peak_with_gradients - measured.peak < 1.1 * kept[0]
    assert kept[1] <= measured.peak_with_checkpointing - measured.peak + difference < 1.15 * kept[1]


@pytest.mark.integration
def test_vae_backward_peak_matches_real_pass():
    blocks = {"down_block_types": ["DownEncoderBlock2D"] * 3, "up_block_types": ["UpDecoderBlock2D"] * 3}
    vae = AutoencoderKL(block_out_channels=[32, 64, 64], layers_per_block=2, **blocks).requires_grad_(False)
    decode = partial(vae.decode, torch.zeros(1, 4, 16, 16, requires_grad=True))
    peaks = []
    gradients = []
    for checkpoint_function in (None, checkpoint_by_layer):
        vae.enable_gradient_checkpointing(checkpoint_function)
        with CostCounter() as real:
            gradients += torch.autograd.grad(decode().sample.sum(), decode.args)
        peaks.append(real.peak)
    by_block, by_layer = peaks
    assert by_layer < 0.75 * by_block and torch.equal(*gradients)
    # The estimate counts the inputs of all layers, although the last are freed before the largest is recomputed.
    assert by_layer <= measure_blocks(vae, decode).peak_with_checkpointing < 1.5 * by_layer


def compute_estimate(model: dict[str, Any], **settings: Any) -> ResourceEstimate:
    config = parse_config({"model": {"path": SDXL, **model}, "rewards": ["clip"], **settings}, where="test")
    found = estimate_resources(config, build_algorithm(config))
    assert found is not None
    return found


@pytest.mark.slow
def test_download_of_z_image_turbo_counts_fp32_transformer():
    base, turbo = (compute_estimate({"path": f"Tongyi-MAI/{name}"}) for name in ("Z-Image", "Z-Image-Turbo"))
    assert turbo.disk["model"] - base.disk["model"] == pytest.approx(33e9 - 21e9, rel=0.05)  # docs/models.md


@pytest.mark.slow
def test_t4_decodes_at_its_fp32_rate():
    estimate = compute_estimate({"path": "stable-diffusion-v1-5/stable-diffusion-v1-5", "dtype": "fp16"})
    gpu = find_gpu("T4")
    flops = sum(kernel.flops for kernel in estimate.profile.decoding.kernels)
    estimate = replace(estimate, host=HostCosts(write=0, store=0))
    assert estimate.seconds(gpu, {"sample": 0, "evaluate": 0, "train": 0})["sample"] > flops / (gpu.efficiency * 8.2e12)


@pytest.mark.slow
def test_plan_counts_merged_lora():
    config = load_preset("sdxl-taste")
    algorithm = build_algorithm(config)
    gpu = find_gpu("RTX 4090")
    quantized = config.model_copy(update={"model": config.model.model_copy(update={"quantization": "int8"})})
    merged = estimate_resources(config, algorithm)
    unmerged = estimate_resources(quantized, algorithm)
    rates = (gpu.flops_per_s, gpu.bytes_per_s)
    num_rows = 2 * 4  # a guided batch, which shares the merge
    ratio = merged.profile.sampling.seconds(*rates, num_rows) / unmerged.profile.sampling.seconds(*rates, num_rows)
    assert 0.8 < ratio < 0.95
    profile = merged.profile
    assert profile.reference.seconds(*rates) < profile.training.seconds(*rates)


@pytest.mark.slow
def test_memory_counts_pairs_and_guidance():
    def train(algorithm: str | dict, guidance_scale: float) -> float:
        small = {"path": "stable-diffusion-v1-5/stable-diffusion-v1-5"}
        return compute_estimate(small, algorithm=algorithm, sampling={"guidance_scale": guidance_scale}).activations[
            "train"
        ]

    row = train({"name": "raft", "options": {"baseline": False}}, 5.0)
    assert [train(name, 5.0) for name in ("raft", "rest", "dpo", "policy-gradient")] == [2 * row] * 4
    assert train("policy-gradient", 1.0) == row


@pytest.mark.slow
def test_reward_gradient_memory_counts_all_models_and_vae():
    settings = {"algorithm": "reward-gradient", "prompts": ["a fox"], "sampling": {"guidance_scale": 5.0}}
    found = compute_estimate(
        {"gradient_checkpointing": True, "offload": "none"}, training={"micro_batch_size": 8}, **settings
    )
    assert found.memory(16e9, images=0)["train"] == 1e9 + sum(found.weights.values())
    assert found.activations["train"] > 4 * found.activations["decode"]
    output = {
        gpu: describe_memory_shortage(build_static_plan(found.config, found.algorithm, find_gpu(gpu)))
        for gpu in ("RTX 4080", "RTX 4090")
    }
    assert output["RTX 4080"].startswith("batches of one need about 17")
    assert "batches are halved until they fit" in output["RTX 4090"]
    assert "offload" in output["RTX 4080"]
    assert ["batch_size" in text for text in output.values()] == [False, True]
    without_host = replace(found, host=HostCosts(write=0, store=0))
    vae_alone = without_host.seconds(find_gpu("RTX 4090"), {"sample": 0, "evaluate": 0, "train": 0})
    assert vae_alone["train"] == 3 * vae_alone["sample"] > 0

    offloaded = compute_estimate({"offload": "components"}, evaluation={"held_out_rewards": ["hpsv2.1"]}, **settings)
    expected = 1e9 + sum(found.weights.values()) - found.weights["encoders"]
    assert offloaded.memory(16e9, images=0)["train"] == pytest.approx(expected)
    assert found.swap_seconds(16e9) == 0
    assert offloaded.swap_seconds(16e9) == pytest.approx(2 * 986e6 / 12e9, rel=0.01)  # only the held-out ViT-H moves


@pytest.mark.slow
def test_memory_counts_default_guidance(tmp_path):
    tiny_models.FAMILIES["flux"]().save_pretrained(tmp_path)  # which takes one row for each image by default

    def peak(guidance_scale: float | None) -> float:
        settings = {"model": {"path": str(tmp_path)}, "algorithm": "policy-gradient", "prompts": ["a fox"]}
        config = parse_config(
            settings | {"rewards": ["clip"], "sampling": {"guidance_scale": guidance_scale}}, where=""
        )
        speed = build_static_plan(config, build_algorithm(config), find_gpu("RTX 4090")).speed
        assert speed is not None
        return speed.peak_bytes

    assert peak(None) == peak(1.0) < peak(5.0)


@pytest.mark.slow
def test_memory_is_weights_plus_stage():
    adapter = {"rank": 32, "targets": "attention"}
    found = compute_estimate({"offload": "none", "height": 512, "width": 512}, adapter=adapter)
    assert found.parameters == 46_448_640
    # 2,567 + 84 + 818 million weights and CLIP's in 16 bits, and the libraries. The LoRA has gradients, two moments
    # and a copy from the start of the round.
    weights = 2 * (2567.46e6 + 83.65e6 + 817.72e6 + 428e6) + 20 * found.parameters + 1e9
    assert found.memory(80e9, images=0)["train"] == pytest.approx(weights, rel=1e-4)
    assert found.memory(80e9)["train"] == pytest.approx(weights + 8 * found.activations["train"], rel=1e-4)


@pytest.fixture(scope="module")
def sd3_estimate() -> ResourceEstimate:
    config = load_preset("sd3-pickscore")
    found = estimate_resources(config, build_algorithm(config))
    assert found is not None
    return found.with_settings({"model.offload": "components", "model.gradient_checkpointing": True})


@pytest.mark.slow
def test_host_memory_counts_one_text_encoder_while_it_loads(sd3_estimate):
    assert sd3_estimate.host_memory(24e9) == pytest.approx(PROCESS_BYTES + 2 * 4762e6, rel=0.01)  # T5-XXL in bf16


@pytest.mark.slow
@pytest.mark.parametrize(("room", "expected"), [(0.5, 1), (3.5, 3), (7.5, 4), (20, 8)])
def test_batch_of_eight_is_split_evenly_into_micro_batches_that_fit(sd3_estimate, room, expected):
    weight_bytes = sd3_estimate.memory(24e9, images=0)["train"]
    example_bytes = sd3_estimate.activations["train"]
    gpu_bytes = (weight_bytes + room * example_bytes) / 0.9
    assert sd3_estimate.choose_micro_batch_size(gpu_bytes) == expected
    assert sd3_estimate.memory(gpu_bytes)["train"] == pytest.approx(weight_bytes + expected * example_bytes)


@pytest.mark.slow
def test_disk_counts_downloads_of_rewards(sd3_estimate):
    # The published files of SD 3.5 medium, PickScore and HPS v2.1.
    assert sd3_estimate.disk["model"] == pytest.approx(16e9 + 3.9e9 + 2.0e9, rel=0.03)


@pytest.mark.slow
def test_host_memory_includes_checkpoint_of_full_fine_tune(sd3_estimate):
    parameters = sd3_estimate.profile.components["denoiser"].parameters
    profile = replace(sd3_estimate.profile, trained_parameters=parameters)
    config = resolve(sd3_estimate.config.model_copy(update={"adapter": AdapterConfig(method="full")}))
    estimate = replace(sd3_estimate, config=config, profile=profile)
    estimate = estimate.with_settings({"model.offload": "none"})
    # The weights, two moments, the EMA and the weights from the start of the round, all in fp32.
    assert estimate.host_memory(80e9) == pytest.approx(PROCESS_BYTES + 5 * 4 * parameters)


@pytest.mark.slow
def test_host_memory_includes_reward_model_while_it_loads():
    config = load_preset("sd15-aesthetic")
    estimate = estimate_resources(config, build_algorithm(config))
    assert estimate is not None
    assert estimate.host_memory(24e9) == pytest.approx(PROCESS_BYTES + 4 * 986e6, rel=0.01)  # HPS v2 in fp32
