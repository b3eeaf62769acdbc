"""Tiny checkpoints in the format of a model's authors, which model sites use: what diffusers' converters read, and its
scripts/convert_diffusers_to_original_stable_diffusion.py writes."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

UNET = {
    "time_embedding.linear_1": "time_embed.0",
    "time_embedding.linear_2": "time_embed.2",
    "add_embedding.linear_1": "label_emb.0.0",
    "add_embedding.linear_2": "label_emb.0.2",
    "conv_in": "input_blocks.0.0",
    "conv_norm_out": "out.0",
    "conv_out": "out.2",
}
RESNET = {
    "norm1": "in_layers.0",
    "conv1": "in_layers.2",
    "time_emb_proj": "emb_layers.1",
    "norm2": "out_layers.0",
    "conv2": "out_layers.3",
    "conv_shortcut": "skip_connection",
}
OPEN_CLIP = {
    "text_model.embeddings.position_embedding.weight": "positional_embedding",
    "text_model.embeddings.token_embedding": "token_embedding",
    "text_model.final_layer_norm": "ln_final",
    "text_model.encoder.layers": "transformer.resblocks",
    "self_attn.qkv.": "attn.in_proj_",
    "self_attn": "attn",
    "layer_norm": "ln_",
    "mlp.fc1": "mlp.c_fc",
    "mlp.fc2": "mlp.c_proj",
}
SD3 = {
    "pos_embed.pos_embed": "pos_embed",
    "pos_embed.proj": "x_embedder.proj",
    "time_text_embed.timestep_embedder": "t_embedder",
    "time_text_embed.text_embedder": "y_embedder",
    "embedder.linear_1": "embedder.mlp.0",
    "embedder.linear_2": "embedder.mlp.2",
    "norm_out.linear": "final_layer.adaLN_modulation.1",
    "transformer_blocks": "joint_blocks",
    "norm1.linear": "x_block.adaLN_modulation.1",
    "norm1_context.linear": "context_block.adaLN_modulation.1",
    "attn.to_qkv": "x_block.attn.qkv",
    "attn.add_qkv": "context_block.attn.qkv",
    "attn.to_out.0": "x_block.attn.proj",
    "ff.net.0.proj": "x_block.mlp.fc1",
    "ff.net.2": "x_block.mlp.fc2",
    "proj_out": "final_layer.linear",
}
Z_IMAGE = {"all_": "", ".2-1": "", "to_qkv": "qkv", "to_out.0": "out", "norm_q": "q_norm", "norm_k": "k_norm"}
FLUX2 = {
    "time_guidance_embed.timestep_embedder.linear_1": "time_in.in_layer",
    "time_guidance_embed.timestep_embedder.linear_2": "time_in.out_layer",
    "x_embedder": "img_in",
    "context_embedder": "txt_in",
    "norm_out.linear": "final_layer.adaLN_modulation.1",
    ".linear.": ".lin.",
    "proj_out": "final_layer.linear",
    "single_transformer_blocks.0.attn.to_qkv_mlp_proj": "single_blocks.0.linear1",
    "single_transformer_blocks.0.attn.to_out": "single_blocks.0.linear2",
    "single_transformer_blocks.0.attn.norm_q.weight": "single_blocks.0.norm.query_norm.scale",
    "single_transformer_blocks.0.attn.norm_k.weight": "single_blocks.0.norm.key_norm.scale",
    "transformer_blocks": "double_blocks",
    ".attn.to_qkv": ".img_attn.qkv",
    ".attn.add_qkv": ".txt_attn.qkv",
    ".attn.to_out.0": ".img_attn.proj",
    ".attn.to_add_out": ".txt_attn.proj",
    ".attn.norm_q.weight": ".img_attn.norm.query_norm.scale",
    ".attn.norm_k.weight": ".img_attn.norm.key_norm.scale",
    ".attn.norm_added_q.weight": ".txt_attn.norm.query_norm.scale",
    ".attn.norm_added_k.weight": ".txt_attn.norm.key_norm.scale",
    "ff.linear_in": "img_mlp.0",
    "ff.linear_out": "img_mlp.2",
    "ff_context.linear_in": "txt_mlp.0",
    "ff_context.linear_out": "txt_mlp.2",
}
KREA2 = {
    "img_in.": "first.",
    "time_embed.linear_1": "tmlp.0",
    "time_embed.linear_2": "tmlp.2",
    "time_mod_proj": "tproj.1",
    "txt_in.norm.weight": "txtmlp.0.scale",
    "txt_in.linear_1": "txtmlp.1",
    "txt_in.linear_2": "txtmlp.3",
    "text_fusion": "txtfusion",
    "transformer_blocks": "blocks",
    "final_layer.norm.weight": "last.norm.scale",
    "final_layer.scale_shift_table": "last.modulation.lin",
    "final_layer": "last",
    "to_out.0": "wo",
    "to_gate": "gate",
    "attn.to_": "attn.w",
    "norm_q.weight": "qknorm.qnorm.scale",
    "norm_k.weight": "qknorm.knorm.scale",
    ".ff.": ".mlp.",
    "norm1.weight": "prenorm.scale",
    "norm2.weight": "postnorm.scale",
    "scale_shift_table": "mod.lin",
}
ANIMA = {
    "time_embed.t_embedder": "t_embedder.1",
    "time_embed.norm": "t_embedding_norm",
    "patch_embed.proj": "x_embedder.proj.1",
    "transformer_blocks": "blocks",
    "norm1.linear_": "adaln_modulation_self_attn.",
    "norm2.linear_": "adaln_modulation_cross_attn.",
    "norm3.linear_": "adaln_modulation_mlp.",
    "norm_out.linear_": "final_layer.adaln_modulation.",
    "proj_out": "final_layer.linear",
    "attn1": "self_attn",
    "attn2": "cross_attn",
    "to_out.0": "output_proj",
    "ff.net.0.proj": "mlp.layer1",
    "ff.net.2": "mlp.layer2",
    **{f"to_{which}": f"{which}_proj" for which in "qkv"},
    **{f"norm_{which}": f"{which}_norm" for which in "qk"},
}
WAN_RESNET = {"norm1": "residual.0", "conv1": "residual.2", "norm2": "residual.3", "conv2": "residual.6"}
WAN_VAE = {
    "conv_shortcut": "shortcut",
    "mid_block.resnets.0": "middle.0",
    "mid_block.attentions.0": "middle.1",
    "mid_block.resnets.1": "middle.2",
    "down_blocks": "downsamples",
    "conv_in": "conv1",
    "norm_out": "head.0",
    "conv_out": "head.2",
    "post_quant_conv": "conv2",
    "quant_conv": "conv1",
}
ATTENTION = {"group_norm": "norm", "to_q": "q", "to_k": "k", "to_v": "v", "to_out.0": "proj_out"}


def write_checkpoint(pipeline: Any, file: Path, *, parts: tuple[str, ...] = ("unet", "vae", "text_encoder")) -> None:
    """Write parts of a tiny pipeline to a single file: of SD3 the transformer and the VAE, of Z-Image the transformer.

    Flux keeps diffusers' names, because its converter is for one size alone.
    """
    state = {}
    if getattr(pipeline, "transformer", None):
        weights = pipeline.transformer.state_dict()
        names = {"StableDiffusion3Pipeline": SD3, "ZImagePipeline": Z_IMAGE}.get(type(pipeline).__name__, {})
        for name in weights if names is SD3 else ():
            if re.match(r"norm_out|transformer_blocks.0.norm1_context", name):  # of the only block, which is the last
                weights[name] = torch.cat(weights[name].chunk(2)[::-1])
        prefix = "model.diffusion_model." if names else ""
        state |= {f"{prefix}{name}": tensor for name, tensor in _rename_keys(weights, names).items()}
        parts = ("vae",) if names is SD3 else ()
    if "unet" in parts:
        state |= {
            f"model.diffusion_model.{_convert_unet_key(name)}": t for name, t in pipeline.unet.state_dict().items()
        }
    if "vae" in parts:
        state |= {f"first_stage_model.{name}": tensor for name, tensor in convert_vae(pipeline.vae).items()}
    if "text_encoder" in parts:
        second = getattr(pipeline, "text_encoder_2", None)
        prefix = "conditioner.embedders.0" if second else "cond_stage_model"
        state |= {f"{prefix}.transformer.text_model.{n}": t for n, t in pipeline.text_encoder.state_dict().items()}
        if second:
            weights = second.state_dict()
            state["conditioner.embedders.1.model.text_projection"] = weights.pop("text_projection.weight").T
            state |= {f"conditioner.embedders.1.model.{n}": t for n, t in _rename_keys(weights, OPEN_CLIP).items()}
    save_file({name: tensor.contiguous() for name, tensor in state.items()}, file)


def convert_transformer(pipeline: Any) -> dict[str, torch.Tensor]:
    """Return the weights of a tiny Z-Image, FLUX.2, Krea 2 or Anima as its file in `diffusion_models` has them."""
    weights = pipeline.transformer.state_dict()
    match type(pipeline.transformer).__name__:
        case "ZImageTransformer2DModel":
            return _rename_keys(weights, Z_IMAGE)
        case "Flux2Transformer2DModel":
            weights["norm_out.linear.weight"] = torch.cat(weights["norm_out.linear.weight"].chunk(2)[::-1])
            return _rename_keys(weights, FLUX2)
        case "Krea2Transformer2DModel":
            renamed = {_replace_all(name, KREA2): tensor for name, tensor in weights.items()}
            return {name: tensor.flatten() if "mod.lin" in name else tensor for name, tensor in renamed.items()}
    conditioner = {f"net.llm_adapter.{name}": tensor for name, tensor in pipeline.text_conditioner.state_dict().items()}
    return {f"net.{_replace_all(name, ANIMA)}": tensor for name, tensor in weights.items()} | conditioner


def convert_vae(vae: Any) -> dict[str, torch.Tensor]:
    """Return the weights of a VAE as its file in `vae` has them. Qwen-Image's must have the published depth."""
    state = {}
    for name, tensor in vae.state_dict().items():
        if type(vae).__name__ == "AutoencoderKLQwenImage":
            name = re.sub(r"up_blocks\.(\d)\.resnets\.(\d)", lambda m: f"upsamples.{4 * int(m[1]) + int(m[2])}", name)
            name = re.sub(r"up_blocks\.(\d)\.upsamplers\.0", lambda m: f"upsamples.{4 * int(m[1]) + 3}", name)
            state[_replace_all(name, WAN_RESNET | WAN_VAE)] = tensor
            continue
        if re.search(r"attentions\.0\.(to_\w+(\.0)?)\.weight", name):
            tensor = tensor[:, :, None, None]
        if type(vae).__name__ == "AutoencoderKLFlux2":
            name = re.sub("^quant", "encoder.quant", name).replace("post_quant", "decoder.post_quant")
        state[_convert_vae_key(name, len(vae.config.block_out_channels) - 1)] = tensor
    return state


def _replace_all(name: str, names: dict[str, str]) -> str:
    for old, new in names.items():
        name = name.replace(old, new)
    return name


def _rename_keys(weights: dict[str, torch.Tensor], names: dict[str, str]) -> dict[str, torch.Tensor]:
    """Replace parts of the names, and join the projections of queries, keys and values to one matrix, if there are any
    names."""
    found = {}
    for name, tensor in weights.items():
        projection = re.search(r"\b(to_|add_|)([qkv])(_proj)?\.", name) if names else None
        if projection and projection[2] != "q":
            continue
        if projection:
            start, end = projection.span(2)
            tensor = torch.cat([weights[name[:start] + which + name[end:]] for which in "qkv"])
            name = f"{name[:start]}qkv.{name[projection.end() :]}"
        found[_replace_all(name, names)] = tensor
    return found


def _convert_unet_key(name: str) -> str:
    """The name of a weight of a UNet with one layer per block, whose upper half begins with attention."""
    layer, kind = name.rsplit(".", 1)
    if layer in UNET:
        return f"{UNET[layer]}.{kind}"
    place, i, part, j, rest = re.match(r"(down|mid|up)_block(?:s\.(\d+))?\.(\w+)\.(\d+)\.(.*)", name).groups()
    if part == "resnets":
        layer, kind = rest.rsplit(".", 1)
        rest = f"{RESNET[layer]}.{kind}"
    if place == "mid":
        return f"middle_block.{1 if part == 'attentions' else 2 * int(j)}.{rest}"
    if part == "downsamplers":
        return f"input_blocks.{2 * int(i) + 2}.0.{rest.replace('conv', 'op')}"
    if part == "upsamplers":
        return f"output_blocks.{2 * int(i) + 1}.2.{rest}"
    block = f"input_blocks.{2 * int(i) + int(j) + 1}" if place == "down" else f"output_blocks.{2 * int(i) + int(j)}"
    return f"{block}.{int(part == 'attentions')}.{rest}"


def _convert_vae_key(name: str, last: int) -> str:
    """The name of a weight of a VAE whose blocks are numbered up to `last`."""
    name = name.replace("conv_norm_out", "norm_out").replace("conv_shortcut", "nin_shortcut")
    name = re.sub(r"mid_block\.resnets\.(\d)", lambda m: f"mid.block_{int(m[1]) + 1}", name)
    name = re.sub(
        r"mid_block\.attentions\.0\.(group_norm|to_out\.0|to_\w)", lambda m: f"mid.attn_1.{ATTENTION[m[1]]}", name
    )
    name = re.sub(r"down_blocks\.(\d)\.resnets", r"down.\1.block", name)
    name = re.sub(r"down_blocks\.(\d)\.downsamplers\.0", r"down.\1.downsample", name)
    name = re.sub(r"up_blocks\.(\d)\.resnets", lambda m: f"up.{last - int(m[1])}.block", name)
    return re.sub(r"up_blocks\.(\d)\.upsamplers\.0", lambda m: f"up.{last - int(m[1])}.upsample", name)


def write_configuration(pipeline: Any, folder: Path) -> str:
    """Write the configuration of a pipeline without its weights, as a hub's cache has it."""
    pipeline.save_pretrained(str(folder))
    for file in folder.rglob("*.safetensors"):
        file.unlink()
    return str(folder)


def has_same_weights(one: torch.nn.Module, other: torch.nn.Module) -> bool:
    mine, theirs = one.state_dict(), other.state_dict()
    return mine.keys() == theirs.keys() and all(torch.equal(mine[name], theirs[name]) for name in mine)
