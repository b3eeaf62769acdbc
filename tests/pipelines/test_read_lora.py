"""LoRA files of other programs change a model as they say: by alpha / rank * B A in each layer."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers.loaders.lora_base import LORA_ADAPTER_METADATA_KEY
from peft import LoraConfig, get_peft_model
from peft.tuners.lora import LoraLayer
from safetensors.torch import load_file, save_file

from raftdiff.core.errors import WeightsError
from raftdiff.pipelines.lora.apply import attach_lora, load_lora
from raftdiff.pipelines.lora.read import read_lora
from support.families import make_pipeline
from support.rounding import assert_different, assert_same
from support.tiny_text import make_tiny_language_model

PEFT, PEFT_DEFAULT = (".lora_A.weight", ".lora_B.weight"), (".lora_A.default.weight", ".lora_B.default.weight")
KOHYA, OLD = (".lora_down.weight", ".lora_up.weight"), ("_lora.down.weight", "_lora.up.weight")
UNET = "unet.down_blocks.1.attentions.0.transformer_blocks.0"
CLIP = "text_encoder.encoder.layers"
FLUX = "transformer.transformer_blocks.0"
T5 = "encoder.block.0.layer.0.SelfAttention"

FORMATS: dict[str, tuple[str, tuple[str, str], dict[str, str]]] = {
    "kohya-ss": (
        "sd-eps",
        KOHYA,
        {
            "lora_unet_down_blocks_1_attentions_0_transformer_blocks_0_attn1_to_q": f"{UNET}.attn1.to_q",
            "lora_unet_down_blocks_1_attentions_0_transformer_blocks_0_attn1_to_out_0": f"{UNET}.attn1.to_out.0",
            "lora_unet_down_blocks_1_attentions_0_transformer_blocks_0_attn2_to_k": f"{UNET}.attn2.to_k",
            "lora_unet_down_blocks_0_resnets_0_conv1": "unet.down_blocks.0.resnets.0.conv1",  # LoCon
            "lora_te_text_model_encoder_layers_0_self_attn_q_proj": f"{CLIP}.0.self_attn.q_proj",
            "lora_te_text_model_encoder_layers_1_mlp_fc1": f"{CLIP}.1.mlp.fc1",
        },
    ),
    "kohya-ss, a text encoder alone": (
        "sd-eps",
        KOHYA,
        {f"lora_te_text_model_encoder_layers_0_self_attn_{x}_proj": f"{CLIP}.0.self_attn.{x}_proj" for x in "qkv"},
    ),
    "kohya-ss, SDXL": (
        "sdxl",
        KOHYA,
        {
            "lora_unet_input_blocks_3_1_transformer_blocks_0_attn1_to_q": f"{UNET}.attn1.to_q",
            "lora_unet_input_blocks_1_0_in_layers_2": "unet.down_blocks.0.resnets.0.conv1",
            "lora_te1_text_model_encoder_layers_0_self_attn_q_proj": f"{CLIP}.0.self_attn.q_proj",
            "lora_te2_text_model_encoder_layers_0_mlp_fc2": "text_encoder_2.text_model.encoder.layers.0.mlp.fc2",
        },
    ),
    "kohya-ss, Flux": (
        "flux",
        KOHYA,
        {
            "lora_unet_double_blocks_0_img_attn_qkv": " ".join(f"{FLUX}.attn.to_{x}" for x in "qkv"),
            "lora_unet_double_blocks_0_img_mlp_0": f"{FLUX}.ff.net.0.proj",
            "lora_te1_text_model_encoder_layers_0_self_attn_q_proj": f"{CLIP}.0.self_attn.q_proj",
            "lora_te3_encoder_block_0_layer_0_SelfAttention_q": f"text_encoder_2.{T5}.q",
        },
    ),
    "ComfyUI, Flux": (
        "flux",
        KOHYA,
        {
            "diffusion_model.double_blocks.0.img_attn.qkv": " ".join(f"{FLUX}.attn.to_{x}" for x in "qkv"),
            "text_encoders.clip_l.transformer.text_model.encoder.layers.0.mlp.fc1": f"{CLIP}.0.mlp.fc1",
            f"text_encoders.t5xxl.transformer.{T5}.q": f"text_encoder_2.{T5}.q",
        },
    ),
    "OneTrainer, Flux": (
        "flux",
        KOHYA,
        {
            "lora_transformer_transformer_blocks_0_attn_add_k_proj": f"{FLUX}.attn.add_k_proj",
            "lora_transformer_single_transformer_blocks_0_proj_out": "transformer.single_transformer_blocks.0.proj_out",
            "lora_te2_encoder_block_0_layer_0_SelfAttention_q": f"text_encoder_2.{T5}.q",
        },
    ),
    "ai-toolkit, SD3": ("sd3", PEFT, {f"{FLUX}.attn.to_k": f"{FLUX}.attn.to_k"}),
    "ai-toolkit, Z-Image": (
        "z-image",
        PEFT,
        {f"diffusion_model.layers.0.{x}": f"transformer.layers.0.{x}" for x in ("attention.to_q", "feed_forward.w1")},
    ),
    "peft, the original Flux": (
        "flux",
        PEFT,
        {"diffusion_model.double_blocks.0.img_attn.qkv": " ".join(f"{FLUX}.attn.to_{x}" for x in "qkv")},
    ),
    "peft, the original Z-Image": (
        "z-image",
        PEFT,
        {
            "diffusion_model.layers.0.attention.qkv": " ".join(f"transformer.layers.0.attention.to_{x}" for x in "qkv"),
            "diffusion_model.layers.0.feed_forward.w1": "transformer.layers.0.feed_forward.w1",
        },
    ),
    "musubi-tuner, Qwen-Image": (
        "qwen-image",
        KOHYA,
        {"lora_unet_transformer_blocks_0_img_mod_1": f"{FLUX}.img_mod.1"},
    ),
    "DiffSynth, Qwen-Image": ("qwen-image", PEFT_DEFAULT, {"transformer_blocks.0.attn.to_q": f"{FLUX}.attn.to_q"}),
    "diffusers, before peft": (
        "sd-eps",
        OLD,
        {
            "unet.down_blocks.1.attentions.0.transformer_blocks.0.attn1.processor.to_out": f"{UNET}.attn1.to_out.0",
            "text_encoder.text_model.encoder.layers.0.self_attn.to_q": f"{CLIP}.0.self_attn.q_proj",
        },
    ),
    "a compiled model": (
        "sd-eps",
        PEFT_DEFAULT,
        {f"base_model.model._orig_mod.{UNET.removeprefix('unet.')}.attn2.to_v": f"{UNET}.attn2.to_v"},
    ),
}
"""For each format its model, the endings of A and B, and the layers: one, or several that the original model fuses."""


def write_lora(pipeline: Any, file: Path, form: str = "kohya-ss", *, dora: bool = False) -> dict[str, torch.Tensor]:
    """Write a random LoRA whose ranks and alphas differ by layer, and return the weights that layers get from it."""
    (_, (a_end, b_end), layers), state, changed = FORMATS[form], {}, {}
    file.parent.mkdir(exist_ok=True)
    for i, (key, names) in enumerate(layers.items()):
        modules = [
            getattr(pipeline, part).get_submodule(name) for part, _, name in (n.partition(".") for n in names.split())
        ]
        weight, rank, alpha = torch.cat([module.weight.detach() for module in modules]), 2 + i % 3, 0.5 * 4**i
        a = 0.1 * torch.randn(rank, *weight.shape[1:])
        b = 0.1 * torch.randn(len(weight), rank, *[1] * (weight.ndim - 2))
        state |= {key + a_end: a, key + b_end: b, f"{key}.alpha": torch.tensor(alpha)}
        result = weight + alpha / rank * (b.flatten(1) @ a.flatten(1)).view(weight.shape)
        if dora:
            lengths = torch.rand(len(weight), *[1] * (weight.ndim - 1)) + 0.5
            state[f"{key}.dora_scale"] = lengths
            result *= lengths / result.flatten(1).norm(dim=1).view(lengths.shape)
        changed |= zip(names.split(), result.chunk(len(modules)), strict=True)
    save_file(state, file)
    return changed


def get_layer_weights(pipeline: Any) -> dict[str, torch.Tensor]:
    """The weights of the linear and convolutional layers, with the LoRAs that are beside them."""
    found = {}
    for part, module in pipeline.components.items():
        for name, layer in module.named_modules() if isinstance(module, torch.nn.Module) else ():
            if isinstance(layer, LoraLayer):
                layer.merge()
            if isinstance(layer, (LoraLayer, torch.nn.Linear, torch.nn.Conv2d)):
                found[f"{part}.{name}"] = layer.weight.detach().clone()
    return found


@pytest.mark.parametrize(
    ("form", "dora"), [*((form, False) for form in FORMATS), ("kohya-ss", True), ("kohya-ss, Flux", True)]
)
def test_layer_deltas_match_file(form: str, dora: bool, tmp_path: Path):
    family, file = FORMATS[form][0], tmp_path / "lora.safetensors"
    merged, beside = make_pipeline(family), make_pipeline(family)
    before = get_layer_weights(merged)
    changed = write_lora(merged, file, form, dora=dora)
    load_lora(merged, str(file))
    attach_lora(beside, file, "it")
    found, attached = get_layer_weights(merged), get_layer_weights(beside)
    for name, weight in before.items():
        if name in changed:
            assert_different(changed[name], weight)
            assert_same(found[name], changed[name])
            assert_same(attached[name], changed[name])
        else:
            assert torch.equal(found[name], weight) and torch.equal(attached[name], weight)
    assert len(changed) == len(changed.keys() & before.keys())


# peft comments on a LoRA for both Conv1D layers and a tied Linear one.
@pytest.mark.filterwarnings("ignore:fan_in_fan_out is set to:UserWarning")
@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings=True`:UserWarning")
@pytest.mark.filterwarnings("ignore:Setting `save_embedding_layers`:UserWarning")
def test_peft_config_gives_per_layer_scale(tmp_path: Path):
    trained, merged = make_tiny_language_model("gpt2"), make_tiny_language_model("gpt2")
    config = LoraConfig(
        r=4,
        lora_alpha=6,
        target_modules=["c_attn", "c_fc", "lm_head"],
        rank_pattern={"c_fc": 2},
        alpha_pattern={"h.0.attn.c_attn": 3},
        use_rslora=True,
        init_lora_weights=False,
    )
    wrapped = get_peft_model(trained.transformer, config)
    wrapped.save_pretrained(str(tmp_path))
    load_lora(merged, str(tmp_path))
    words = torch.arange(10)[None]
    base = make_tiny_language_model("gpt2").transformer(words).logits
    assert_same(merged.transformer(words).logits, wrapped(words).logits)
    assert_different(merged.transformer(words).logits, base)
    (tmp_path / "adapter_config.json").unlink()
    with pytest.raises(
        WeightsError, match=r"\A.* the scale of the LoRA cannot be read .* with adapter_config.json .*\Z"
    ):
        load_lora(merged, str(tmp_path))


def test_diffusers_header_gives_scale(tmp_path: Path):
    file, layer = tmp_path / "lora.safetensors", f"{UNET}.attn1.to_q"
    a, b = torch.randn(4, 16), torch.randn(16, 4)
    settings = {"unet.lora_alpha": 8, "unet.alpha_pattern": {"attn1.to_q": 2}}
    state = {f"{layer}.lora_A.weight": a, f"{layer}.lora_B.weight": b}
    save_file(state, file, {LORA_ADAPTER_METADATA_KEY: json.dumps(settings)})
    assert_same(read_lora(file, make_pipeline("sd-eps"))[f"{layer}.lora_B.weight"], 2 / 4 * b)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float8_e4m3fn, torch.float64])
def test_every_storage_dtype_is_read(dtype: torch.dtype, tmp_path: Path):
    file = tmp_path / "lora.safetensors"
    write_lora(make_pipeline("sd-eps"), file)
    state = {name: tensor.clamp(max=448).to(dtype) for name, tensor in load_file(file).items()}  # fp8 ends there
    save_file({name: tensor.float() for name, tensor in state.items()}, file)
    expected = read_lora(file, make_pipeline("sd-eps"))
    save_file(state, file)
    for name, tensor in read_lora(file, make_pipeline("sd-eps")).items():
        assert_same(tensor, expected[name])


def test_bundled_embedding_is_reported_and_skipped(tmp_path: Path, caplog):
    file, pipeline = tmp_path / "lora.safetensors", make_pipeline("sd-eps")
    changed = write_lora(pipeline, file)
    save_file(load_file(file) | {"bundle_emb.dotted.string_to_param.*": torch.ones(2, 16)}, file)
    assert len(read_lora(file, pipeline)) == 2 * len(changed)
    assert "bundle_emb.dotted.string_to_param.*" in caplog.text


def drop_keys(part: str) -> Callable[[dict], dict]:
    return lambda state: {name: tensor for name, tensor in state.items() if part not in name}


def rename_keys(old: str, new: str) -> Callable[[dict], dict]:
    return lambda state: {name.replace(old, new): tensor for name, tensor in state.items()}


def add_keys(*names: str, shape: tuple[int, ...] = (16, 1)) -> Callable[[dict], dict]:
    return lambda state: state | {name: torch.ones(shape) for name in names}


QUERY = "lora_te_text_model_encoder_layers_0_self_attn_q_proj"


@pytest.mark.parametrize(
    ("family", "change", "line"),
    [
        (
            "flux",
            add_keys(),
            r"does not fit FluxPipeline: 4 of 6 layers are not in it, .*; use a LoRA .* of this family",
        ),
        (
            "flux2",
            add_keys(),
            r"does not fit Flux2Pipeline: 6 of 6 layers are not in it, .*; use a LoRA .* of this family",
        ),
        (
            "sdxl",
            add_keys(),
            r"does not fit .*XLPipeline: 1 of 6 layers .* shape, .*; use a LoRA .* of this family",
        ),
        (
            "sd-eps",
            rename_keys("fc1", "fc7"),
            r"does not fit .*: 1 of 6 layers are not in it, .*_fc7; use the model that .*",
        ),
        ("sd-eps", drop_keys("lora_up"), r"6 of 6 layers lack a matrix .*; download or export .*"),
        (
            "sd-eps",
            lambda state: state | {f"{QUERY}.alpha": torch.tensor(torch.nan)},
            r"the scale of the LoRA cannot be read from its settings \(it is nan for .*q_proj\); download .*",
        ),
        ("sd-eps", lambda state: {}, r"has no LoRA weights.* nothing"),
        (
            "sd-eps",
            lambda state: {"unet.conv_in.weight": torch.ones(2)},
            r"has no LoRA weights.* unet.conv_in.weight",
        ),
        ("sd-eps", add_keys(f"{QUERY}.lokr_w1", f"{QUERY}.hada_w1_a"), r".* unsupported .* \(LoHa, LoKr\); .*"),
        ("sd-eps", add_keys(f"{QUERY}.lora_mid.weight"), r".* unsupported .* \(Tucker\); .*"),
        ("sd-eps", add_keys(f"{QUERY}.diff_b"), r".* unsupported .* \(full weight differences\); .*"),
        (
            "sd-eps",
            add_keys(f"{QUERY}.dora_scale", shape=(1, 16)),
            r".* unsupported .* \(DoRA over input channels\); .*",
        ),
        ("sd-eps", add_keys("unet.conv_norm_out.weight"), r"also replaces the weights of unet\.conv_norm_out, .*"),
        ("sd-eps", add_keys(f"{QUERY}.lora_A.one.weight", f"{QUERY}.lora_A.two.weight"), r"holds several LoRAs .*"),
    ],
)
def test_invalid_lora_error_gives_reason(family: str, change: Callable[[dict], dict], line: str, tmp_path: Path):
    file = tmp_path / "lora.safetensors"
    write_lora(make_pipeline("sd-eps"), file)
    save_file(change(load_file(file)), file)
    with pytest.raises(WeightsError, match=rf"\A{file}:? {line}\Z"):
        read_lora(file, make_pipeline(family))


@pytest.mark.parametrize("family", ["flux", "flux2"])
def test_layer_that_diffusers_would_drop_is_an_error(family, tmp_path):
    file, pipeline = tmp_path / "lora.safetensors", make_pipeline(family)
    size = pipeline.transformer.transformer_blocks[0].attn.to_q.in_features

    def describe_layer(name):
        return {name + KOHYA[0]: torch.ones(2, size), name + KOHYA[1]: torch.ones(size, 2)}

    state = describe_layer("lora_unet_double_blocks_0_img_attn_proj")
    save_file(state, file)
    assert len(read_lora(file, pipeline)) == 2
    save_file(state | describe_layer("lora_unet_distilled_guidance_layer_in_proj"), file)
    with pytest.raises(WeightsError, match="layers (are not in it|that diffusers cannot load)"):
        read_lora(file, pipeline)


def test_z_image_lora_may_have_a_layer_both_fused_and_split(tmp_path):
    file, pipeline = tmp_path / "lora.safetensors", make_pipeline("z-image")
    size = pipeline.transformer.layers[0].attention.to_q.in_features
    state = {}
    for name in ("qkv", "out", "to_q", "to_k", "to_v", "to_out_0"):
        layer = f"lora_unet_layers_0_attention_{name}"
        state[layer + KOHYA[0]] = torch.ones(2, size)
        state[layer + KOHYA[1]] = torch.ones(3 * size if name == "qkv" else size, 2)
    save_file(state, file)
    layers = {name.partition(".lora_")[0] for name in read_lora(file, pipeline)}
    assert layers == {f"transformer.layers.0.attention.to_{name}" for name in ("q", "k", "v", "out.0")}


@pytest.mark.parametrize(
    ("names", "suffixes"),
    [
        (("unet.conv_in", "unet.conv_out"), PEFT),
        (("lora_unet_conv_in", "lora_unet_conv_out"), KOHYA),
    ],
)
def test_lora_on_first_convolution_fits_inpainting_checkpoint_after_the_remedy(names, suffixes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    unet = make_pipeline("sd-eps").unet
    state = {}
    for name, layer in zip(names, (unet.conv_in, unet.conv_out), strict=True):
        state[name + suffixes[0]] = torch.ones(2, *layer.weight.shape[1:])
        state[name + suffixes[1]] = torch.ones(layer.out_channels, 2, 1, 1)
    save_file(state, "my-lora.safetensors")
    pipeline = make_pipeline("sd-inpaint")
    with pytest.raises(WeightsError, match=rf"remove the tensors of {names[0]} .*lora.md#inpainting-checkpoints"):
        load_lora(pipeline, "my-lora.safetensors")

    guide = (Path(__file__).parents[2] / "docs" / "lora.md").read_text(encoding="utf-8")
    [remedy] = re.findall(r"### Inpainting checkpoints\n[^#]*?```python\n(.*?)```", guide, re.DOTALL)
    exec(remedy, {})
    expected = pipeline.unet.conv_out.weight + 2
    load_lora(pipeline, "my-lora-inpainting.safetensors")
    assert_same(pipeline.unet.conv_out.weight, expected)


def test_merge_rounds_once_and_reports_retained_update(tmp_path: Path, caplog):
    file, pipeline = tmp_path / "lora.safetensors", make_pipeline("sd-eps")
    pipeline.unet.to(torch.bfloat16)
    layer = pipeline.unet.get_submodule(UNET.removeprefix("unet.")).attn1.to_q
    layer.weight.data.fill_(1)  # the next bfloat16 is 4 / 512 above it
    change = torch.tensor([3.0] * 4 + [1.75] * 12)[:, None] / 512
    save_file({f"{UNET}.attn1.to_q.lora_A.weight": torch.ones(1, 16), f"{UNET}.attn1.to_q.lora_B.weight": change}, file)
    load_lora(pipeline, str(file))
    assert layer.weight[:, 0].tolist() == [1 + 4 / 512] * 4 + [1.0] * 12
    assert "66% of its weight update" in caplog.text  # 4 * 3 * 4 / (4 * 3 ** 2 + 12 * 1.75 ** 2)
