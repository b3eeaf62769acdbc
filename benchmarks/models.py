"""The image models that the recipe is measured on: one for each kind that the presets train."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tools.shapes.flow import CALL_KWARGS, FLOW_DIR

from .student import find_student


def describe_model(name: str, output: Path) -> dict[str, Any]:
    """Return the section `model` of a run.

    Args:
        name: `unet` (the toy model, which predicts v), `transformer` (the toy flow-matching model), `student` (the toy
            model, distilled to a few steps) or `photos` (a public UNet for CIFAR-10, which predicts noise).
        output: the folder in which the student is kept.
    """
    if name == "unet":
        return {"path": "shapes"}
    if name == "student":
        return {"path": str(find_student(output / "few-steps"))}
    if name == "photos":
        return {"path": "google/ddpm-cifar10-32", "scheduler": "DPMSolverMultistepScheduler"}
    return {"path": str(FLOW_DIR.absolute()), "call_kwargs": dict(CALL_KWARGS)}
