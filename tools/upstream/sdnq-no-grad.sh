#!/usr/bin/env bash
# A linear layer that SDNQ has quantized passes no gradient to its input.
#
# Its forward pass runs under torch.no_grad(). With a residual connection or a LoRA beside it, the backward pass still
# succeeds, so the layers before it silently learn less, or nothing.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile \
  torch==2.13.0 diffusers==0.43.0 transformers==5.27.1 sdnq==0.3.0
"$folder/venv/bin/python" -W ignore - <<'PYTHON'
import sys
from importlib.metadata import version

import torch
from sdnq import sdnq_post_load_quant

print(f"sdnq {version('sdnq')}, torch {torch.__version__}")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(256, 256)).requires_grad_(False)
inputs = torch.randn(4, 256, requires_grad=True)
before = model(inputs)
model = sdnq_post_load_quant(model, weights_dtype="int8")
after = model(inputs)
print(f"{type(model[0]).__name__}: its output differs from that in fp32 by {(after - before).norm() / before.norm():.1%}")
print(f"The output depends on the input for autograd: {before.requires_grad} before, {after.requires_grad} after.")
if after.requires_grad:
    sys.exit("CHANGED: the quantized layer passes gradients.")
PYTHON
