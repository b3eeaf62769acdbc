"""How to use a LoRA, in the words that the terminal, the report, the model card and the app share."""

from __future__ import annotations

import re
from pathlib import Path, PureWindowsPath

from raftdiff.config.schema import RunConfig

PATH_PLACEHOLDER = "folder-or-repository"  # placeholder for the location of the LoRA


def is_hub_id(path: str) -> bool:
    """Return True if the path of a model or LoRA names a repository of the Hugging Face Hub."""
    return bool(re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", path)) and not Path(path).exists()


def get_public_name(path: str) -> str:
    """Name a model or LoRA for others: by its hub id, or else without the folders and the query around its name.

    >>> get_public_name("/home/me/models/pony.safetensors")
    'pony.safetensors'
    """
    if is_hub_id(path):
        return path
    return PureWindowsPath(path.partition("?")[0]).name  # it takes both kinds of slashes


def describe_requirements(config: RunConfig, *, has_file: bool) -> list[str]:
    """Say what a LoRA needs to give the images of the report. `has_file` is whether it has a file for ComfyUI."""
    sentences = []
    if has_file:
        if config.adapter.method == "dora":
            sentences.append("It is a DoRA: use it only in ComfyUI, at strength 1.")
        if config.adapter.init_from:
            sentences.append("It replaces the LoRA that it was trained from.")
        for lora in config.model.loras:
            sentences.append(f"Also load the LoRA {get_public_name(lora.path)} at strength {lora.weight:g}.")
    if config.triggers:
        triggers = " or ".join(f'"{trigger}"' for trigger in config.triggers)
        sentences.append(f"Put the trigger {triggers} in your prompts.")
    return sentences
