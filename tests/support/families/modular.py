"""Families that diffusers has only as modular pipelines, and the modular form of the others."""

from __future__ import annotations

from typing import Any

import diffusers
import torch
from diffusers import (
    AnimaModularPipeline,
    AnimaTextConditioner,
    CosmosTransformer3DModel,
    FlowMatchEulerDiscreteScheduler,
    Flux3DistilledModularPipeline,
    Flux3ModularPipeline,
    Flux3Transformer2DModel,
)
from transformers import ByT5Tokenizer, Qwen3Model, Qwen3VLForConditionalGeneration

from support.tiny_models import WIDTH

from .chat import make_qwen3_config, make_qwen_tokenizer, make_qwen_vae
from .parts import make_flux2_vae, register_family
from .qwen_vl import make_qwen3_vl_config, make_qwen3_vl_processor

BOTH_FORMS = {
    "sdxl": "StableDiffusionXLModularPipeline",
    "sd3": "StableDiffusion3ModularPipeline",
    "flux": "FluxModularPipeline",
    "z-image": "ZImageModularPipeline",
}
"""The standard families that are compared with their modular form."""


def assemble(pipeline_class: type, **components: Any) -> Any:
    """A modular pipeline with its default blocks but no prompt upsampler, and the components that they use."""
    blocks = pipeline_class().blocks
    blocks.sub_blocks.pop("prompt_upsampler", None)
    pipeline = pipeline_class(blocks=blocks)
    names = [name for name in pipeline.component_names if components.get(name) is not None]
    pipeline.update_components(**{name: components[name] for name in names})
    return pipeline


def convert_to_modular(pipeline: Any) -> Any:
    """The modular pipeline with the components of a standard one."""
    class_name = type(pipeline).__name__.replace("Pipeline", "ModularPipeline")
    return assemble(getattr(diffusers, class_name), **pipeline.components)


def call_modular(pipeline: Any, *, prompt: list[str], guidance_scale: float = 1.0, **call: Any) -> torch.Tensor:
    """Generate images as the documentation of diffusers does."""
    if "guider" in pipeline.components:
        pipeline.update_components(guider=pipeline.guider.new(guidance_scale=guidance_scale, enabled=True))
    return pipeline(prompt=prompt[0] if len(prompt) == 1 else prompt, output="images", **call | {"output_type": "pt"})


@register_family("anima")
def make_anima() -> AnimaModularPipeline:
    """A second model turns Qwen's hidden states and T5's tokens into embeddings of a fixed length."""
    return assemble(
        AnimaModularPipeline,
        scheduler=FlowMatchEulerDiscreteScheduler(shift=3.0),
        vae=make_qwen_vae(),
        text_encoder=Qwen3Model(make_qwen3_config(layers=2)),
        tokenizer=make_qwen_tokenizer(),
        t5_tokenizer=ByT5Tokenizer(),
        text_conditioner=AnimaTextConditioner(
            source_dim=WIDTH,
            target_dim=WIDTH,
            model_dim=WIDTH,
            num_layers=1,
            num_attention_heads=2,
            target_vocab_size=384,
            min_sequence_length=64,
        ),
        transformer=CosmosTransformer3DModel(
            in_channels=4,
            out_channels=4,
            num_attention_heads=2,
            attention_head_dim=16,
            num_layers=1,
            mlp_ratio=2.0,
            text_embed_dim=WIDTH,
            adaln_lora_dim=4,
            max_size=(4, 32, 32),
            extra_pos_embed_type=None,
        ),
    )


@register_family("flux3-klein", text_encoder_out_layers=[1, 2], max_sequence_length=32)
def make_flux3_klein() -> Flux3ModularPipeline:
    """Takes one prompt in a call, and its blocks create the scheduler."""
    return _make_flux3(Flux3ModularPipeline, flow_map=False)


@register_family("flux3-klein-distilled", text_encoder_out_layers=[1, 2], max_sequence_length=32)
def make_flux3_klein_distilled() -> Flux3DistilledModularPipeline:
    """A flow map: the denoiser also takes the timestep that the step ends at."""
    return _make_flux3(Flux3DistilledModularPipeline, flow_map=True)


def _make_flux3(pipeline_class: type, *, flow_map: bool) -> Any:
    return assemble(
        pipeline_class,
        vae=make_flux2_vae(),
        text_encoder=Qwen3VLForConditionalGeneration(make_qwen3_vl_config(layers=2)),
        tokenizer=make_qwen3_vl_processor(),
        transformer=Flux3Transformer2DModel(
            in_channels=16,
            cond_in_channels=16,
            num_layers=1,
            num_single_layers=2,
            attention_head_dim=16,
            num_attention_heads=2,
            joint_attention_dim=2 * WIDTH,
            timestep_channels=16,
            mlp_ratio=2.0,
            axes_dims_rope=(4, 4, 4, 4),
            flow_map=flow_map,
        ),
    )
