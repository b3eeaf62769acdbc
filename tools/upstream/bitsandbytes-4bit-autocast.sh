#!/usr/bin/env bash
# Under autocast, a 4-bit linear layer of bitsandbytes returns the dtype of its input, not the autocast dtype.
#
# torch.nn.Linear returns bf16 for an fp32 input. Linear4bit computes in bf16 too, but converts the result back to fp32.
# On a GPU, autocast makes LayerNorm output fp32, so quantizing a transformer turns its residual stream into fp32.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check torch==2.13.0 numpy==2.4.6 bitsandbytes==0.51.0
HF_HUB_OFFLINE=1 "$folder/venv/bin/python" -W ignore - <<'PYTHON'
import sys

import bitsandbytes as bnb
import torch

print(f"bitsandbytes {bnb.__version__}, torch {torch.__version__}")
print("Output dtypes for an fp32 input under bf16 autocast, and of a bf16 residual stream after adding the output:")
layers = {
    "torch.nn.Linear": torch.nn.Linear(64, 64, dtype=torch.bfloat16),
    "bnb.nn.Linear4bit": bnb.nn.Linear4bit(64, 64, compute_dtype=torch.bfloat16, quant_type="nf4").to("cpu"),
}
residual = torch.randn(2, 64, dtype=torch.bfloat16)
dtypes = []
for name, layer in layers.items():
    with torch.autocast("cpu", torch.bfloat16):
        output = layer(residual.float())
        print(f"  {name}: {output.dtype}, {(residual + output).dtype}")
    dtypes.append(output.dtype)
if dtypes != [torch.bfloat16, torch.float32]:
    sys.exit(f"CHANGED: the outputs are {dtypes}.")
PYTHON
