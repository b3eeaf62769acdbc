"""Find LoRA files, read their headers, and cast the tensors to write to them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open

from raftdiff.core.errors import WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.storage.manifests import check_manifest_if_any

from .names import ALPHA, DORA_SCALE, MAGNITUDE

METADATA_PREFIX = "raftdiff."  # of our keys in the header of a safetensors file
SHARED_PREFIXES = ("modelspec.", "ss_")  # of the keys that ComfyUI and other programs display


def list_weight_files(path: Path) -> list[Path]:
    """Return the existing safetensors files at a path, sorted.

    Args:
        path: a safetensors file, or a folder. Subfolders are not searched.
    """
    files = [path] if path.suffix == ".safetensors" else sorted(path.glob("*.safetensors"))
    return [file for file in files if file.is_file()]


def find_lora_file(path: Path) -> Path:
    """Return the one safetensors file of a LoRA.

    Args:
        path: a safetensors file, a folder with one, or a run folder.

    Raises:
        WeightsError: there is no such file, there are several, or the folder has changed since it was written.
    """
    if RunPaths(path).has_run:  # its file for ComfyUI is rounded
        path = RunPaths(path).lora
    folder = path if path.is_dir() else path.parent
    run_paths = RunPaths(folder.parent.parent)
    if (folder / "optimizer.safetensors").is_file() and folder.parent == run_paths.checkpoints:
        raise WeightsError(
            f"{path} belongs to a checkpoint, whose weights lack the scale of the LoRA; the LoRA of each round is in "
            f"{run_paths.rounds}"
        )
    try:
        check_manifest_if_any(folder)
    except OSError as error:
        raise WeightsError(
            f"{path} has changed since it was written: {error}; export it again, or `raftdiff resume` its run"
        ) from error
    files = list_weight_files(path)
    if len(files) == 1:
        return files[0]
    if files:
        names = ", ".join(file.name for file in files[:3])
        if len(files) > 3:
            names += " and others"
        raise WeightsError(f"{path} holds {len(files)} safetensors files ({names}); specify one of them")
    if any(path.glob("*/diffusion_pytorch_model*.safetensors")):
        raise WeightsError(
            f"{path} has full model weights (adapter.method: full), not a LoRA; copy its folders over those in a copy "
            "of the base pipeline, and use that as the model"
        )
    problem = "there is no LoRA in safetensors" if path.exists() else "there is no such file or folder"
    raise WeightsError(f"{path}: {problem}; a finished run has one in its folder `lora`")


def read_shapes(file: Path) -> dict[str, torch.Tensor]:
    """Read the shapes of the tensors in a file without loading their values.

    Returns:
        A tensor on the device `meta` for each name.

    Raises:
        WeightsError: the file cannot be read.
    """
    try:
        if file.suffix == ".gguf":
            from gguf import GGUFReader

            # GGUF lists the dimensions in reverse order.
            shapes = {tensor.name: tensor.shape.tolist()[::-1] for tensor in GGUFReader(file).tensors}
        else:
            with safe_open(file, framework="pt") as reader:
                names = reader.keys()
                shapes = {name: reader.get_slice(name).get_shape() for name in names}
    except (SafetensorError, OSError, ValueError) as error:
        raise WeightsError(f"{file} cannot be read ({error}); export or download it again") from error
    return {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}


def read_header(file: Path) -> dict[str, str]:
    """Return the metadata in the header of a safetensors file.

    Raises:
        WeightsError: the file cannot be read.
    """
    try:
        with safe_open(file, framework="pt") as reader:
            return dict(reader.metadata() or {})
    except (SafetensorError, OSError) as error:
        raise WeightsError(f"{file} cannot be read as safetensors ({error}); export or download it again") from error


def cast_state(state: Mapping[str, torch.Tensor], dtype: torch.dtype) -> dict[str, torch.Tensor]:
    """Cast all tensors except alphas and DoRA magnitudes, whose rounding would rescale the base weights too."""
    exact_suffixes = (ALPHA, MAGNITUDE, DORA_SCALE)
    return {name: tensor if name.endswith(exact_suffixes) else tensor.to(dtype) for name, tensor in state.items()}
