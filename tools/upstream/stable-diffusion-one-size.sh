#!/usr/bin/env bash
# Stable Diffusion's pipeline ignores a height without a width.
#
# If one of the two is missing, diffusers replaces both by the default size, without a warning.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  torch==2.13.0 numpy==2.4.1 transformers==5.27.1 diffusers==0.43.0
"$folder/venv/bin/python" -W ignore - 2>/dev/null <<'PYTHON'
import sys

import diffusers
import torch
from diffusers import AutoencoderKL, DDIMScheduler, StableDiffusionPipeline, UNet2DConditionModel

pipeline = StableDiffusionPipeline(
    unet=UNet2DConditionModel(
        sample_size=8,
        block_out_channels=(32, 32),
        down_block_types=("DownBlock2D", "CrossAttnDownBlock2D"),
        up_block_types=("CrossAttnUpBlock2D", "UpBlock2D"),
        layers_per_block=1,
        cross_attention_dim=32,
        norm_num_groups=8,
        attention_head_dim=8,
    ),
    vae=AutoencoderKL(block_out_channels=(32,), norm_num_groups=8, latent_channels=4),
    scheduler=DDIMScheduler(clip_sample=False, steps_offset=1),
    text_encoder=None,
    tokenizer=None,
    safety_checker=None,
    feature_extractor=None,
    requires_safety_checker=False,
)
pipeline.set_progress_bar_config(disable=True)


def shape(**size):
    prompt = torch.zeros(1, 4, 32)
    call = dict(prompt_embeds=prompt, negative_prompt_embeds=prompt, num_inference_steps=1, output_type="np")
    return pipeline(**call, **size).images[0].shape[:2]


print(f"diffusers {diffusers.__version__}")
print("no size:", shape())
print("height=32, width=32:", shape(height=32, width=32))
print("height=32:", alone := shape(height=32))
ignored = alone == shape()
print("A height alone is ignored." if ignored else "CHANGED: a height alone is used.")
sys.exit(not ignored)
PYTHON
