"""Models from the files in ComfyUI's `models` folder, with a configuration that has no weights."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import gguf
import pytest
import torch
from diffusers import AutoencoderKLQwenImage
from safetensors.torch import load_file, save_file

from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import WeightsError
from raftdiff.pipelines.diffusion.loading import load_pipeline
from raftdiff.pipelines.diffusion.loading.single_file import infer_config_repo
from raftdiff.pipelines.lora.apply import load_lora
from raftdiff.pipelines.lora.lokr import KroneckerUpdate
from support.families import PROMPTS, make_pipeline, make_policy
from support.original_format import (
    convert_transformer,
    convert_vae,
    has_same_weights,
    write_checkpoint,
    write_configuration,
)

ENCODER_NAMES = {"z-image": "qwen3_4b", "flux2-klein": "qwen3_4b", "krea2": "qwen3vl_4b", "anima": "qwen3_06b"}
QWEN_GGUF_NAMES = {
    "embed_tokens": "token_embd",
    "^norm": "output_norm",
    "layers": "blk",
    "input_layernorm": "attn_norm",
    "post_attention_layernorm": "ffn_norm",
    "self_attn.o_proj": "attn_output",
    r"self_attn.(\w)_proj": r"attn_\1",
    r"self_attn.(\w)_norm": r"attn_\1_norm",
    r"mlp.(\w+)_proj": r"ffn_\1",
}
T5_GGUF_NAMES = {
    "shared": "token_embd",
    "encoder.final_layer_norm": "enc.output_norm",
    "encoder.block": "enc.blk",
    "layer.0.SelfAttention.relative_attention_bias": "attn_rel_b",
    "layer.0.SelfAttention.": "attn_",
    "layer.0.layer_norm": "attn_norm",
    "layer.1.layer_norm": "ffn_norm",
    "layer.1.DenseReluDense.wi_0": "ffn_gate",
    "layer.1.DenseReluDense.wi(_1)?": "ffn_up",
    "layer.1.DenseReluDense.wo": "ffn_down",
}


def make_original(family: str) -> Any:
    """A tiny pipeline. diffusers converts the names of Qwen-Image's VAE only at its published depth."""
    pipeline = make_pipeline(family)
    if isinstance(pipeline.vae, AutoencoderKLQwenImage):
        depth = {"base_dim": 4, "dim_mult": [1, 2, 4, 4], "num_res_blocks": 2}
        vae = AutoencoderKLQwenImage.from_config(pipeline.vae.config, temperal_downsample=[False, True, True], **depth)
        getattr(pipeline, "register_components", getattr(pipeline, "register_modules", None))(vae=vae)
    return pipeline


def save(state: dict[str, torch.Tensor], file: Path) -> str:
    save_file({name: tensor.clone().contiguous() for name, tensor in state.items()}, file)
    return str(file)


def add_prefix(prefix: str, state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return {prefix + name: tensor for name, tensor in state.items()}


def convert_qwen(encoder: Any) -> dict[str, torch.Tensor]:
    """The weights as its authors publish the language model."""
    state = encoder.state_dict()
    return state if hasattr(encoder, "lm_head") else add_prefix("model.", state)


def assert_same_models(loaded: Any, original: Any) -> None:
    for name, component in original.components.items():
        if isinstance(component, torch.nn.Module):
            assert has_same_weights(getattr(loaded, name), component), name


@pytest.mark.integration
@pytest.mark.parametrize("family", ENCODER_NAMES)
def test_separate_files_give_the_model_of_the_folder(tmp_path: Path, caplog, family: str):
    original = make_original(family)
    original.save_pretrained(str(tmp_path / "folder"))
    model = ModelConfig(
        path=save(convert_transformer(original), tmp_path / "model.safetensors"),
        vae=save(convert_vae(original.vae), tmp_path / "vae.safetensors"),
        text_encoders={"text_encoder": save(convert_qwen(original.text_encoder), tmp_path / "qwen.safetensors")},
        config=write_configuration(original, tmp_path / "config"),
    )
    loaded = load_pipeline(model)
    assert_same_models(loaded, original)
    assert "not used" not in caplog.text
    pipelines = (loaded, load_pipeline(ModelConfig(path=str(tmp_path / "folder"))))
    first, second = (make_policy(family, pipeline).sample(PROMPTS[:1], [0])[0].image for pipeline in pipelines)
    assert torch.equal(first, second)


@pytest.mark.integration
@pytest.mark.parametrize("family", ENCODER_NAMES)
def test_whole_checkpoint_needs_no_other_weights(tmp_path: Path, caplog, family: str):
    original = make_original(family)
    denoiser = {name.removeprefix("net."): tensor for name, tensor in convert_transformer(original).items()}
    encoder = {
        name.replace("model.language_model.", "model.").replace("model.visual.", "visual."): tensor
        for name, tensor in convert_qwen(original.text_encoder).items()
    }
    prefix = f"text_encoders.{ENCODER_NAMES[family]}."
    state = add_prefix("model.diffusion_model.", denoiser) | add_prefix("vae.", convert_vae(original.vae))
    state |= add_prefix(f"{prefix}transformer.", encoder) | {f"{prefix}logit_scale": torch.ones(())}
    path = save(state, tmp_path / "all.safetensors")
    config = write_configuration(original, tmp_path / "config")
    assert_same_models(load_pipeline(ModelConfig(path=path, config=config)), original)
    assert "not used" not in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize(("family", "names"), [("sd3", ["clip_l", "clip_g", "t5xxl"]), ("flux", ["clip_l", "t5xxl"])])
def test_clip_and_t5_are_read_from_whole_checkpoint(tmp_path: Path, family: str, names: list[str]):
    original = make_pipeline(family)
    write_checkpoint(original, tmp_path / "part.safetensors")
    state = load_file(tmp_path / "part.safetensors") | add_prefix("first_stage_model.", convert_vae(original.vae))
    for name, component in zip(names, ("text_encoder", "text_encoder_2", "text_encoder_3"), strict=False):
        weights = getattr(original, component).state_dict()
        if name == "clip_l" and family == "flux":
            weights = add_prefix("text_model.", weights)
        state |= add_prefix(f"text_encoders.{name}.transformer.", weights)
    config = write_configuration(original, tmp_path / "config")
    loaded = load_pipeline(ModelConfig(path=save(state, tmp_path / "all.safetensors"), config=config))
    assert_same_models(loaded, original)


def write_gguf(encoder: Any, architecture: str, file: Path) -> str:
    writer = gguf.GGUFWriter(file, architecture)
    for name, weight in encoder.named_parameters():
        if "visual" in name:
            continue
        name = name.removeprefix("model.").removeprefix("language_model.").replace("lm_head", "output")
        for pattern, replacement in (T5_GGUF_NAMES if architecture == "t5encoder" else QWEN_GGUF_NAMES).items():
            name = re.sub(pattern, replacement, name)
        kind = gguf.GGMLQuantizationType.Q8_0 if weight.shape[-1] % 32 == 0 else gguf.GGMLQuantizationType.F16
        writer.add_tensor(name, gguf.quantize(weight.detach().numpy(), kind), raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return str(file)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "name", "architecture"),
    [
        ("z-image", "text_encoder", "qwen3"),
        ("flux2-klein", "text_encoder", "qwen3"),
        ("krea2", "text_encoder", "qwen3vl"),
        ("flux", "text_encoder_2", "t5encoder"),
    ],
)
def test_text_encoder_is_read_from_gguf(tmp_path: Path, caplog, family: str, name: str, architecture: str):
    original = make_pipeline(family)
    original.save_pretrained(tmp_path / "folder")
    file = write_gguf(getattr(original, name), architecture, tmp_path / "encoder.gguf")
    loaded = load_pipeline(ModelConfig(path=str(tmp_path / "folder"), text_encoders={name: file}))
    actual, expected = (
        {key: weight for key, weight in getattr(pipeline, name).state_dict().items() if "visual" not in key}
        for pipeline in (loaded, original)
    )
    torch.testing.assert_close(actual, expected, rtol=0.01, atol=0.02)
    assert "not used" not in caplog.text
    assert ("has no vision tower" in caplog.text) == (family == "krea2")


@pytest.mark.integration
def test_errors_name_the_file_that_failed(tmp_path: Path):
    original = make_original("flux2-klein")
    original.save_pretrained(tmp_path / "folder")
    folder = str(tmp_path / "folder")
    (tmp_path / "cut.safetensors").write_bytes(b"\x10" + bytes(7))
    with pytest.raises(WeightsError, match=r"model\.text_encoders\.text_encoder '.*cut\.safetensors' cannot be loaded"):
        load_pipeline(ModelConfig(path=folder, text_encoders={"text_encoder": str(tmp_path / "cut.safetensors")}))
    llama = write_gguf(original.text_encoder, "llama", tmp_path / "llama.gguf")
    with pytest.raises(WeightsError, match=r"llama\.gguf' is a GGUF file of the architecture llama"):
        load_pipeline(ModelConfig(path=folder, text_encoders={"text_encoder": llama}))
    without_statistics = {name: tensor for name, tensor in convert_vae(original.vae).items() if "bn." not in name}
    with pytest.raises(WeightsError, match=r"model\.vae '.*vae\.safetensors' .*lacks bn\.running_mean"):
        load_pipeline(ModelConfig(path=folder, vae=save(without_statistics, tmp_path / "vae.safetensors")))


@pytest.mark.parametrize(
    ("state", "repo"),
    [
        ({"net.llm_adapter.norm.weight": torch.ones(1)}, "Anima-Base-v1.0-Diffusers"),
        ({"single_stream_modulation.lin.weight": torch.ones(1), "img_in.weight": torch.ones(3072, 1)}, "klein-4B"),
        ({"single_stream_modulation.lin.weight": torch.ones(1), "img_in.weight": torch.ones(6144, 1)}, "FLUX.2-dev"),
    ],
)
def test_family_is_recognized(tmp_path: Path, state: dict[str, torch.Tensor], repo: str):
    assert infer_config_repo(save(state, tmp_path / "model.safetensors")).endswith(repo)


# -- LoKr --------------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "file_layer", "layers"),
    [
        ("z-image", "diffusion_model.layers.0.attention.to_q", ["layers.0.attention.to_q"]),
        ("z-image", "lycoris_layers_0_feed_forward_w1", ["layers.0.feed_forward.w1"]),
        ("sd-eps", "lora_unet_mid_block_resnets_0_conv1", ["mid_block.resnets.0.conv1"]),
        (
            "flux2-klein",
            "diffusion_model.double_blocks.0.img_attn.qkv",
            [f"transformer_blocks.0.attn.to_{which}" for which in "qkv"],
        ),
    ],
)
@pytest.mark.parametrize("is_low_rank", [False, True])
def test_lokr_is_merged_into_the_base(tmp_path: Path, family: str, file_layer: str, layers: list[str], is_low_rank):
    def read_weight(pipeline: Any) -> torch.Tensor:
        denoiser = pipeline.unet if family == "sd-eps" else pipeline.transformer
        return torch.cat([denoiser.get_submodule(layer).weight for layer in layers])

    original = make_pipeline(family)
    original.save_pretrained(tmp_path / "folder")
    weight = read_weight(original)
    num_rows = 2 if len(weight) % 2 == 0 else 1
    first = torch.randn(num_rows, 4)
    up = torch.randn(len(weight) // num_rows, 2)
    down = torch.randn(2, weight.shape[1] // 4, *weight.shape[2:])
    second = torch.tensordot(up, down, dims=1)
    # LyCORIS saves the kernel of a low-rank factor flattened, and ignores alpha without a low-rank factor.
    parts = {"lokr_w2_a": up, "lokr_w2_b": down.flatten(1)} if is_low_rank else {"lokr_w2": second}
    state = add_prefix(f"{file_layer}.", parts | {"lokr_w1": first, "alpha": torch.tensor(6.0)})
    lokr = {"path": save(state, tmp_path / "lokr.safetensors"), "weight": 0.5}
    merged = load_pipeline(ModelConfig(path=str(tmp_path / "folder"), loras=[lokr]))
    update = torch.kron(first.view(num_rows, 4, *[1] * (weight.ndim - 2)), second)
    torch.testing.assert_close(read_weight(merged), weight + 0.5 * (3 if is_low_rank else 1) * update)


def test_lokr_multiplies_inputs_like_its_dense_update():
    update = KroneckerUpdate(torch.randn(2, 3), torch.randn(4, 5), torch.tensor([5, 6, 1]))
    x = torch.randn(2, 7, 15)
    torch.testing.assert_close(update(x), x @ update.to_dense().T)


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        (["lokr_w1"], "lacks a matrix"),
        (["lokr_w1", "lokr_w2"], "different shape"),
        (["lokr_w1", "lokr_w2", "dora_scale"], "dora_scale, which is not part of a plain LoKr"),
    ],
)
def test_unusable_lokr_is_rejected(tmp_path: Path, parts: list[str], message: str):
    state = {f"lora_unet_mid_block_resnets_0_time_emb_proj.{part}": torch.ones(3, 3) for part in parts}
    with pytest.raises(WeightsError, match=message):
        load_lora(make_pipeline("sd-eps"), save(state, tmp_path / "lokr.safetensors"))
