"""The toy flow-matching transformer: a small `StableDiffusion3Pipeline` without T5, on the latents of the toy VAE.

It draws single objects and groups of two or three. It is not part of the package: the tests and the benchmarks load it
from `FLOW_DIR`. Call it with `CALL_KWARGS`.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from diffusers import AutoencoderKL, FlowMatchEulerDiscreteScheduler, SD3Transformer2DModel, StableDiffusion3Pipeline
from torch import nn
from transformers import CLIPTextConfig, CLIPTextModelWithProjection

from raftdiff.shapes.captions import corrupt_caption, random_caption
from raftdiff.shapes.scenes import random_scene

from . import pipeline as shapes
from .diffusion import CAPTION_DROPOUT, encode, render_scenes
from .fit import autocast, fit, get_device

FLOW_DIR = Path(__file__).parent / "weights" / "flow"
# The pipeline puts this many zero tokens in the place of the missing T5. Its default of 256 would outnumber the rest.
CALL_KWARGS = {"max_sequence_length": 1}
MAX_TOKENS = 14
TEXT_WIDTH = 48
SHIFT = 3.0  # of the timesteps towards noise, in training and in sampling, as in SD 3
CAPTION_NOISE = 0.1
COUNT_FRACTION = 0.35  # of the captions; the others have a single object


def build_flow_pipeline(vae: AutoencoderKL) -> StableDiffusion3Pipeline:
    """Build the pipeline around a trained VAE, with random weights. One model serves as both CLIP encoders."""
    vae.register_to_config(shift_factor=0.0)
    tokenizer = shapes.build_tokenizer()
    tokenizer.model_max_length = MAX_TOKENS
    text_config = CLIPTextConfig(
        vocab_size=len(tokenizer),
        hidden_size=TEXT_WIDTH,
        intermediate_size=2 * TEXT_WIDTH,
        projection_dim=TEXT_WIDTH,
        num_hidden_layers=2,
        num_attention_heads=4,
        max_position_embeddings=MAX_TOKENS,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
        pad_token_id=tokenizer.pad_token_id,
    )
    text_encoder = CLIPTextModelWithProjection(text_config)
    transformer = SD3Transformer2DModel(
        sample_size=shapes.LATENT_SIZE,
        patch_size=2,
        in_channels=shapes.LATENT_CHANNELS,
        out_channels=shapes.LATENT_CHANNELS,
        num_layers=4,
        attention_head_dim=32,
        num_attention_heads=4,
        joint_attention_dim=2 * TEXT_WIDTH,
        caption_projection_dim=128,
        pooled_projection_dim=2 * TEXT_WIDTH,
        pos_embed_max_size=shapes.LATENT_SIZE // 2,
        qk_norm="rms_norm",
    )
    return StableDiffusion3Pipeline(
        transformer=transformer,
        scheduler=FlowMatchEulerDiscreteScheduler(shift=SHIFT),
        vae=vae,
        text_encoder=text_encoder,
        tokenizer=tokenizer,
        text_encoder_2=text_encoder,
        tokenizer_2=tokenizer,
        text_encoder_3=None,
        tokenizer_3=None,
    )


def train_flow(
    folder: Path,
    vae: AutoencoderKL,
    *,
    steps: int = 12_000,
    batch: int = 64,
    seed: int = 6,
    pool: int = 20_000,
    compile: bool = False,
) -> StableDiffusion3Pipeline:
    """Train the transformer and the text encoder together, to predict the velocity noise - x_0 (arXiv 2403.03206)."""
    torch.manual_seed(seed)
    device = get_device()
    pipeline = build_flow_pipeline(vae.to(memory_format=torch.channels_last)).to(device)
    rng = np.random.default_rng(seed)
    captions = [random_caption(rng, "count" if rng.random() < COUNT_FRACTION else "single") for _ in range(pool)]
    latents = encode(vae, render_scenes([random_scene(caption, rng) for caption in captions]), batch=32)
    predict = torch.compile(pipeline.transformer) if compile else pipeline.transformer

    def loss_at(step, generator):
        index = torch.randint(pool, (batch,), generator=generator)
        rng = np.random.default_rng([seed, step])
        texts = [
            "" if rng.random() < CAPTION_DROPOUT else str(corrupt_caption(captions[i], CAPTION_NOISE, rng))
            for i in index.tolist()
        ]
        x0 = latents[index].to(device)
        noise = torch.randn(x0.shape, generator=generator).to(device)
        # Stratified timesteps have the same distribution, but less noise in the gradient.
        quantile = ((torch.arange(batch) + torch.rand(batch, generator=generator)) / batch).to(device)
        t = SHIFT * quantile / (1 + (SHIFT - 1) * quantile)
        with autocast():
            states, pooled = _encode_texts(pipeline, texts)
            prediction = predict(x0.lerp(noise, t.view(-1, 1, 1, 1)), states, pooled, 1000 * t).sample
        return (prediction.float() - (noise - x0)).square().mean()

    blocks = pipeline.transformer.transformer_blocks
    matrices = [weight for name, weight in blocks.named_parameters() if weight.dim() == 2 and "norm" not in name]
    both = nn.ModuleList([pipeline.transformer, pipeline.text_encoder])
    fit("flow", both, loss_at, folder=folder, steps=steps, learning_rate=2e-3, seed=seed, muon_matrices=matrices)
    return pipeline


def _encode_texts(pipeline: StableDiffusion3Pipeline, texts: list[str]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the token states and pooled embeddings of `encode_prompt`, from one pass of the shared encoder."""
    ids = pipeline.tokenizer(texts, padding="max_length", truncation=True, return_tensors="pt").input_ids
    encoded = pipeline.text_encoder(ids.to(get_device()), output_hidden_states=True)
    states = encoded.hidden_states[-2].repeat(1, 1, 2)
    states = nn.functional.pad(states, (0, 0, 0, CALL_KWARGS["max_sequence_length"]))
    return states, encoded.text_embeds.repeat(1, 2)
