#!/usr/bin/env bash
# diffusers' `clip_skip` ends in an AttributeError with transformers 5.
#
# The pipelines for Stable Diffusion read `text_encoder.text_model.final_layer_norm`, and CLIPTextModel has no
# `text_model` any more. Without `clip_skip` the same pipeline works.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  torch==2.13.0 numpy==2.4.1 transformers==5.27.1 diffusers==0.43.0
"$folder/venv/bin/python" -W ignore - <<'PYTHON'
import json
import sys
import tempfile
from pathlib import Path

import diffusers
import transformers
from diffusers import AutoencoderKL, DDIMScheduler, StableDiffusionPipeline, UNet2DConditionModel
from transformers import CLIPTextConfig, CLIPTextModel, CLIPTokenizer

folder = Path(tempfile.mkdtemp())
vocabulary = ["<|startoftext|>", "<|endoftext|>", "cat</w>", "dog</w>"]
(folder / "vocab.json").write_text(json.dumps({word: i for i, word in enumerate(vocabulary)}))
(folder / "merges.txt").write_text("#version: 0.2\n")
text_size = dict(hidden_size=32, intermediate_size=32, num_hidden_layers=2, num_attention_heads=2)
pipeline = StableDiffusionPipeline(
    tokenizer=CLIPTokenizer(str(folder / "vocab.json"), str(folder / "merges.txt"), model_max_length=8),
    text_encoder=CLIPTextModel(
        CLIPTextConfig(
            vocab_size=4, max_position_embeddings=8, bos_token_id=0, eos_token_id=1, pad_token_id=1, **text_size
        )
    ),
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
    safety_checker=None,
    feature_extractor=None,
    requires_safety_checker=False,
)
pipeline.set_progress_bar_config(disable=True)

print(f"diffusers {diffusers.__version__}, transformers {transformers.__version__}")
call = dict(num_inference_steps=1, height=8, width=8, output_type="np")
print("without clip_skip: an image of shape", pipeline("cat", **call).images[0].shape)
try:
    pipeline("cat", clip_skip=1, **call)
except AttributeError as error:
    print(f"with clip_skip=1: AttributeError: {error}")
    sys.exit(0)
print("CHANGED: clip_skip works.")
sys.exit(1)
PYTHON
