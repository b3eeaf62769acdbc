"""`align` with the states of a pipeline and of torch that a user may have set. `support.align` checks the restore."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import (
    AutoencoderTiny,
    AutoPipelineForText2Image,
    EulerAncestralDiscreteScheduler,
    FirstBlockCacheConfig,
    FluxPipeline,
    PipelineQuantizationConfig,
    PyramidAttentionBroadcastConfig,
)
from diffusers.hooks import LayerSkipConfig, apply_group_offloading, apply_layer_skip
from peft import LoraConfig, prepare_model_for_kbit_training
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig

from raftdiff.core.errors import ConfigError, RaftdiffError
from raftdiff.data.input_images import open_input_image
from raftdiff.pipelines.diffusion.configuration import unwrap_compiled
from raftdiff.pipelines.lora.lora import list_adapters
from raftdiff.reporting.result import Result
from raftdiff.reward_models.function import DifferentiableFunction
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from support.families import make_pipeline, make_prompts
from support.gpu import (
    CPU,
    GPU,
    NEEDS_GPU,
    align_briefly,
    assert_trained,
    exact,  # noqa: F401
    flatten_trained_weights,
    list_devices,
    measure_redness,
)
from support.marks import mark_slow
from support.rounding import assert_same
from support.tiny_text import make_tiny_language_model

pytestmark = NEEDS_GPU

# The measurements of the trial step are the same for all algorithms.
ALGORITHMS = [
    pytest.param("raft", marks=pytest.mark.verifies),
    pytest.param("grpo", marks=pytest.mark.slow),
    "reward-gradient",
]
SIZE = {"height": 16, "width": 16}


def run(pipeline: Any, output: Path, algorithm: str = "raft", **settings: Any) -> Result:
    model = SIZE | settings.pop("model", {})
    return align_briefly(pipeline, output, ["a red circle"], algorithm=algorithm, model=model, **settings)


def generate(pipeline: Any) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    return pipeline("a red circle", num_inference_steps=2, generator=generator, output_type="pt", **SIZE).images.cpu()


# -- the pipeline ------------------------------------------------------------------------------------------------------


def use_tiny_vae(pipeline: Any) -> None:
    blocks = {"num_encoder_blocks": (1, 1), "num_decoder_blocks": (1, 1)}
    channels = {"encoder_block_out_channels": (8, 8), "decoder_block_out_channels": (8, 8)}
    pipeline.vae = AutoencoderTiny(**blocks, **channels).to(GPU).eval()


def use_stochastic_scheduler(pipeline: Any) -> None:
    pipeline.scheduler = EulerAncestralDiscreteScheduler.from_config(pipeline.scheduler.config)


def compile_unet(pipeline: Any) -> None:
    pipeline.unet = torch.compile(pipeline.unet, backend="eager")


def load_in_inference_mode(pipeline: Any) -> None:
    with torch.inference_mode():
        pipeline.unet = type(pipeline.unet).from_config(pipeline.unet.config).to(GPU)


def broadcast_attention(pipeline: Any) -> None:
    config = PyramidAttentionBroadcastConfig(
        spatial_attention_block_skip_range=2, current_timestep_callback=lambda: 500
    )
    pipeline.transformer.enable_cache(config)


def add_lora(module: torch.nn.Module, target: str) -> None:
    module.add_adapter(LoraConfig(target_modules=[target], init_lora_weights=False), adapter_name="style")


def load_textual_inversion(pipeline: Any) -> None:
    pipeline.tokenizer = copy.deepcopy(pipeline.tokenizer)  # the tiny pipelines share it
    embedding = torch.ones(pipeline.text_encoder.config.hidden_size)
    pipeline.load_textual_inversion({"<style>": embedding})


LEAF_OFFLOAD = {"onload_device": GPU, "offload_type": "leaf_level"}
# For each state: a family, and the function that puts its pipeline into that state.
SUPPORTED_STATES: dict[str, tuple[str, Callable[[Any], object]]] = {
    "model offload": ("sdxl", lambda pipe: pipe.enable_model_cpu_offload()),
    "offloaded text encoder": ("sdxl", lambda pipe: apply_group_offloading(pipe.text_encoder, **LEAF_OFFLOAD)),
    "vae slicing and tiling": ("sdxl", lambda pipe: (pipe.vae.enable_slicing(), pipe.vae.enable_tiling())),
    "attention slicing": ("sd-eps", lambda pipe: pipe.enable_attention_slicing(1)),
    "attention backend": ("flux", lambda pipe: pipe.transformer.set_attention_backend("native")),
    "forward chunking": ("sd3", lambda pipe: pipe.transformer.enable_forward_chunking(dim=1)),
    "channels last": ("sd-eps", lambda pipe: pipe.unet.to(memory_format=torch.channels_last)),
    "gradient checkpointing": ("sd-eps", lambda pipe: pipe.unet.enable_gradient_checkpointing()),
    "compiled": ("sd-eps", compile_unet),
    "tiny vae": ("sd-eps", use_tiny_vae),
    "stochastic scheduler": ("sd-eps", use_stochastic_scheduler),
    "freeu": ("sd-eps", lambda pipe: pipe.enable_freeu(s1=0.9, s2=0.2, b1=1.2, b2=1.4)),
    "training mode": ("sd-eps", lambda pipe: pipe.unet.train()),
    "fp16 weights": ("sd-eps", lambda pipe: pipe.to(torch.float16)),
    "textual inversion": ("sd-eps", load_textual_inversion),
    "text encoder lora": ("sd-eps", lambda pipe: add_lora(pipe.text_encoder, "q_proj")),
}
REJECTED_BY_ALGORITHM = {
    ("model offload", "reward-gradient"): "enable_model_cpu_offload",
    ("stochastic scheduler", "grpo"): "model.scheduler",
}
# As `SUPPORTED_STATES`, with the part of the error that names the cause or the remedy.
REJECTED_STATES: dict[str, tuple[str, Callable[[Any], object], str]] = {
    "sequential offload": ("sdxl", lambda pipe: pipe.enable_sequential_cpu_offload(), "enable_sequential_cpu_offload"),
    "group offload": ("flux", lambda pipe: pipe.transformer.enable_group_offload(**LEAF_OFFLOAD), "group_offload"),
    "layerwise casting": ("flux", lambda pipe: pipe.transformer.enable_layerwise_casting(), "layerwise_casting"),
    "fused qkv": ("sdxl", lambda pipe: pipe.fuse_qkv_projections(), "unfuse_qkv_projections"),
    "fused qkv of flux": ("flux", lambda pipe: pipe.transformer.fuse_qkv_projections(), "unfuse_qkv_projections"),
    "first block cache": ("flux", lambda pipe: pipe.transformer.enable_cache(FirstBlockCacheConfig()), "disable_cache"),
    "attention broadcast": ("flux", broadcast_attention, "disable_cache"),
    "layer skip": ("flux", lambda pipe: apply_layer_skip(pipe.transformer, LayerSkipConfig([0])), "layer_skip"),
    "denoiser lora": ("sd-eps", lambda pipe: add_lora(pipe.unet, "to_q"), "unload_lora_weights"),
    "inference tensors": ("sd-eps", load_in_inference_mode, "inference_mode"),
}


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("state", mark_slow(SUPPORTED_STATES, except_for=("model offload", "fp16 weights")))
def test_supported_state_trains(state: str, algorithm: str, tmp_path: Path):
    family, apply_state = SUPPORTED_STATES[state]
    pipeline = make_pipeline(family).to(GPU)
    apply_state(pipeline)
    if (state, algorithm) in REJECTED_BY_ALGORITHM:
        with pytest.raises(ConfigError, match=REJECTED_BY_ALGORITHM[state, algorithm]):
            run(pipeline, tmp_path, algorithm)
        return
    base_images = generate(pipeline)

    assert_trained(run(pipeline, tmp_path, algorithm))

    assert not torch.equal(generate(pipeline), base_images)
    unwrap_compiled(pipeline)  # diffusers unloads nothing from a compiled model
    pipeline.unload_lora_weights()
    if state != "text encoder lora":  # which is unloaded too
        assert_same(generate(pipeline), base_images)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("state", REJECTED_STATES)
@pytest.mark.slow
# The supported versions of diffusers before 0.44 need this argument of attention broadcast.
@pytest.mark.filterwarnings("ignore:`current_timestep_callback` is deprecated:FutureWarning")
def test_unsupported_state_is_rejected_before_first_round(state: str, algorithm: str, tmp_path: Path):
    family, apply_state, remedy = REJECTED_STATES[state]
    pipeline = make_pipeline(family).to(GPU)
    apply_state(pipeline)
    with pytest.raises(RaftdiffError, match=remedy) as error:
        run(pipeline, tmp_path, algorithm)
    assert "\n" not in str(error.value)
    assert not list(tmp_path.glob("*/samples"))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.slow
def test_pag_is_rejected_and_trains_as_plain_pipeline_if_switched_off(algorithm: str, tmp_path: Path):
    plain = make_pipeline("sd-eps").to(GPU)
    guided = AutoPipelineForText2Image.from_pipe(plain, enable_pag=True, pag_applied_layers="attn1")
    with pytest.raises(ConfigError, match="pag_scale"):
        run(guided, tmp_path, algorithm)
    assert not list(tmp_path.glob("*/samples"))

    result = run(guided, tmp_path, algorithm, model={"call_kwargs": {"pag_scale": 0}})
    expected = run(plain, tmp_path, algorithm)
    assert_same(flatten_trained_weights(result.folder), flatten_trained_weights(expected.folder))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("family", ["sd-ip-adapter", "sd-controlnet"])
@pytest.mark.slow
def test_image_adapter_trains(family: str, algorithm: str, tmp_path: Path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))  # where `align` saves input images
    prompt = make_prompts(family)[0]
    images = {name: open_input_image(image) for name, [image] in prompt.input_images.items()}
    rows = [{"prompt": prompt.text, **images}]
    assert_trained(align_briefly(make_pipeline(family).to(GPU), tmp_path, rows, algorithm=algorithm, model=SIZE))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_pipeline_loaded_in_4_bits_trains(algorithm: str, tmp_path: Path):
    make_pipeline("flux").save_pretrained(tmp_path / "model")
    options = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_compute_dtype": torch.bfloat16}
    quantization = PipelineQuantizationConfig("bitsandbytes_4bit", options, components_to_quantize=["transformer"])
    pipeline = FluxPipeline.from_pretrained(tmp_path / "model", dtype=torch.bfloat16, quantization_config=quantization)
    assert_trained(run(pipeline.to(GPU), tmp_path, algorithm))


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("family", ["flux", "sd3"])  # SD 3's VAE gets another GPU than its transformer
@pytest.mark.slow
def test_pipeline_loaded_with_device_map_trains(family: str, algorithm: str, tmp_path: Path):
    saved = make_pipeline(family)
    saved.save_pretrained(tmp_path / "model")
    absent = {name: None for name, component in saved.components.items() if component is None}
    with block_hub_kernels():
        pipeline = type(saved).from_pretrained(tmp_path / "model", device_map="balanced", **absent)
    assert_trained(run(pipeline, tmp_path, algorithm))


@pytest.mark.verifies
@pytest.mark.slow
def test_language_model_prepared_for_kbit_training_gets_no_note(tmp_path: Path):
    make_tiny_language_model().save_pretrained(tmp_path / "model")
    quantization = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_compute_dtype=torch.bfloat16)
    model = AutoModelForCausalLM.from_pretrained(
        tmp_path / "model", quantization_config=quantization, device_map=GPU, use_kernels=False
    )
    model = prepare_model_for_kbit_training(model)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "model")
    settings = {"reward": lambda texts, prompts: [len(text) for text in texts], "sampling": {"max_new_tokens": 4}}
    assert align_briefly(model, tmp_path, ["the cat"], tokenizer=tokenizer, **settings).notes == ()


def test_fused_lora_of_earlier_run_is_rejected_until_it_is_unfused(tmp_path: Path):
    pipeline = make_pipeline("sd-eps").to(GPU)
    first = run(pipeline, tmp_path, training={"precision": "fp32"})
    pipeline.fuse_lora()
    with pytest.raises(ConfigError, match="unfuse_lora"):
        run(pipeline, tmp_path)

    pipeline.unfuse_lora()
    second = run(pipeline, tmp_path, training={"precision": "fp32"})
    assert_same(flatten_trained_weights(second.folder), flatten_trained_weights(first.folder), 1e-2)


def test_text_encoder_with_lora_is_not_trained(tmp_path: Path):
    pipeline = make_pipeline("sd-eps").to(GPU)
    add_lora(pipeline.text_encoder, "q_proj")
    with pytest.raises(ConfigError, match="adapter.text_encoders: .* 'style'"):
        run(pipeline, tmp_path, adapter={"text_encoders": True})


def test_failed_call_keeps_earlier_lora_and_adds_none(tmp_path: Path):
    def interrupt(images: Any, prompts: Any) -> None:
        raise KeyboardInterrupt

    pipeline = make_pipeline("sd-eps").to(GPU)
    with pytest.raises(KeyboardInterrupt):
        run(pipeline, tmp_path, reward=interrupt)
    assert list_adapters(pipeline.unet) == []

    run(pipeline, tmp_path)
    aligned_images = generate(pipeline)
    with pytest.raises(KeyboardInterrupt):
        run(pipeline, tmp_path, reward=interrupt, adapter={"targets": "linear"})
    assert torch.equal(generate(pipeline), aligned_images)


def test_settings_of_run_do_not_outlast_it(tmp_path: Path):
    pipeline = make_pipeline("sdxl").to(GPU)
    base_images = generate(pipeline)
    memory = {"offload": "components", "gradient_checkpointing": True, "vae_slicing": True, "vae_tiling": True}
    run(pipeline, tmp_path, model=memory | {"scheduler": "DDIMScheduler"}, adapter={"targets": "linear"})

    assert_trained(run(pipeline, tmp_path, "reward-gradient"))
    assert list_devices(pipeline.to(CPU).vae, pipeline.text_encoder) == {CPU}
    pipeline.to(GPU).unload_lora_weights()
    assert_same(generate(pipeline), base_images)


def test_offloading_components_restores_model_offload(tmp_path: Path):
    pipeline = make_pipeline("sdxl")
    pipeline.enable_model_cpu_offload()
    base_images = generate(pipeline)
    run(pipeline, tmp_path, model={"offload": "components"})
    assert list_devices(pipeline.unet, pipeline.vae) == {CPU}
    assert not torch.equal(generate(pipeline), base_images)


@pytest.mark.parametrize(("setting", "value"), [("device", "cuda"), ("dtype", "bf16")])
def test_device_and_dtype_must_match_pipeline(setting: str, value: str, tmp_path: Path):
    pipeline = make_pipeline("sd-eps")
    with pytest.raises(ConfigError, match=f"model.{setting} is {value}"):
        run(pipeline, tmp_path, model={setting: value})
    assert_trained(run(pipeline.to(GPU, torch.bfloat16), tmp_path, model={setting: value}))


def test_small_reward_gradients_do_not_underflow_in_fp16_weights(tmp_path: Path):
    pipeline = make_pipeline("sd-eps").to(GPU, torch.float16)
    reward = {DifferentiableFunction(measure_redness, "redness"): 1e-6}
    result = run(pipeline, tmp_path, "reward-gradient", reward=reward, combine="sum")
    assert result.reports[-1].training["gradient_norm"] > 0


def test_run_records_dtype_of_pipeline(tmp_path: Path):
    assert run(make_pipeline("sd-eps").to(GPU), tmp_path).config.model.dtype == "fp32"


# -- torch -------------------------------------------------------------------------------------------------------------


@contextmanager
def switch(set_value: Callable[[Any], object], value: object, default: object) -> Iterator[None]:
    set_value(value)
    try:
        yield
    finally:
        set_value(default)


TORCH_STATES: dict[str, Callable[[], AbstractContextManager[object]]] = {
    "autocast": partial(torch.autocast, "cuda", torch.float16),
    "disabled autocast": partial(torch.autocast, "cuda", enabled=False),
    "cpu autocast": partial(torch.autocast, "cpu"),
    "no grad": partial(switch, torch.set_grad_enabled, False, True),
    "inference mode": torch.inference_mode,
    "anomaly detection": partial(switch, torch.set_anomaly_enabled, True, False),
    "default dtype": partial(switch, torch.set_default_dtype, torch.bfloat16, torch.float32),
    "default device": partial(switch, torch.set_default_device, "cuda", None),
    "seed": partial(switch, torch.default_generator.manual_seed, 123, 0),
}
KERNEL_CHOICES: dict[str, Callable[[], AbstractContextManager[object]]] = {
    "tf32": partial(switch, torch.set_float32_matmul_precision, "high", "highest"),
    "deterministic": partial(switch, torch.use_deterministic_algorithms, True, False),
    "math attention": partial(sdpa_kernel, SDPBackend.MATH),
}


def train_two_steps(pipeline: Any, output: Path, algorithm: str) -> Result:
    dropout = 0.0 if algorithm == "grpo" else 0.1  # it draws from the global generator; policy gradients reject it
    return run(pipeline, output, algorithm, training={"steps": 2}, adapter={"dropout": dropout})


@pytest.fixture(scope="module", params=ALGORITHMS)
def reference_run(request, tmp_path_factory) -> tuple[str, Result]:
    pipeline = make_pipeline("sd-eps").to(GPU)
    return request.param, train_two_steps(pipeline, tmp_path_factory.mktemp("reference"), request.param)


@pytest.mark.parametrize("state", mark_slow(TORCH_STATES, except_for=("autocast", "inference mode")))
def test_torch_state_does_not_change_lora(state: str, reference_run, tmp_path: Path):
    algorithm, expected = reference_run
    pipeline = make_pipeline("sd-eps").to(GPU)
    with TORCH_STATES[state]():
        result = train_two_steps(pipeline, tmp_path, algorithm)
    assert_same(flatten_trained_weights(result.folder), flatten_trained_weights(expected.folder), 1e-3)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.slow
@pytest.mark.parametrize("choice", KERNEL_CHOICES)
def test_choice_of_kernels_trains(choice: str, algorithm: str, tmp_path: Path):
    pipeline = make_pipeline("sd-eps").to(GPU)
    with KERNEL_CHOICES[choice]():
        assert_trained(run(pipeline, tmp_path, algorithm))
