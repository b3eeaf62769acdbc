#!/usr/bin/env bash
# The modular SDXL pipeline gives some images the pooled embedding of another prompt.
#
# With two prompts and two images for each, its input block repeats the token embeddings as A A B B, but the pooled
# embeddings as A B A B.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  torch==2.15.0 numpy==2.4.6 transformers==5.27.1 diffusers==0.43.0
"$folder/venv/bin/python" -W ignore - 2>/dev/null <<'PYTHON'
import sys

import diffusers
import torch
from diffusers.modular_pipelines.stable_diffusion_xl.before_denoise import StableDiffusionXLInputStep

prompts = torch.tensor([0.0, 1.0])
state = StableDiffusionXLInputStep().init_pipeline()(
    prompt_embeds=prompts.view(2, 1, 1), pooled_prompt_embeds=prompts.view(2, 1), num_images_per_prompt=2
)


def order(name):
    return " ".join("AB"[int(value)] for value in state.get(name).flatten())


print(f"diffusers {diffusers.__version__}")
print("token embeddings: ", order("prompt_embeds"))
print("pooled embeddings:", order("pooled_prompt_embeds"))
mixed = order("prompt_embeds") != order("pooled_prompt_embeds")
print("Two of the four images mix both prompts." if mixed else "CHANGED: the orders agree.")
sys.exit(not mixed)
PYTHON
