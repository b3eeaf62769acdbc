#!/usr/bin/env bash
# SmolVLM reads a picture of 64 x 64 pixels as 17 pictures of 512 x 512.
#
# The processor first enlarges every picture to 2048 pixels, then splits it into 16 parts and adds the whole. So a tiny
# picture takes as many tokens as a large one, and minutes on a CPU. Without the splitting it takes 64 tokens.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  torch==2.13.0 numpy==2.4.1 transformers==5.27.1 pillow==12.2.0
"$folder/venv/bin/python" - <<'PYTHON'
import sys

import transformers
from PIL import Image
from transformers import AutoProcessor

processor = AutoProcessor.from_pretrained("HuggingFaceTB/SmolVLM-256M-Instruct")
chat = [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "Is there a cat?"}]}]
text = processor.apply_chat_template(chat, add_generation_prompt=True)

print(f"transformers {transformers.__version__}")
counts = {}
for size in (64, 2048):
    for options in ({}, {"do_image_splitting": False}):
        inputs = processor(text=[text], images=[[Image.new("RGB", (size, size))]], return_tensors="pt", **options)
        counts[size, not options] = pictures = inputs["pixel_values"].shape[1]
        tokens = inputs["input_ids"].shape[1]
        print(f"{size} x {size} pixels, {options or 'as published'}: {pictures} pictures, {tokens} tokens")
split = counts[64, True] == counts[2048, True] == 17 and counts[64, False] == 1
print("Small pictures are split like large ones." if split else "CHANGED: the size of a picture decides.")
sys.exit(not split)
PYTHON
