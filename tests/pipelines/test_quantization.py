"""Quantized base models, on the CPU: torchao computes there, and so does bitsandbytes if diffusers lets it load."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import diffusers
import pytest
import torch
import transformers
from diffusers import DiffusionPipeline
from diffusers.quantizers import DiffusersAutoQuantizer
from diffusers.quantizers.bitsandbytes.bnb_quantizer import BnB4BitDiffusersQuantizer
from PIL import Image
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

from raftdiff.assembly.build import build
from raftdiff.assembly.checks import check_run
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import parse_config
from raftdiff.config.schema import AdapterConfig, ModelConfig
from raftdiff.core.errors import ConfigError, MissingExtraError
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.diffusion.configuration import configure_pipeline
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.pipelines.language.model import LanguageModel, load_language_model
from raftdiff.pipelines.language.policy import LanguagePolicy
from raftdiff.pipelines.lora.apply import load_lora
from raftdiff.pipelines.lora.hashing import base_differs, hash_base_weights
from raftdiff.pipelines.quantization import (
    build_pipeline_quantization,
    build_quantization_config,
    check_quantization,
    get_quantized_format,
)
from raftdiff.planning.tracing import count_quantized_weights
from raftdiff.reward_models.function import FunctionReward
from raftdiff.workflows.export import export_merged
from support import cli
from support.align import align
from support.families import PROMPTS, SEEDS, assert_trains, make_batch, make_pipeline, make_policy, perturb_adapter
from support.gpu import needs_gpu
from support.tiny_runs import make_tiny_config, make_tiny_pipeline, redness
from support.tiny_text import goodness, make_tiny_language_model

FORMATS = {"nf4": "nf4", "int8": "int8", "fp8": "float8_e4m3fn"}


@pytest.fixture
def bitsandbytes_on_cpu(monkeypatch):
    """diffusers asks for a GPU. On some processors bitsandbytes repacks weights for inference, which ends training."""
    monkeypatch.setattr(BnB4BitDiffusersQuantizer, "validate_environment", lambda *args, **kwargs: None)
    monkeypatch.setattr(BnB4BitDiffusersQuantizer, "update_device_map", lambda self, device_map: {"": "cpu"})
    monkeypatch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: False)


@pytest.fixture(scope="module")
def save_model(tmp_path_factory) -> Callable[[str], str]:
    """Save a tiny pipeline of a family, or the tiny language model, and return its folder."""
    folders: dict[str, str] = {}

    def save(family: str) -> str:
        if family not in folders:
            folders[family] = str(tmp_path_factory.mktemp(family))
            made = {"text": make_tiny_language_model, "sd": make_tiny_pipeline}.get(
                family, lambda: make_pipeline(family)
            )()
            made.save_pretrained(folders[family])
        return folders[family]

    return save


def load_quantized(folder: str, quantization: Any) -> Any:
    model = ModelConfig(path=folder, quantization=quantization)
    if quantization != "nf4":
        return load_pipeline(model)
    form = build_pipeline_quantization(model, folder, "cpu")
    return DiffusionPipeline.from_pretrained(folder, dtype=torch.float32, quantization_config=form)


def raises_one_line(line: str, kind: Any = ConfigError) -> Any:
    return pytest.raises(kind, match=rf"\A{line}\Z")


# -- images ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("quantization", FORMATS)
@pytest.mark.slow
def test_lora_from_quantized_transformer_loads_on_unquantized(
    quantization: Any, save_model, tmp_path: Path, bitsandbytes_on_cpu
):
    pipeline, plain = load_quantized(save_model("flux"), quantization), make_policy("flux")
    modules = {name: part for name, part in pipeline.components.items() if isinstance(part, torch.nn.Module)}
    assert {name: get_quantized_format(part) for name, part in modules.items()} == {
        "transformer": FORMATS[quantization],
        "text_encoder_2": FORMATS[quantization],  # the T5
        "text_encoder": None,
        "vae": None,
    }
    assert hash_base_weights(pipeline.transformer) == hash_base_weights(
        load_quantized(save_model("flux"), quantization).transformer
    )
    assert hash_base_weights(pipeline.transformer) != hash_base_weights(plain.denoiser)
    policy = make_policy("flux", pipeline)
    assert_trains("flux", policy)
    samples, noise = make_batch(plain)
    base_B = policy.per_sample_loss(samples, noise).detach()
    torch.testing.assert_close(base_B, plain.per_sample_loss(samples, noise), rtol=0.05, atol=0)
    perturb_adapter(policy)
    with policy.reference():
        torch.testing.assert_close(policy.per_sample_loss(samples, noise), base_B)
    policy.export(tmp_path)
    assert not base_differs(plain.denoiser, tmp_path)  # unknown
    plain = make_policy("flux", adapter=AdapterConfig(init_from=str(tmp_path)))
    torch.testing.assert_close(
        policy.per_sample_loss(samples, noise), plain.per_sample_loss(samples, noise), rtol=0.05, atol=0
    )


@pytest.mark.integration
@pytest.mark.verifies
def test_quantized_run_exports_lora_that_merges_into_unquantized(save_model, tmp_path: Path):
    model = {
        "path": save_model("flux"),
        "quantization": "int8",
        "gradient_checkpointing": True,
        "height": 16,
        "width": 16,
    }
    config = make_tiny_config(tmp_path, rounds=1, model=model)
    result = run_rounds(build(config, rewards={"redness": FunctionReward(redness, "redness")}))
    assert result.reports[-1].training["steps"] == 3
    merged = load_pipeline(ModelConfig(path=str(export_merged(config))))
    assert get_quantized_format(merged.transformer) is None


@pytest.mark.integration
@pytest.mark.parametrize("quantization", ["nf4", "int8"])
def test_dora_is_not_merged_into_quantized_weights(quantization: Any, save_model, tmp_path: Path, bitsandbytes_on_cpu):
    policy, pipeline = make_policy("flux", method="dora"), load_quantized(save_model("flux"), quantization)
    policy.export(tmp_path)
    with raises_one_line(rf".* is a DoRA .* cannot be added to the {quantization} weights of this FluxPipeline: .*"):
        load_lora(pipeline, str(tmp_path))


@pytest.mark.parametrize("quantization", ["nf4", "int8"])
@pytest.mark.slow
def test_base_lora_keeps_its_whole_effect_on_quantized_weights(quantization, save_model, tmp_path, bitsandbytes_on_cpu):
    policy = make_policy("flux", load_quantized(save_model("flux"), quantization))
    base = policy.sample(PROMPTS[:1], [0])[0].image
    perturb_adapter(policy)
    expected = policy.sample(PROMPTS[:1], [0])[0].image
    policy.export(tmp_path)
    pipeline = load_quantized(save_model("flux"), quantization)
    for _ in range(2):
        load_lora(pipeline, str(tmp_path), 0.5)
    stacked = make_policy("flux", pipeline)
    with stacked.reference():
        image = stacked.sample(PROMPTS[:1], [0])[0].image
    assert (image.int() - expected.int()).abs().max() <= 1 < (base.int() - expected.int()).abs().max()
    assert_trains("flux", stacked)


@pytest.mark.slow
def test_quantized_run_with_base_lora_exports_merged_model(save_model, tmp_path: Path):
    policy = make_policy("flux")
    perturb_adapter(policy)
    policy.export(tmp_path / "base")
    model = {"path": save_model("flux"), "quantization": "int8", "gradient_checkpointing": True, "height": 16}
    config = make_tiny_config(
        tmp_path, rounds=1, model=model | {"width": 16, "loras": [{"path": str(tmp_path / "base")}]}, rewards=["jpeg"]
    )
    run_rounds(build(config))
    merged = load_pipeline(ModelConfig(path=str(export_merged(config))))
    expected = make_pipeline("flux")
    for lora in (tmp_path / "base", config.paths.lora):
        load_lora(expected, str(lora))
    torch.testing.assert_close(merged.transformer.state_dict(), expected.transformer.state_dict(), atol=1e-2, rtol=1e-2)


@pytest.mark.integration
def test_lora_is_not_rounded_to_quantized_weights(save_model, tmp_path: Path):
    policy = make_policy("sd-eps", load_pipeline(ModelConfig(path=save_model("sd"), quantization="int8")))
    (tmp_path / "lora").mkdir()
    perturb_adapter(policy, 1.0)
    policy.export(tmp_path / "lora")
    options = ["--model", save_model("sd"), "--quantization", "int8", "--steps", 2, "--guidance", 1, "--seeds", 1]
    for out, lora in {"base": [], "trained": ["--lora", tmp_path / "lora"]}.items():
        result = cli.run_cli("sample", *options, *lora, "--prompts", PROMPTS[0].text, "--output", tmp_path / out)
        assert result.code == 0, result.err
    [trained] = policy.sample(PROMPTS[:1], [0])
    with policy.reference():
        [base] = policy.sample(PROMPTS[:1], [0])
    for out, sample in {"base": base, "trained": trained}.items():
        [file] = [file for file in (tmp_path / out).rglob("*.png") if Image.open(file).size == (16, 16)][:1]
        written = torch.frombuffer(bytearray(Image.open(file).convert("RGB").tobytes()), dtype=torch.uint8)
        assert (written.view(16, 16, 3).int() - sample.image.permute(1, 2, 0).int()).abs().max() <= 1
    assert (trained.image.int() - base.image.int()).abs().max() > 1


@needs_gpu
@pytest.mark.parametrize("quantization", FORMATS)
def test_residual_stream_stays_in_autocast_dtype(quantization: Any, save_model):
    model = ModelConfig(path=save_model("flux"), quantization=quantization, dtype="bf16")
    pipeline = load_pipeline(model, "cuda")
    configure_pipeline(pipeline, model)
    policy = make_policy("flux", pipeline, precision="bf16")
    samples, noise = make_batch(policy, "flux")
    dtypes = set()
    last_block = pipeline.transformer.single_transformer_blocks[-1]
    last_block.register_forward_hook(lambda block, args, outputs: dtypes.update(output.dtype for output in outputs))
    policy.per_sample_loss(samples, noise)
    assert dtypes == {torch.bfloat16}


@needs_gpu
@pytest.mark.parametrize("quantization", [None, "int8"])
def test_offloaded_components_are_not_loaded_onto_gpu(quantization: Any, save_model):
    pipeline = load_pipeline(
        ModelConfig(path=save_model("flux"), quantization=quantization, offload="components"), "cuda"
    )
    assert pipeline.transformer.device.type == "cuda"
    assert pipeline.text_encoder_2.device.type == "cpu"


@pytest.mark.integration
def test_text_encoders_in_host_memory_are_not_quantized(save_model):
    model = ModelConfig(path=save_model("flux"), quantization="int8", offload="components")
    assert build_pipeline_quantization(model, model.path, "cpu").quant_mapping.keys() == {"transformer"}


@pytest.mark.integration
@pytest.mark.parametrize("quantization", ["nf4", "int8"])
@pytest.mark.parametrize("family", ["flux", "qwen-image"])
def test_size_estimate_counts_quantized_weights(family: str, quantization: Any, save_model, bitsandbytes_on_cpu):
    parts = load_quantized(save_model(family), quantization).components
    for name, part in make_pipeline(family).components.items():
        if isinstance(part, torch.nn.Module):
            found = sum(
                weight.quant_state.shape.numel() if quantization == "nf4" else weight.numel()
                for weight in parts[name].parameters()
                if hasattr(weight, "quant_state" if quantization == "nf4" else "qdata")
            )
            assert count_quantized_weights(part, quantization) == found, name


# -- texts -------------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize("quantization", ["nf4", "int8", "LLM.int8"])
def test_quantized_language_model_samples_trains_and_exports(
    quantization: Any, save_model, tmp_path: Path, bitsandbytes_on_cpu
):
    if quantization == "int8":
        model = load_language_model(ModelConfig(path=save_model("text"), modality="text", quantization="int8"))
    else:  # as a user would load it
        settings = ModelConfig(quantization="nf4")
        nf4 = build_quantization_config(settings, "cpu", transformers)
        form = nf4 if quantization == "nf4" else BitsAndBytesConfig(load_in_8bit=True)
        loaded = AutoModelForCausalLM.from_pretrained(save_model("text"), quantization_config=form)
        model = LanguageModel(transformer=loaded, tokenizer=make_tiny_language_model().tokenizer)
    assert get_quantized_format(model.transformer) == quantization
    policy = LanguagePolicy(model, AdapterConfig(rank=2, targets="attention"), max_new_tokens=6)
    perturb_adapter(policy)
    samples = policy.sample(PROMPTS, SEEDS)
    policy.per_sample_loss(samples, policy.draw_noise(samples, torch.Generator())).sum().backward()
    assert all(p.grad is not None and p.grad.isfinite().all() for p in policy.parameters())
    with torch.no_grad():
        log_prob_BT = policy.log_prob(samples, [None] * 3)
    for log_prob_T, sample in zip(log_prob_BT, samples, strict=True):
        recorded_T = sample.completion.log_prob_T
        torch.testing.assert_close(log_prob_T[: len(recorded_T)], recorded_T, atol=policy.log_prob_rounding, rtol=0)
    policy.export(tmp_path)
    LanguagePolicy(make_tiny_language_model(), AdapterConfig(init_from=str(tmp_path)))


@pytest.mark.integration
@pytest.mark.verifies
def test_preloaded_quantized_llm_is_aligned(save_model, tmp_path: Path):
    model = load_language_model(ModelConfig(path=save_model("text"), modality="text", quantization="int8"))
    settings = {"output": str(tmp_path), "tracker": "none", "sampling": {"max_new_tokens": 4, "samples_per_prompt": 2}}
    result = align(model.transformer, ["a b", "one"], goodness, tokenizer=model.tokenizer, rounds=1, **settings)
    assert result.reports[-1].training["steps"] > 0


# -- errors ------------------------------------------------------------------------------------------------------------


def test_unsupported_settings_are_rejected_before_weights_load(tmp_path: Path):
    with raises_one_line(
        r"run\.yaml: model\.quantization: quantized weights cannot be trained; set adapter\.method: lora"
    ):
        parse_config({"model": {"quantization": "nf4"}, "adapter": {"method": "full"}}, where="run.yaml")
    int8 = {"quantization": "int8", "gradient_checkpointing": False, "path": "nowhere"}
    rewards = {"redness": FunctionReward(redness, "redness")}
    with raises_one_line(r"model\.quantization: int8 saves memory only with model\.gradient_checkpointing: true.*"):
        build(make_tiny_config(tmp_path, model=int8), rewards=rewards)
    with raises_one_line(
        r"model\.quantization: int8 is for models that raftdiff loads; load this StableDiffusionPipeline .*"
    ):
        build(make_tiny_config(tmp_path, model=int8), rewards=rewards, pipeline=make_tiny_pipeline())
    with raises_one_line(r"quantized weights .* --use_fsdp"):
        check_run(resolve(make_tiny_config(tmp_path, model=int8)), reward_objects=rewards, sharded=True)


def test_unsupported_device_or_library_is_rejected(monkeypatch):
    with raises_one_line(r"model\.quantization: nf4 needs an NVIDIA GPU, and this model is on cpu; set it to int8"):
        load_pipeline(ModelConfig(quantization="nf4"))
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: (8, 0))
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "NVIDIA A100")
    check_quantization(ModelConfig(quantization="fp8"), "cuda")
    with raises_one_line(
        r"model\.quantization: fp8 cannot be compiled for NVIDIA A100, which has no fp8; set it to int8"
    ):
        check_quantization(ModelConfig(quantization="fp8", compile=True), "cuda")
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    for quantization, library in {"nf4": "bitsandbytes", "int8": "torchao"}.items():
        line = rf"model\.quantization: {quantization} needs {library}; pip install 'raftdiff\[{library}\]'"
        with raises_one_line(line, MissingExtraError):
            check_quantization(ModelConfig(quantization=quantization), "cuda")


@pytest.mark.integration
def test_preloaded_quantized_pipeline_rejects_unsupported_settings(save_model, bitsandbytes_on_cpu):
    pipeline = load_quantized(save_model("flux"), "nf4")
    with raises_one_line(
        r"adapter\.method: full trains the weights of this FluxTransformer2DModel, which are quantized;.*"
    ):
        make_policy("flux", pipeline, method="full")
    with raises_one_line(r"model\.offload: the 4-bit weights of this T5EncoderModel cannot be moved layer by layer;.*"):
        configure_pipeline(pipeline, ModelConfig(offload="components"), torch.device("cuda"))


@pytest.mark.parametrize("config_class", ["ComfyQuantizationConfig", "BFLQuantizationConfig"])
def test_quantization_for_inference_is_rejected(config_class: str, tmp_path: Path):
    if not hasattr(diffusers, config_class):
        pytest.skip(f"this version of diffusers has no {config_class}")
    pipeline = make_tiny_pipeline()
    pipeline.unet.hf_quantizer = DiffusersAutoQuantizer.from_config(getattr(diffusers, config_class)())
    with pytest.raises(ConfigError, match=rf"{config_class}.* dequantize\(\)"):
        align(pipeline, ["a fox", "a boat"], redness, output=str(tmp_path))
