"""The image models that the recipe is measured on: one for each kind that the presets train."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import torch
from diffusers import SD3Transformer2DModel

from tools.shapes.flow import CALL_KWARGS, FLOW_DIR

from .datasets import find_dataset

MODELS = {
    "unet": "the toy UNet, which predicts v",
    "transformer": "the toy flow-matching transformer",
    "transformer-bf16": "the same in bf16",
    "transformer-nf4": "the same, trained with weights that are rounded to nf4, and evaluated without",
    "photos": "a public UNet for CIFAR-10, which predicts noise",
}


def describe_model(name: str, output: Path) -> dict[str, Any]:
    """Return the section `model` of a run."""
    if name == "unet":
        return {"path": "shapes"}
    if name == "photos":
        return {"path": "google/ddpm-cifar10-32", "scheduler": "DPMSolverMultistepScheduler"}
    path = find_dataset(output / name, write_nf4_model) if name == "transformer-nf4" else FLOW_DIR
    dtype = "bf16" if name == "transformer-bf16" else "auto"
    return {"path": str(path.absolute()), "dtype": dtype, "call_kwargs": dict(CALL_KWARGS)}


def write_nf4_model(folder: Path) -> None:
    """Write the transformer with the weights that nf4 computes with, since `model.quantization: nf4` needs a GPU."""
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    shutil.copytree(FLOW_DIR, folder, dirs_exist_ok=True)
    transformer = SD3Transformer2DModel.from_pretrained(FLOW_DIR / "transformer").requires_grad_(False)
    for layer in transformer.modules():
        if isinstance(layer, torch.nn.Linear):
            layer.weight.copy_(dequantize_4bit(*quantize_4bit(layer.weight.data, quant_type="nf4")))
    transformer.save_pretrained(folder / "transformer")
