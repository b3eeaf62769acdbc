#!/usr/bin/env bash
# diffusers' unload_lora_weights() leaves the LoRA in a UNet that is wrapped by torch.compile, without a warning.
#
# It unloads only from components whose class is a ModelMixin, and the wrapper's is not. So the pipeline keeps generating
# with the LoRA, and a comparison with "the base model" compares the LoRA with itself.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check diffusers==0.43.0 peft==0.22.0 torch==2.15.0 transformers==5.27.1
"$folder/venv/bin/python" - <<'PYTHON'
import sys

import diffusers
import peft
import torch

print(f"diffusers {diffusers.__version__}, peft {peft.__version__}, torch {torch.__version__}")
print("LoRA layers that are left in the UNet after unload_lora_weights():")
left = {}
for name in ("plain", "compiled"):
    unet = diffusers.UNet2DConditionModel(
        block_out_channels=(32,),
        down_block_types=("CrossAttnDownBlock2D",),
        up_block_types=("CrossAttnUpBlock2D",),
        cross_attention_dim=8,
        sample_size=64,
    )
    unet.add_adapter(peft.LoraConfig(r=2, target_modules=["to_q"]))
    unused = dict.fromkeys(("vae", "text_encoder", "tokenizer", "scheduler", "safety_checker", "feature_extractor"))
    pipe = diffusers.StableDiffusionPipeline(unet=unet, requires_safety_checker=False, **unused)
    if name == "compiled":
        pipe.unet = torch.compile(unet)
    pipe.unload_lora_weights()
    left[name] = sum(isinstance(layer, peft.tuners.lora.LoraLayer) for layer in unet.modules())
    print(f"  {name}: {left[name]}")
if left["plain"] or not left["compiled"]:
    sys.exit("CHANGED: the wrapper no longer decides whether the LoRA is unloaded.")
PYTHON
