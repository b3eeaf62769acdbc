#!/usr/bin/env bash
# torch's fused AdamW on a CPU scrambles restored moments of channels-last weights.
#
# Optimizer states that were written to a file come back contiguous, and load_state_dict keeps them so. The fused update
# goes through weights and moments in the order of their memory, so that weights in the memory format channels_last meet
# the moments of other weights. There is no error.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  torch==2.16.0 numpy==2.4.1
"$folder/venv/bin/python" - <<'PYTHON'
import sys

import torch

images = torch.randn(2, 3, 8, 8, generator=torch.Generator().manual_seed(1))


def fresh(fused, memory_format):
    torch.manual_seed(0)
    layer = torch.nn.Conv2d(3, 4, 3).to(memory_format=memory_format)
    return layer, torch.optim.AdamW(layer.parameters(), lr=0.1, fused=fused)


def step(layer, optimizer):
    optimizer.zero_grad()
    layer(images).square().sum().backward()
    optimizer.step()


def restored_error(fused, memory_format):
    """How far the weights are from those without a restart, one step after it."""
    layer, optimizer = fresh(fused, memory_format)
    step(layer, optimizer)
    state = optimizer.state_dict()
    state["state"] = {
        i: {name: value.clone(memory_format=torch.contiguous_format) for name, value in moments.items()}
        for i, moments in state["state"].items()
    }
    again, restored = fresh(fused, memory_format)
    again.load_state_dict(layer.state_dict())
    restored.load_state_dict(state)
    step(layer, optimizer)
    step(again, restored)
    return (layer.weight - again.weight).abs().max().item()


print(f"torch {torch.__version__}")
print("largest difference of a weight, one step after the optimizer was restored (learning rate 0.1):")
errors = {}
for memory_format in (torch.contiguous_format, torch.channels_last):
    for fused in (False, True):
        errors[memory_format, fused] = error = restored_error(fused, memory_format)
        print(f"  {memory_format}, fused={fused}: {error:.3f}")
scrambled = errors.pop((torch.channels_last, True)) > 0.01 and max(errors.values()) < 1e-5
print("Only fused with channels_last is wrong." if scrambled else "CHANGED: the weights agree.")
sys.exit(not scrambled)
PYTHON
