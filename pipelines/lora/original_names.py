"""The names that layers have in a model's original implementation, where other programs do not know diffusers'."""

from __future__ import annotations

from diffusers import DiffusionPipeline, UNet2DConditionModel
from diffusers.utils.torch_utils import unwrap_module

from raftdiff.pipelines.diffusion.families import get_family

FLUX2_LAYERS = {
    "x_embedder": "img_in",
    "context_embedder": "txt_in",
    "proj_out": "final_layer.linear",
    "time_guidance_embed.timestep_embedder.linear_1": "time_in.in_layer",
    "time_guidance_embed.timestep_embedder.linear_2": "time_in.out_layer",
    "time_guidance_embed.guidance_embedder.linear_1": "guidance_in.in_layer",
    "time_guidance_embed.guidance_embedder.linear_2": "guidance_in.out_layer",
    "double_stream_modulation_img.linear": "double_stream_modulation_img.lin",
    "double_stream_modulation_txt.linear": "double_stream_modulation_txt.lin",
    "single_stream_modulation.linear": "single_stream_modulation.lin",
}
FLUX2_DOUBLE_BLOCK_LAYERS = {
    "attn.to_out.0": "img_attn.proj",
    "attn.to_add_out": "txt_attn.proj",
    "ff.linear_in": "img_mlp.0",
    "ff.linear_out": "img_mlp.2",
    "ff_context.linear_in": "txt_mlp.0",
    "ff_context.linear_out": "txt_mlp.2",
}
"""Without the queries, keys and values, which are one layer in the original model."""
FLUX2_SINGLE_BLOCK_LAYERS = {"attn.to_qkv_mlp_proj": "linear1", "attn.to_out": "linear2"}
FLUX2_FINAL_MODULATION = {"norm_out.linear": "final_layer.adaLN_modulation.1"}
"""Computes (shift, scale) in the original model, and (scale, shift) in diffusers."""
ANIMA_OUTER_LAYERS = {
    "patch_embed.proj": "x_embedder.proj.1",
    "time_embed.t_embedder.linear_1": "t_embedder.1.linear_1",
    "time_embed.t_embedder.linear_2": "t_embedder.1.linear_2",
    "norm_out.linear_1": "final_layer.adaln_modulation.1",
    "norm_out.linear_2": "final_layer.adaln_modulation.2",
    "proj_out": "final_layer.linear",
}
"""Anima has the names of NVIDIA's Cosmos-Predict2, from which it was trained."""
ANIMA_BLOCK_LAYERS = {
    "norm1.linear_1": "adaln_modulation_self_attn.1",
    "norm1.linear_2": "adaln_modulation_self_attn.2",
    "norm2.linear_1": "adaln_modulation_cross_attn.1",
    "norm2.linear_2": "adaln_modulation_cross_attn.2",
    "norm3.linear_1": "adaln_modulation_mlp.1",
    "norm3.linear_2": "adaln_modulation_mlp.2",
    "attn1.to_q": "self_attn.q_proj",
    "attn1.to_k": "self_attn.k_proj",
    "attn1.to_v": "self_attn.v_proj",
    "attn1.to_out.0": "self_attn.output_proj",
    "attn2.to_q": "cross_attn.q_proj",
    "attn2.to_k": "cross_attn.k_proj",
    "attn2.to_v": "cross_attn.v_proj",
    "attn2.to_out.0": "cross_attn.output_proj",
    "ff.net.0.proj": "mlp.layer1",
    "ff.net.2": "mlp.layer2",
}
UNET_OUTER_LAYERS = {
    "conv_in": "input_blocks.0.0",
    "conv_out": "out.2",
    "time_embedding.linear_1": "time_embed.0",
    "time_embedding.linear_2": "time_embed.2",
    "add_embedding.linear_1": "label_emb.0.0",
    "add_embedding.linear_2": "label_emb.0.2",
}
RESNET_LAYERS = {
    "conv1": "in_layers.2",
    "conv2": "out_layers.3",
    "time_emb_proj": "emb_layers.1",
    "conv_shortcut": "skip_connection",
}


def get_original_names(pipeline: DiffusionPipeline) -> dict[str, str]:
    """Return the layers of the denoiser that have their original names in the kohya format.

    These are all layers of SDXL, as in kohya-ss/sd-scripts: InvokeAI rejects a file that mixes both kinds of names. Of
    FLUX.2 they are those that have the same weight in the original model, and of Anima all.

    Returns:
        The original name by diffusers' name, both within the denoiser. It may list layers that this model lacks.
    """
    kohya_format = get_family(pipeline).kohya_format
    if kohya_format == "sdxl":
        return _map_unet_layers(unwrap_module(pipeline.unet))
    if kohya_format == "flux2":
        config = pipeline.transformer.config
        double = _map_blocks("transformer_blocks", "double_blocks", config.num_layers, FLUX2_DOUBLE_BLOCK_LAYERS)
        single = _map_blocks(
            "single_transformer_blocks", "single_blocks", config.num_single_layers, FLUX2_SINGLE_BLOCK_LAYERS
        )
        return FLUX2_LAYERS | double | single
    if kohya_format == "anima":
        num_blocks = pipeline.transformer.config.num_layers
        return ANIMA_OUTER_LAYERS | _map_blocks("transformer_blocks", "blocks", num_blocks, ANIMA_BLOCK_LAYERS)
    return {}


def _map_blocks(prefix: str, original_prefix: str, num_blocks: int, layers: dict[str, str]) -> dict[str, str]:
    names = {}
    for index in range(num_blocks):
        for layer, original_layer in layers.items():
            names[f"{prefix}.{index}.{layer}"] = f"{original_prefix}.{index}.{original_layer}"
    return names


def _map_unet_layers(unet: UNet2DConditionModel) -> dict[str, str]:
    """Name the layers as Stability AI's UNet does, which numbers its blocks across all resolutions."""
    names = dict(UNET_OUTER_LAYERS)
    resnets = {"mid_block.resnets.0": "middle_block.0", "mid_block.resnets.1": "middle_block.2"}
    attentions = {"mid_block.attentions.0": "middle_block.1"}

    number = 1  # block 0 is conv_in
    for level, block in enumerate(unet.down_blocks):
        for index in range(len(block.resnets)):
            resnets[f"down_blocks.{level}.resnets.{index}"] = f"input_blocks.{number}.0"
            attentions[f"down_blocks.{level}.attentions.{index}"] = f"input_blocks.{number}.1"
            number += 1
        names[f"down_blocks.{level}.downsamplers.0.conv"] = f"input_blocks.{number}.0.op"
        number += 1

    number = 0
    for level, block in enumerate(unet.up_blocks):
        for index in range(len(block.resnets)):
            resnets[f"up_blocks.{level}.resnets.{index}"] = f"output_blocks.{number}.0"
            attentions[f"up_blocks.{level}.attentions.{index}"] = f"output_blocks.{number}.1"
            number += 1
        position = 2 if hasattr(block, "attentions") else 1  # an upsampler is the last module of the last block
        names[f"up_blocks.{level}.upsamplers.0.conv"] = f"output_blocks.{number - 1}.{position}.conv"

    for name, module in unet.named_modules():
        if name in resnets:
            for layer, original_layer in RESNET_LAYERS.items():
                names[f"{name}.{layer}"] = f"{resnets[name]}.{original_layer}"
        elif name in attentions:
            for layer, _ in module.named_modules(prefix=name):
                names[layer] = attentions[name] + layer.removeprefix(name)
    return names
