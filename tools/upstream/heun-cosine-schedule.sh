#!/usr/bin/env bash
# diffusers' Heun scheduler loses the scale of the samples on a cosine schedule, where Euler keeps it.
#
# If the data are normally distributed with variance 1, the best prediction of the noise is known exactly, and the
# samples should have a std of 1 as well. The cosine schedule begins with a sigma of 20,291 and goes to 5.7 in the first
# of 10 steps. Heun's method averages the slopes at both ends, which is far too much.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check \
  torch==2.13.0 numpy==2.4.1 transformers==5.27.1 diffusers==0.43.0
"$folder/venv/bin/python" - <<'PYTHON'
import sys

import diffusers
import numpy as np
import torch
from diffusers import EulerDiscreteScheduler, HeunDiscreteScheduler

SCHEDULES = {
    "cosine": {"beta_schedule": "squaredcos_cap_v2"},
    "Stable Diffusion's": {"beta_schedule": "scaled_linear", "beta_start": 0.00085, "beta_end": 0.012},
}


def spread(kind, schedule, steps):
    """The std of samples of N(0, 1) with the exact prediction of the noise."""
    scheduler = kind(**schedule)
    scheduler.set_timesteps(steps)
    x = torch.randn(1, 4, 64, 64, generator=torch.Generator().manual_seed(0)) * scheduler.init_noise_sigma
    for t in scheduler.timesteps:
        alpha = np.interp(float(t), np.arange(1000), scheduler.alphas_cumprod.numpy())
        noise = (1 - alpha) ** 0.5 * scheduler.scale_model_input(x, t)
        x = scheduler.step(noise, t, x).prev_sample
    return x.std().item()


print(f"diffusers {diffusers.__version__}, torch {torch.__version__}")
print("std of samples whose std should be 1:")
found = {}
for name, schedule in SCHEDULES.items():
    for kind in (EulerDiscreteScheduler, HeunDiscreteScheduler):
        found[name, kind] = [spread(kind, schedule, steps) for steps in (10, 20, 50)]
        print(f"  {kind.__name__}, {name} schedule, 10, 20, 50 steps:", *(f"{std:.2f}" for std in found[name, kind]))
lost = found["cosine", HeunDiscreteScheduler][0] > 10 and 0.8 < found["cosine", EulerDiscreteScheduler][0] < 1.2
print("With 10 steps on a cosine schedule, Heun's samples are useless." if lost else "CHANGED: Heun keeps the scale.")
sys.exit(not lost)
PYTHON
