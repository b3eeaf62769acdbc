"""Find the precision in which the weights of a model are stored, without loading them."""

from __future__ import annotations

import math
from pathlib import Path

import torch
from huggingface_hub import try_to_load_from_cache
from safetensors import SafetensorError, safe_open

from raftdiff.config.schema import ModelConfig
from raftdiff.core.registry import model_path
from raftdiff.runtime.network.downloads import MODEL_INDEX_NAMES

STORED_DTYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


def list_stored_dtypes(model: ModelConfig) -> set[torch.dtype]:
    """Return the dtype of the largest tensor in each safetensors file of a model's denoiser or language model.

    Only files on this machine are read, and formats of fewer than 16 bits are left out.
    """
    dtypes = set()
    for file in _list_files(model):
        try:
            with safe_open(file, "pt") as weights:
                slices = [weights.get_slice(name) for name in weights.keys()]  # noqa: SIM118
                largest = max(slices, key=lambda tensor: math.prod(tensor.get_shape()), default=None)
                if largest is not None and largest.get_dtype() in STORED_DTYPES:
                    dtypes.add(STORED_DTYPES[largest.get_dtype()])
        except (SafetensorError, OSError):  # a folder may have files that are no part of the model
            continue
    return dtypes


def _list_files(model: ModelConfig) -> list[Path]:
    name = model_path(model.path, "pipeline" if model.modality == "image" else "text")
    folder = Path(name)
    if folder.is_file():
        return [folder]
    if not folder.is_dir():
        cached = [
            try_to_load_from_cache(name, file, revision=model.revision) for file in (*MODEL_INDEX_NAMES, "config.json")
        ]
        snapshots = [Path(file).parent for file in cached if isinstance(file, str)]
        if not snapshots:
            return []
        folder = snapshots[0]
    denoiser_files = [*folder.glob("unet/*.safetensors"), *folder.glob("transformer/*.safetensors")]
    return denoiser_files or list(folder.glob("*.safetensors"))
