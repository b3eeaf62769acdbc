"""Find LoRA files, and read and build their headers. This imports neither diffusers nor peft."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file

from raftdiff.config.paths import expand_path
from raftdiff.core.commands import advise_download
from raftdiff.core.errors import WeightsError, truncate
from raftdiff.core.layout import RunPaths
from raftdiff.storage.manifests import check_manifest_if_any

METADATA_PREFIX = "raftdiff."  # of our keys in the header of a safetensors file
SHARED_PREFIXES = ("modelspec.", "ss_")  # of the keys that ComfyUI and other programs display
STANDARD_NAMES = ("pytorch_lora_weights", "adapter_model")  # of the weights in the folders of diffusers and peft
PICKLE_SUFFIX = ".bin"
CHECKPOINT_FOLDER = re.compile(r"(checkpoint|ckpt|epoch|step)s?[-_]?\d+", re.IGNORECASE)


def list_weight_files(path: Path) -> list[Path]:
    """Return the existing files with weights at a path, sorted.

    Args:
        path: a safetensors or .bin file, or a folder. In a folder, a .bin file counts only if there are no safetensors
            and it has one of `STANDARD_NAMES`, unlike the state of an optimizer. Subfolders are not searched.
    """
    if not path.is_dir():
        return [path] if path.suffix.lower() in (".safetensors", PICKLE_SUFFIX) and path.is_file() else []
    files = sorted(file for file in path.glob("*") if file.is_file() and not file.name.startswith("._"))  # of macOS
    pickles = [file for file in files if file.suffix == PICKLE_SUFFIX and file.stem in STANDARD_NAMES]
    return [file for file in files if file.suffix.lower() == ".safetensors"] or pickles


def find_lora_file(path: Path | str) -> Path:
    """Return the one file with the weights of a LoRA. Every command and setting that takes a LoRA finds it with this.

    Args:
        path: a safetensors or .bin file, a folder with one, or a run folder.

    Raises:
        WeightsError: there is no such file, there are several, or the folder has changed since it was written.
    """
    path = expand_path(path)
    paths = RunPaths(path)
    if paths.is_run or (paths.lora.is_dir() and not list_weight_files(path)):  # a run's file for ComfyUI is rounded
        path = paths.lora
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
    if subfolders := [folder.name for folder in sorted(path.glob("*/")) if list_weight_files(folder)]:
        raise WeightsError(f"{path} has weights only in its folders {truncate(', '.join(subfolders))}; specify one")
    problem = "there is no LoRA in safetensors or .bin" if path.exists() else "there is no such file or folder"
    advice = advise_download(path, "model")
    raise WeightsError(f"{path}: {problem}; a finished run has one in its folder `lora`{advice}")


def name_lora(path: Path) -> str:
    """Name a LoRA after its file or folder, and after the folder above if that tells it from the others."""
    path = path.resolve()
    name = path.stem if path.is_file() else path.name
    if name in STANDARD_NAMES:
        return name_lora(path.parent)
    if CHECKPOINT_FOLDER.fullmatch(name):
        return f"{path.parent.name}-{name}"
    return f"{name}-{path.parent.name}" if CHECKPOINT_FOLDER.fullmatch(path.parent.name) else name


def read_tensors(file: Path) -> dict[str, torch.Tensor]:
    """Read the weights of a LoRA. A .bin file is a pickle, of which only tensors are loaded, so it runs no code.

    Raises:
        WeightsError: the file cannot be read, or holds more than tensors.
    """
    if file.suffix.lower() != PICKLE_SUFFIX:
        read_header(file)  # reports a corrupt file
        return load_file(file)
    problem = f"{file} cannot be read as tensors by name, and no other pickle is loaded; export it as safetensors"
    try:
        tensors = torch.load(file, map_location="cpu", weights_only=True)
    except Exception as error:  # a corrupt pickle can raise any
        raise WeightsError(problem) from error
    if not isinstance(tensors, dict) or not all(
        isinstance(name, str) and isinstance(tensor, torch.Tensor) for name, tensor in tensors.items()
    ):
        raise WeightsError(problem)
    return {name: tensor.detach() for name, tensor in tensors.items()}


def read_shapes(file: Path) -> dict[str, torch.Tensor]:
    """Read the shapes of the tensors in a file without loading their values.

    Returns:
        A tensor on the device `meta` for each name.

    Raises:
        WeightsError: the file cannot be read.
    """
    if file.suffix.lower() == PICKLE_SUFFIX:
        return {name: torch.empty(tensor.shape, device="meta") for name, tensor in read_tensors(file).items()}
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
    """Return the metadata in the header of a safetensors file. A .bin file has none.

    Raises:
        WeightsError: the file cannot be read.
    """
    if file.suffix.lower() == PICKLE_SUFFIX:
        return {}
    try:
        with safe_open(file, framework="pt") as reader:
            return dict(reader.metadata() or {})
    except (SafetensorError, OSError) as error:
        raise WeightsError(f"{file} cannot be read as safetensors ({error}); export or download it again") from error


def build_header(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the header entries that all formats have. Names that are not shared with other programs get a prefix."""
    header = {"format": "pt"}
    for key, value in metadata.items():
        prefix = "" if key.startswith(SHARED_PREFIXES) else METADATA_PREFIX
        header[prefix + key] = value
    return header
