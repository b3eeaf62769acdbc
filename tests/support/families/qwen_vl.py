"""Families whose text encoder is a Qwen that could also see pictures: HunyuanImage, Kandinsky 5, Krea 2 and others."""

from __future__ import annotations

from diffusers import (
    AdaptiveProjectedMixGuidance,
    AutoencoderKLHunyuanImage,
    AutoencoderKLQwenImage21,
    FlowMatchEulerDiscreteScheduler,
    HunyuanImagePipeline,
    HunyuanImageTransformer2DModel,
    Kandinsky5T2IPipeline,
    Kandinsky5Transformer3DModel,
    Krea2Pipeline,
    Krea2Transformer2DModel,
    LongCatImagePipeline,
    LongCatImageTransformer2DModel,
    NucleusMoEImagePipeline,
    NucleusMoEImageTransformer2DModel,
    QwenImage21Pipeline,
    QwenImage21Transformer2DModel,
)
from transformers import (
    ByT5Tokenizer,
    CLIPTextModel,
    Qwen2VLImageProcessor,
    Qwen3VLConfig,
    Qwen3VLForConditionalGeneration,
    Qwen3VLModel,
    Qwen3VLProcessor,
    Qwen3VLVideoProcessor,
)

from support.tiny_models import WIDTH, t5, text_config, tokenizer, vae

from .chat import dynamic_shifting, language_model, qwen2_vl, qwen_tokenizer, qwen_vae
from .edits import qwen_processor
from .parts import register_family


def qwen3_vl(layers: int) -> Qwen3VLConfig:
    ids = qwen_tokenizer().convert_tokens_to_ids
    text = language_model(layers, len(qwen_tokenizer()))
    del text["bos_token_id"], text["eos_token_id"]
    text["rope_parameters"] = {"rope_type": "default", "rope_theta": 1e6, "mrope_section": [2, 1, 1]}
    vision = {
        "depth": 1,
        "hidden_size": 16,
        "intermediate_size": 16,
        "num_heads": 2,
        "out_hidden_size": WIDTH,
        "patch_size": 8,
        "num_position_embeddings": 16,
        "deepstack_visual_indexes": [0],
    }
    special = {"image_token_id": ids("<|image_pad|>"), "video_token_id": ids("<|video_pad|>")}
    special |= {"vision_start_token_id": ids("<|vision_start|>"), "vision_end_token_id": ids("<|vision_end|>")}
    return Qwen3VLConfig(text_config=text, vision_config=vision, **special)


def qwen3_vl_processor() -> Qwen3VLProcessor:
    sides = {"shortest_edge": 16 * 16, "longest_edge": 16 * 16}
    sizes = {"patch_size": 8, "temporal_patch_size": 2, "merge_size": 2, "size": sides}
    return Qwen3VLProcessor(
        image_processor=Qwen2VLImageProcessor(**sizes),
        tokenizer=qwen_tokenizer(),
        video_processor=Qwen3VLVideoProcessor(**sizes),
        chat_template=qwen_tokenizer().chat_template,
    )


@register_family("hunyuan-image")
def hunyuan_image() -> HunyuanImagePipeline:
    """A component guides, whose formula changes between the steps."""
    built = HunyuanImagePipeline(
        scheduler=FlowMatchEulerDiscreteScheduler(shift=5.0),
        vae=AutoencoderKLHunyuanImage(
            in_channels=3,
            out_channels=3,
            latent_channels=4,
            block_out_channels=(32, 32),
            layers_per_block=1,
            spatial_compression_ratio=2,
            sample_size=16,
            scaling_factor=0.75,
        ),
        text_encoder=qwen2_vl(),
        tokenizer=qwen_tokenizer(),
        text_encoder_2=t5(WIDTH, ByT5Tokenizer()),
        tokenizer_2=ByT5Tokenizer(),
        transformer=HunyuanImageTransformer2DModel(
            in_channels=4,
            out_channels=4,
            num_attention_heads=2,
            attention_head_dim=8,
            num_layers=1,
            num_single_layers=1,
            num_refiner_layers=1,
            text_embed_dim=WIDTH,
            text_embed_2_dim=WIDTH,
            rope_axes_dim=(4, 4),
        ),
        guider=AdaptiveProjectedMixGuidance(guidance_scale=3.5),
    )
    built.tokenizer_max_length = built.tokenizer_2_max_length = 32
    return built


@register_family("krea2", max_sequence_length=32)
def krea2() -> Krea2Pipeline:
    """Conditioned on several hidden layers. Guidance g is g - 1 here."""
    return Krea2Pipeline(
        scheduler=dynamic_shifting(),
        vae=qwen_vae(),
        text_encoder=Qwen3VLModel(qwen3_vl(layers=2)),
        tokenizer=qwen_tokenizer(),
        transformer=Krea2Transformer2DModel(
            in_channels=16,
            num_layers=1,
            attention_head_dim=8,
            num_attention_heads=2,
            num_key_value_heads=1,
            intermediate_size=32,
            timestep_embed_dim=8,
            text_hidden_dim=WIDTH,
            num_text_layers=2,
            text_num_attention_heads=2,
            text_num_key_value_heads=1,
            text_intermediate_size=32,
            num_layerwise_text_blocks=1,
            num_refiner_text_blocks=1,
            axes_dims_rope=(4, 2, 2),
        ),
        text_encoder_select_layers=(1, 2),
    )


@register_family(
    "longcat-image", enable_prompt_rewrite=False, enable_cfg_renorm=False
)  # guidance is not u + g (c - u) otherwise
def longcat_image() -> LongCatImagePipeline:
    """Would let its text encoder rewrite the prompt in each call."""
    built = LongCatImagePipeline(
        scheduler=dynamic_shifting(),
        vae=vae(scaling_factor=0.36, shift_factor=0.11, latent_channels=16),
        text_encoder=qwen2_vl(),
        tokenizer=qwen_tokenizer(),
        text_processor=qwen_processor(),
        transformer=LongCatImageTransformer2DModel(
            in_channels=64,
            num_layers=1,
            num_single_layers=1,
            attention_head_dim=16,
            num_attention_heads=2,
            joint_attention_dim=WIDTH,
            pooled_projection_dim=WIDTH,
            axes_dims_rope=(4, 4, 8),
        ),
    )
    built.tokenizer_max_length = 32
    return built


@register_family("kandinsky5", height=64, width=64)
def kandinsky5() -> Kandinsky5T2IPipeline:
    """Denoises latents with the channels last. The published model has a few sizes, all of about a million pixels."""
    built = Kandinsky5T2IPipeline(
        transformer=Kandinsky5Transformer3DModel(
            in_visual_dim=4,
            out_visual_dim=4,
            in_text_dim=WIDTH,
            in_text_dim2=WIDTH,
            time_dim=16,
            model_dim=16,
            ff_dim=32,
            num_text_blocks=1,
            num_visual_blocks=1,
            axes_dims=(4, 2, 2),
        ),
        vae=vae(blocks=4, scaling_factor=0.476986),
        text_encoder=qwen2_vl(),
        tokenizer=qwen_processor(),
        text_encoder_2=CLIPTextModel(text_config(77)),
        tokenizer_2=tokenizer(),
        scheduler=FlowMatchEulerDiscreteScheduler(shift=5.0),
    )
    built.resolutions = [(64, 64)]
    return built


@register_family("nucleus-image")
def nucleus_image() -> NucleusMoEImagePipeline:
    return NucleusMoEImagePipeline(
        transformer=NucleusMoEImageTransformer2DModel(
            patch_size=2,
            in_channels=16,
            out_channels=4,
            num_layers=5,
            attention_head_dim=32,
            num_attention_heads=2,
            num_key_value_heads=1,
            joint_attention_dim=WIDTH,
            axes_dims_rope=(8, 12, 12),
            num_experts=2,
            moe_intermediate_dim=16,
            capacity_factors=2.0,
        ),
        scheduler=dynamic_shifting(),
        vae=qwen_vae(),
        text_encoder=Qwen3VLForConditionalGeneration(qwen3_vl(layers=8)),
        processor=qwen3_vl_processor(),
    )


@register_family("qwen-image-2.1", height=64, width=64)
def qwen_image_21() -> QwenImage21Pipeline:
    """Its images have an opacity. The text encoder could see pictures, so a call takes one prompt."""
    return QwenImage21Pipeline(
        scheduler=dynamic_shifting(),
        vae=AutoencoderKLQwenImage21(
            base_dim=4,
            decoder_base_dim=4,
            z_dim=4,
            dim_mult=[1, 1, 1, 1, 1],
            num_res_blocks=1,
            temperal_downsample=[False, False, False, False],
            latents_mean=[-0.5, 0.2, 0.0, 0.7],
            latents_std=[1.5, 0.8, 2.0, 1.0],
        ),
        text_encoder=Qwen3VLForConditionalGeneration(qwen3_vl(layers=2)),
        processor=qwen3_vl_processor(),
        transformer=QwenImage21Transformer2DModel(
            in_channels=4,
            out_channels=4,
            num_layers=1,
            attention_head_dim=16,
            num_attention_heads=2,
            context_in_dim=WIDTH,
            axes_dims_rope=(4, 6, 6),
        ),
    )
