#!/usr/bin/env bash
# In evaluation mode, the routed experts of diffusers' HiDream transformer get no gradients, and nothing says so.
#
# Their inference path runs under torch.no_grad(). The output still has a gradient through the shared expert, so a
# backward pass succeeds. `from_pretrained` returns a model in evaluation mode, and LoRA training often leaves it there.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile torch==2.13.0 diffusers==0.43.0
"$folder/venv/bin/python" -W ignore - <<'PYTHON'
import sys

import diffusers
import torch
from diffusers.models.transformers.transformer_hidream_image import MOEFeedForwardSwiGLU

print(f"diffusers {diffusers.__version__}, torch {torch.__version__}")
torch.manual_seed(0)
layer = MOEFeedForwardSwiGLU(dim=16, hidden_dim=64, num_routed_experts=4, num_activated_experts=2)
tokens = torch.randn(1, 32, 16)
outputs = {}
gradients = {}
counts = {}
for mode in ("train", "eval"):
    layer.train(mode == "train").zero_grad()
    inputs = tokens.clone().requires_grad_()
    outputs[mode] = layer(inputs)
    outputs[mode].square().sum().backward()
    gradients[mode] = inputs.grad
    counts[mode] = sum(weight.grad is not None for weight in layer.experts.parameters())
    print(f"{mode}(): {counts[mode]} of 12 weights of the routed experts have a gradient")
same_output = torch.allclose(outputs["train"], outputs["eval"], atol=1e-5)
error = (gradients["eval"] - gradients["train"]).norm() / gradients["train"].norm()
print(f"The outputs are equal: {same_output}. The gradient of the input differs by {error:.0%}.")
if counts != {"train": 12, "eval": 0} or not same_output:
    sys.exit("CHANGED: the mode no longer decides whether the experts get gradients.")
PYTHON
