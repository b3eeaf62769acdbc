#!/usr/bin/env bash
# diffusers gives every layer of a kohya LoRA the scale of one of them.
#
# In a file of kohya-ss, each layer has its own alpha, and its change of the weights is alpha / rank * up @ down.
# Trainers write different alphas if layers have different settings. load_lora_weights takes one for all, without a
# warning.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  torch==2.13.0 numpy==2.4.1 transformers==5.27.1 diffusers==0.43.0 peft==0.22.0
"$folder/venv/bin/python" -W ignore - 2>/dev/null <<'PYTHON'
import sys
import tempfile
from pathlib import Path

import diffusers
import peft
import torch
from diffusers import AutoencoderKL, DDIMScheduler, StableDiffusionPipeline, UNet2DConditionModel
from safetensors.torch import save_file

torch.manual_seed(0)
unet = UNet2DConditionModel(
    sample_size=8,
    block_out_channels=(32, 32),
    down_block_types=("DownBlock2D", "CrossAttnDownBlock2D"),
    up_block_types=("CrossAttnUpBlock2D", "UpBlock2D"),
    layers_per_block=1,
    cross_attention_dim=32,
    norm_num_groups=8,
    attention_head_dim=8,
)
pipeline = StableDiffusionPipeline(
    unet=unet,
    vae=AutoencoderKL(block_out_channels=(32,), norm_num_groups=8, latent_channels=4),
    scheduler=DDIMScheduler(clip_sample=False, steps_offset=1),
    text_encoder=None,
    tokenizer=None,
    safety_checker=None,
    feature_extractor=None,
    requires_safety_checker=False,
)

attention, rank = "mid_block.attentions.0.transformer_blocks.0.attn1", 4
file, changes = {}, {}
for name, alpha in {"to_q": 4.0, "to_k": 1.0, "to_v": 0.5}.items():
    layer = f"{attention}.{name}"
    down, up = torch.randn(rank, 32), torch.randn(32, rank)
    key = f"lora_unet_{layer}".replace(".", "_")
    file |= {f"{key}.lora_down.weight": down, f"{key}.lora_up.weight": up, f"{key}.alpha": torch.tensor(alpha)}
    changes[layer] = alpha / rank * up @ down
folder = Path(tempfile.mkdtemp())
save_file(file, folder / "style.safetensors")
pipeline.load_lora_weights(folder, weight_name="style.safetensors")

print(f"diffusers {diffusers.__version__}, peft {peft.__version__}")
strengths = []
for layer, change in changes.items():
    loaded = unet.get_submodule(layer).get_delta_weight("default_0")
    strengths.append(float(loaded.norm() / change.norm()))
    print(f"{layer}: {strengths[-1]:.2f} times the change that the file defines")
wrong = max(strengths) / min(strengths) > 2
print("Layers with another alpha are too weak or too strong." if wrong else "CHANGED: each layer has its own alpha.")
sys.exit(not wrong)
PYTHON
