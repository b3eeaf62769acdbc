"""Exported files as other programs read them. Names and formulas are those of the versions in docs/lora.md."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import UNet2DConditionModel
from peft.tuners.lora import LoraLayer
from safetensors.torch import load_file, save_file

import raftdiff
from raftdiff.config.schema import AdapterConfig
from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.diffusion.policy import DiffusionPolicy
from raftdiff.pipelines.lora.files import read_header
from raftdiff.pipelines.lora.kohya import convert_to_kohya
from raftdiff.pipelines.lora.lora import Lora
from raftdiff.pipelines.lora.read import read_lora
from support.families import make_pipeline, make_policy, perturb_adapter
from support.rounding import assert_same
from support.tiny_runs import ADAPTER_FILE


@pytest.fixture
def lora_file(tmp_path: Path) -> Path:
    return tmp_path / "taste.safetensors"


def make_trained_policy(family: str, **settings: Any) -> DiffusionPolicy:
    """Return a policy with a random LoRA of scale 2.5."""
    settings = {"targets": "attention"} | settings
    policy = make_policy(family, adapter=AdapterConfig(rank=2, alpha=5, **settings))
    perturb_adapter(policy, 0.1)
    return policy


def assert_updates_match(tensors: dict[str, torch.Tensor], prefix: str, model: torch.nn.Module) -> None:
    """Assert that B A, without any scale, is the trained update of each layer."""
    layers = {name: layer for name, layer in model.named_modules() if isinstance(layer, LoraLayer)}
    assert layers
    for name, layer in layers.items():
        update = tensors[f"{prefix}.{name}.lora_B.weight"] @ tensors[f"{prefix}.{name}.lora_A.weight"]
        assert_same(update, layer.get_delta_weight("raftdiff").detach())


def read_layer_names(file: Path, suffix: str) -> set[str]:
    return {key.removesuffix(suffix) for key in load_file(file) if key.endswith(suffix)}


@pytest.mark.parametrize(
    ("family", "prefix", "rank_stabilized"), [("sd3", "transformer", False), ("pixart-sigma", "base_model.model", True)]
)
def test_tensors_include_scale(family: str, prefix: str, rank_stabilized: bool, tmp_path: Path):
    policy = make_trained_policy(family, rank_stabilized=rank_stabilized)
    policy.export(tmp_path)
    [file] = tmp_path.glob("*.safetensors")
    assert_updates_match(load_file(file), prefix, policy.denoiser)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "prefix", "architecture"),
    [
        ("z-image", "diffusion_model", "Z-Image/lora"),
        ("qwen-image", "transformer", "Qwen-Image/lora"),
        ("krea2", "transformer", "Krea-2/lora"),
    ],
)
def test_kohya_export_of_recent_transformers(family: str, prefix: str, architecture: str, lora_file: Path):
    policy = make_trained_policy(family)
    policy.export(lora_file, format="kohya")
    assert_updates_match(load_file(lora_file), prefix, policy.denoiser)
    assert read_header(lora_file)["modelspec.architecture"] == architecture


@pytest.mark.parametrize(
    ("family", "is_kohya", "original_name", "layer_name"),
    [
        ("flux2", False, "final_layer.adaLN_modulation.1", "norm_out.linear"),
        ("flux2", True, "final_layer.adaLN_modulation.1", "norm_out.linear"),
        ("flux2", True, "single_stream_modulation.lin", "single_stream_modulation.linear"),
        ("flux", True, "final_layer.adaLN_modulation.1", "norm_out.linear"),
    ],
)
def test_modulations_are_read_by_their_original_names(
    family: str, is_kohya: bool, original_name: str, layer_name: str, lora_file: Path
):
    pipeline = make_pipeline(family)
    layers = {"double_blocks.0.img_attn.proj": "transformer_blocks.0.attn.to_out.0", original_name: layer_name}
    generator = torch.Generator().manual_seed(0)
    state = {}
    for original, name in layers.items():
        out_features, in_features = pipeline.transformer.get_submodule(name).weight.shape
        lora_a = torch.randn(2, in_features, generator=generator)
        lora_b = torch.randn(out_features, 2, generator=generator)
        if is_kohya:
            key = f"lora_unet_{original}".replace(".", "_")
            state |= {f"{key}.lora_down.weight": lora_a, f"{key}.lora_up.weight": lora_b}
        else:
            key = f"diffusion_model.{original}"
            state |= {f"{key}.lora_A.weight": lora_a, f"{key}.lora_B.weight": lora_b}
    save_file(state, lora_file)
    expected = lora_b @ lora_a
    if layer_name == "norm_out.linear":
        shift, scale = expected.chunk(2)
        expected = torch.cat([scale, shift])

    weights = read_lora(lora_file, pipeline)
    key = f"transformer.{layer_name}"
    assert_same(weights[f"{key}.lora_B.weight"] @ weights[f"{key}.lora_A.weight"], expected)


@pytest.mark.integration
def test_anima_has_only_original_layer_names(lora_file: Path):
    """ComfyUI knows none of diffusers' names for Anima. diffusers' own converter must find the way back."""
    policy = make_trained_policy("anima", targets="linear")
    policy.export(lora_file, format="kohya")
    names = read_layer_names(lora_file, ".lora_A.weight")
    assert {name.split(".")[1] for name in names} == {"x_embedder", "t_embedder", "blocks", "final_layer"}
    assert names >= {
        "diffusion_model.blocks.0.self_attn.q_proj",
        "diffusion_model.blocks.0.cross_attn.output_proj",
        "diffusion_model.blocks.0.mlp.layer1",
        "diffusion_model.blocks.0.adaln_modulation_mlp.2",
    }
    assert_updates_match(policy.pipeline.lora_state_dict(load_file(lora_file)), "transformer", policy.denoiser)


@pytest.mark.integration
def test_flux2_has_only_original_names(lora_file: Path):
    """stable-diffusion.cpp knows only those of diffusers' names that FLUX.1 has too, and InvokeAI rejects a mix."""
    policy = make_trained_policy("flux2-klein", targets="linear")
    policy.export(lora_file, format="kohya")
    names = read_layer_names(lora_file, ".lora_A.weight")
    assert {name.partition(".")[0] for name in names} == {"diffusion_model"}
    assert names >= {
        "diffusion_model.img_in",
        "diffusion_model.txt_in",
        "diffusion_model.final_layer.linear",
        "diffusion_model.time_in.in_layer",
        "diffusion_model.double_stream_modulation_img.lin",
        "diffusion_model.double_blocks.0.txt_attn.proj",
        "diffusion_model.double_blocks.0.img_mlp.2",
        "diffusion_model.single_blocks.0.linear1",
        "diffusion_model.single_blocks.0.linear2",
    }
    assert read_header(lora_file)["modelspec.architecture"] == "Flux.2-klein-4b/lora"
    assert_updates_match(read_lora(lora_file, policy.pipeline), "transformer", policy.denoiser)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "component", "prefix"),
    [("flux", "text_encoder", "text_encoder.text_model"), ("sd3", "text_encoder_2", "text_encoder_2")],
)
def test_clip_layers_have_text_model_prefix_once(family: str, component: str, prefix: str, lora_file: Path):
    policy = make_trained_policy(family, text_encoders=True)
    encoder = getattr(policy.pipeline, component)
    policy.export(lora_file.parent / "lora")
    assert_updates_match(load_file(lora_file.parent / "lora" / ADAPTER_FILE), prefix, encoder)
    policy.export(lora_file, format="kohya")
    assert_updates_match(load_file(lora_file), prefix, encoder)


@pytest.mark.integration
@pytest.mark.parametrize(("component", "prefix"), [("text_encoder", "lora_te1"), ("text_encoder_2", "lora_te2")])
def test_clip_projection_of_sd3_has_name_of_comfyui(component: str, prefix: str, lora_file: Path):
    """A run trains this layer if the LoRA that it continues has it."""
    pipeline = make_pipeline("sd3")
    projection = getattr(pipeline, component).text_projection
    state = {
        f"{component}.text_projection.lora_A.weight": torch.ones(2, projection.in_features),
        f"{component}.text_projection.lora_B.weight": torch.ones(projection.out_features, 2),
    }
    converted, _ = convert_to_kohya(pipeline, state)
    save_file(converted, lora_file)
    assert read_layer_names(lora_file, ".lora_A.weight") == {f"{prefix}_text_projection"}
    torch.testing.assert_close(read_lora(lora_file, pipeline), state)


@pytest.mark.integration
def test_sdxl_has_only_original_layer_names(lora_file: Path):
    """InvokeAI rejects a mix of names, and A1111 misplaces the first upsampler under diffusers' name."""
    pipeline = make_pipeline("sdxl")
    pipeline.unet = UNet2DConditionModel.from_config(  # the blocks of the published model
        pipeline.unet.config,
        layers_per_block=2,
        transformer_layers_per_block=1,
        block_out_channels=(8, 8, 8),
        down_block_types=("DownBlock2D", "CrossAttnDownBlock2D", "CrossAttnDownBlock2D"),
        up_block_types=("CrossAttnUpBlock2D", "CrossAttnUpBlock2D", "UpBlock2D"),
    )
    original_names = {
        "conv_in": "input_blocks_0_0",
        "time_embedding.linear_2": "time_embed_2",
        "add_embedding.linear_1": "label_emb_0_0",
        "down_blocks.0.resnets.1.conv1": "input_blocks_2_0_in_layers_2",
        "down_blocks.1.downsamplers.0.conv": "input_blocks_6_0_op",
        "down_blocks.2.attentions.1.proj_in": "input_blocks_8_1_proj_in",
        "mid_block.attentions.0.transformer_blocks.0.attn1.to_q": "middle_block_1_transformer_blocks_0_attn1_to_q",
        "mid_block.resnets.1.time_emb_proj": "middle_block_2_emb_layers_1",
        "up_blocks.0.upsamplers.0.conv": "output_blocks_2_2_conv",
        "up_blocks.1.attentions.2.proj_out": "output_blocks_5_1_proj_out",
        "up_blocks.2.resnets.0.conv_shortcut": "output_blocks_6_0_skip_connection",
        "up_blocks.2.resnets.2.conv2": "output_blocks_8_0_out_layers_3",
        "conv_out": "out_2",
    }
    policy = make_policy("sdxl", pipeline, adapter=AdapterConfig(rank=2, targets=list(original_names)))
    perturb_adapter(policy)
    policy.export(lora_file, format="kohya")
    assert read_layer_names(lora_file, ".lora_down.weight") == {f"lora_unet_{name}" for name in original_names.values()}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "layer_name", "key", "is_swapped"),
    [
        ("sd-eps", "conv_in", "lora_unet_conv_in", False),
        ("flux", "x_embedder", "transformer.x_embedder", False),
        ("sd3", "norm_out.linear", "transformer.norm_out.linear", True),  # shift, then scale in the original model
        ("qwen-image", "norm_out.linear", "transformer.norm_out.linear", False),
    ],
)
def test_dora_is_exact_in_comfyui_and_in_raftdiff(
    family: str, layer_name: str, key: str, is_swapped: bool, lora_file: Path
):
    policy = make_trained_policy(family, method="dora", targets=[layer_name])
    policy.export(lora_file, format="kohya")
    layer = policy.denoiser.get_submodule(layer_name)
    base = layer.weight.detach().clone()
    update = layer.get_delta_weight("raftdiff").detach()
    layer.merge()

    dora_scale = load_file(lora_file)[f"{key}.dora_scale"]
    if is_swapped:
        dora_scale = torch.cat(dora_scale.chunk(2)[::-1])
    base_norm = torch.linalg.vector_norm(base, dim=tuple(range(1, base.ndim)), keepdim=True)
    assert dora_scale.shape == base_norm.shape
    assert_same((base + update) * dora_scale / base_norm, layer.weight)

    pipeline = make_pipeline(family)
    raftdiff.load_lora(pipeline, str(lora_file))
    assert_same(getattr(pipeline, policy.adapter.name).get_submodule(layer_name).weight, layer.weight)


@pytest.mark.integration
def test_dora_magnitudes_stay_in_fp32(lora_file: Path):
    policy = make_trained_policy("sd-eps", method="dora", targets=["conv_in"])
    policy.export(lora_file.parent / "lora", dtype="bf16")
    assert (
        load_file(lora_file.parent / "lora" / ADAPTER_FILE)["unet.conv_in.lora_magnitude_vector"].dtype == torch.float32
    )
    policy.export(lora_file, format="kohya", dtype="bf16")
    assert load_file(lora_file)["lora_unet_conv_in.dora_scale"].dtype == torch.float32


def test_kohya_export_rejects_biases_of_transformer(lora_file: Path, tmp_path: Path):
    pipeline = make_pipeline("flux")
    out_features, in_features = pipeline.transformer.x_embedder.weight.shape
    state = {
        "transformer.x_embedder.lora_A.weight": torch.zeros(2, in_features),
        "transformer.x_embedder.lora_B.weight": torch.zeros(out_features, 2),
        "transformer.x_embedder.lora_B.bias": torch.ones(out_features),
    }
    save_file(state, lora_file)
    policy = make_policy("flux", pipeline, adapter=AdapterConfig(init_from=str(lora_file)))
    with pytest.raises(ConfigError, match="biases"):
        policy.export(tmp_path / "exported.safetensors", format="kohya")


@pytest.mark.parametrize(
    ("family", "config", "version", "architecture"),
    [
        ("sd-eps", {}, "sd_v1", "stable-diffusion-v1"),
        ("sd-eps", {"cross_attention_dim": 1024}, "sd_v2", "stable-diffusion-v2-512"),
        ("sd-v", {"cross_attention_dim": 1024}, "sd_v2_v", "stable-diffusion-v2-768-v"),
        ("sdxl", {}, "sdxl_base_v1-0", "stable-diffusion-xl-v1-base"),
        ("sd3", {"qk_norm": "rms_norm", "dual_attention_layers": [0]}, "sd3", "stable-diffusion-v3.5-medium"),
        ("flux", {"guidance_embeds": True}, "flux1", "flux-1-dev"),
    ],
)
def test_header_identifies_base_model(family: str, config: dict, version: str, architecture: str, lora_file: Path):
    pipeline = make_pipeline(family)
    lora = Lora(
        pipeline, "unet" if "unet" in pipeline.components else "transformer", AdapterConfig(rank=2, targets="attention")
    )
    lora.denoiser.register_to_config(**config)  # as published
    lora.save(lora_file, {}, format="kohya", dtype=torch.float32)
    header = read_header(lora_file)
    assert header["ss_base_model_version"] == version
    assert header["ss_v2"] == str("v2" in version)
    assert header["modelspec.architecture"] == f"{architecture}/lora"


@pytest.mark.gpu
def test_kohya_export_of_dora_in_bf16_on_gpu(lora_file: Path):
    pipeline = make_pipeline("flux").to("cuda", torch.bfloat16)
    adapter = AdapterConfig(method="dora", rank=2, alpha=5, text_encoders=True, targets="attention")
    policy = make_policy("flux", pipeline, adapter=adapter, precision="bf16")
    perturb_adapter(policy, 0.1)
    policy.export(lora_file, format="kohya", dtype="fp16")
