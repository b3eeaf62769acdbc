"""Tiny diffusers pipelines of several families, with random weights, built in memory in moments.

Images are 16x16 pixels by default, and latents 8x8. Each builder always creates the same weights.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from diffusers import (
    AutoencoderKL,
    DDIMScheduler,
    FlowMatchEulerDiscreteScheduler,
    FluxPipeline,
    FluxTransformer2DModel,
    SD3Transformer2DModel,
    StableDiffusion3Pipeline,
    StableDiffusionPipeline,
    StableDiffusionXLPipeline,
    UNet2DConditionModel,
)
from transformers import (
    CLIPTextConfig,
    CLIPTextModel,
    CLIPTextModelWithProjection,
    CLIPTokenizer,
    T5Config,
    T5EncoderModel,
)

from raftdiff.shapes import WEIGHTS_DIR

WIDTH = 16  # hidden size of every text encoder


@cache
def load_clip_tokenizer() -> CLIPTokenizer:
    return CLIPTokenizer.from_pretrained(WEIGHTS_DIR / "pipeline" / "tokenizer")


def make_clip_text_config(length: int | None = None, width: int = WIDTH) -> CLIPTextConfig:
    """The configuration of a CLIP text encoder for `length` tokens, by default those of the tokenizer."""
    return CLIPTextConfig(
        vocab_size=len(load_clip_tokenizer()),
        hidden_size=width,
        intermediate_size=32,
        projection_dim=width,
        num_hidden_layers=2,
        num_attention_heads=2,
        max_position_embeddings=length or load_clip_tokenizer().model_max_length,
        bos_token_id=load_clip_tokenizer().bos_token_id,
        eos_token_id=load_clip_tokenizer().eos_token_id,
        pad_token_id=load_clip_tokenizer().pad_token_id,
    )


def make_t5(width: int, tokens: Any = None) -> T5EncoderModel:
    """A T5 encoder for the vocabulary of a tokenizer, by default CLIP's."""
    vocabulary = len(load_clip_tokenizer() if tokens is None else tokens)
    return T5EncoderModel(T5Config(vocab_size=vocabulary, d_model=width, d_kv=8, d_ff=32, num_layers=1, num_heads=2))


def make_vae(kind: type = AutoencoderKL, *, blocks: int = 2, **changes: Any) -> Any:
    """An autoencoder. Its images are 2 ** (blocks - 1) times as large as its latents."""
    return kind(
        down_block_types=("DownEncoderBlock2D",) * blocks,
        up_block_types=("UpDecoderBlock2D",) * blocks,
        block_out_channels=(8,) * blocks,
        norm_num_groups=4,
        sample_size=8 * 2 ** (blocks - 1),
        **{"latent_channels": 4} | changes,
    )


def make_unet(**changes: Any) -> UNet2DConditionModel:
    blocks = {
        "block_out_channels": (8, 16),
        "down_block_types": ("DownBlock2D", "CrossAttnDownBlock2D"),
        "up_block_types": ("CrossAttnUpBlock2D", "UpBlock2D"),
    }
    return UNet2DConditionModel(
        sample_size=8, layers_per_block=1, attention_head_dim=2, norm_num_groups=4, **blocks | changes
    )


def make_ddim_scheduler(prediction_type: str) -> DDIMScheduler:
    return DDIMScheduler(
        beta_start=0.00085,
        beta_end=0.012,
        beta_schedule="scaled_linear",
        prediction_type=prediction_type,
        clip_sample=False,
        set_alpha_to_one=False,
        steps_offset=1,
    )


def make_stable_diffusion(scheduler: Any = None, kind: type = StableDiffusionPipeline, **unet_changes: Any) -> Any:
    torch.manual_seed(0)
    return kind(
        vae=make_vae(),
        text_encoder=CLIPTextModel(make_clip_text_config()),
        tokenizer=load_clip_tokenizer(),
        unet=make_unet(cross_attention_dim=WIDTH, **unet_changes),
        scheduler=scheduler or make_ddim_scheduler("epsilon"),
        safety_checker=None,
        feature_extractor=None,
        requires_safety_checker=False,
    )


def make_stable_diffusion_v() -> StableDiffusionPipeline:
    return make_stable_diffusion(make_ddim_scheduler("v_prediction"))


def make_stable_diffusion_xl(
    scheduler: Any = None, *, second: int = WIDTH, **unet_changes: Any
) -> StableDiffusionXLPipeline:
    """`second` is the hidden size of the second text encoder."""
    torch.manual_seed(0)
    return StableDiffusionXLPipeline(
        vae=make_vae(),
        text_encoder=CLIPTextModel(make_clip_text_config()),
        text_encoder_2=CLIPTextModelWithProjection(make_clip_text_config(width=second)),
        tokenizer=load_clip_tokenizer(),
        tokenizer_2=load_clip_tokenizer(),
        unet=make_unet(
            cross_attention_dim=WIDTH + second,
            addition_embed_type="text_time",
            addition_time_embed_dim=4,
            projection_class_embeddings_input_dim=6 * 4 + second,
            **unet_changes,
        ),
        scheduler=scheduler or make_ddim_scheduler("epsilon"),
        add_watermarker=False,
    )


def make_stable_diffusion_3(*, num_layers: int = 1, **transformer_changes: Any) -> StableDiffusion3Pipeline:
    torch.manual_seed(0)
    return StableDiffusion3Pipeline(
        transformer=SD3Transformer2DModel(
            sample_size=8,
            patch_size=2,
            in_channels=4,
            out_channels=4,
            num_layers=num_layers,
            attention_head_dim=8,
            num_attention_heads=2,
            joint_attention_dim=2 * WIDTH,
            caption_projection_dim=16,
            pooled_projection_dim=2 * WIDTH,
            pos_embed_max_size=16,
            **transformer_changes,
        ),
        scheduler=FlowMatchEulerDiscreteScheduler(shift=3.0),
        vae=make_vae(scaling_factor=1.5, shift_factor=0.06),
        text_encoder=CLIPTextModelWithProjection(make_clip_text_config()),
        tokenizer=load_clip_tokenizer(),
        text_encoder_2=CLIPTextModelWithProjection(make_clip_text_config()),
        tokenizer_2=load_clip_tokenizer(),
        text_encoder_3=make_t5(2 * WIDTH),
        tokenizer_3=load_clip_tokenizer(),
    )


def make_flux(scheduler: Any = None, *, guidance_embeds: bool = True) -> FluxPipeline:
    """Packs its latents, 2x2 to a token. The guidance scale is an input of the (distilled) model."""
    torch.manual_seed(0)
    return FluxPipeline(
        scheduler=scheduler or FlowMatchEulerDiscreteScheduler(use_dynamic_shifting=True),
        vae=make_vae(scaling_factor=0.36, shift_factor=0.11),
        text_encoder=CLIPTextModel(make_clip_text_config()),
        tokenizer=load_clip_tokenizer(),
        text_encoder_2=make_t5(WIDTH),
        tokenizer_2=load_clip_tokenizer(),
        transformer=FluxTransformer2DModel(
            patch_size=1,
            in_channels=16,
            num_layers=1,
            num_single_layers=1,
            attention_head_dim=16,
            num_attention_heads=2,
            joint_attention_dim=WIDTH,
            pooled_projection_dim=WIDTH,
            axes_dims_rope=(4, 4, 8),
            guidance_embeds=guidance_embeds,
        ),
    )


FAMILIES: dict[str, Callable[[], Any]] = {
    "sd-eps": make_stable_diffusion,
    "sd-v": make_stable_diffusion_v,
    "sdxl": make_stable_diffusion_xl,
    "sd3": make_stable_diffusion_3,
    "flux": make_flux,
}


@contextmanager
def record_steps(pipeline: Any) -> Iterator[list[tuple[torch.Tensor, torch.Tensor, torch.Tensor]]]:
    """Record (model output, timestep, scaled model input) of each scheduler step while the context is open."""
    seen: list[tuple[torch.Tensor, torch.Tensor, torch.Tensor]] = []
    step = pipeline.scheduler.step

    @functools.wraps(step)
    def watched(model_output, t, x_t, *args, **kwargs):
        scaled = x_t
        if hasattr(pipeline.scheduler, "scale_model_input"):
            scaled = pipeline.scheduler.scale_model_input(x_t, t)
        seen.append((model_output, t, scaled))
        return step(model_output, t, x_t, *args, **kwargs)

    pipeline.scheduler.step = watched
    try:
        yield seen
    finally:
        del pipeline.scheduler.step
