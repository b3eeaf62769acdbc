"""Find, read and write LoRA files, and identify the base model that they were trained on."""

from __future__ import annotations

import hashlib
import logging
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import torch
from peft.tuners.lora import LoraLayer
from safetensors import SafetensorError, safe_open

from raftdiff.core.errors import WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.storage.files import find_corruption

from .names import ALPHA, DORA_SCALE, MAGNITUDE

METADATA_PREFIX = "raftdiff."  # of our keys in the header of a safetensors file
SHARED_PREFIXES = ("modelspec.", "ss_")  # of the keys that ComfyUI and other programs display
NUM_HASHED_VALUES = 16  # of each weight of a base model


def hash_base_weights(denoiser: torch.nn.Module, dtype: torch.dtype | None = None) -> str:
    """Hash the names, the shapes and a few values of a model's weights, excluding LoRA weights.

    Reading all values of a large model would be slow.

    Args:
        denoiser: any model.
        dtype: if given, the values are rounded to it first.

    Returns:
        16 hexadecimal digits.
    """
    digest = hashlib.sha256()
    for name, parameter in denoiser.named_parameters():
        if "lora_" in name:
            continue
        name = name.replace(".base_layer.", ".")
        data = getattr(parameter, "qdata", parameter).detach()  # torchao keeps quantized values in `qdata`
        stride = max(1, data.numel() // NUM_HASHED_VALUES)
        values = data.flatten()[::stride][:NUM_HASHED_VALUES]
        values = values.to(dtype).float().cpu()
        digest.update(f"{name}{list(parameter.shape)}".encode() + values.numpy().tobytes())
    return digest.hexdigest()[:16]


def hash_model_state(model: torch.nn.Module) -> str:
    """Hash what the outputs of a frozen model are known to depend on, for the key of a cache.

    In addition to `hash_base_weights`, these are the dtypes, a VAE's tiling, and the LoRAs with their weights, their
    scales, and whether they are active or fused.

    Returns:
        16 hexadecimal digits.
    """
    dtypes = sorted({str(parameter.dtype) for parameter in model.parameters()})
    lora_weights = {name: parameter for name, parameter in model.named_parameters() if "lora_" in name}
    state = [hash_base_weights(model), dtypes, getattr(model, "use_tiling", False), hash_lora_weights(lora_weights)]
    for layer in model.modules():
        if isinstance(layer, LoraLayer):
            state.append([layer.scaling, layer.active_adapters, layer.merged_adapters, layer.disable_adapters])
    return hashlib.sha256(repr(state).encode()).hexdigest()[:16]


def hash_lora_weights(state: Mapping[str, torch.Tensor]) -> str:
    """Hash the names and all values of a LoRA's weights.

    Returns:
        16 hexadecimal digits.
    """
    digest = hashlib.sha256()
    for name, tensor in sorted(state.items()):
        raw_bytes = tensor.detach().cpu().contiguous().view(torch.uint8).numpy().tobytes()
        digest.update(name.encode() + raw_bytes)
    return digest.hexdigest()[:16]


def base_differs(denoiser: torch.nn.Module, path: Path) -> bool:
    """Check whether a LoRA was trained on other base weights, according to its header.

    Args:
        denoiser: the loaded base model.
        path: a safetensors file, or a folder with one.

    Returns:
        True if the fingerprints differ. False if they match, if the header has none, or if they cannot be compared:
        the weights are on `meta`, or their format is neither the one used in training nor a float32 upcast of it.
    """
    header: dict[str, str] = {}
    for file in list_weight_files(path):
        header.update(read_header(file))
    trained_fingerprint = header.get(f"{METADATA_PREFIX}base_fingerprint")
    trained_format = header.get(f"{METADATA_PREFIX}base_dtype", "")
    dtypes = {_format_dtype(dtype): dtype for dtype in (torch.float32, torch.bfloat16, torch.float16)}
    loaded_format = get_base_format(denoiser)
    if any(parameter.is_meta for parameter in denoiser.parameters()):
        return False
    can_round_to_trained = loaded_format == "float32" and trained_format in dtypes
    is_comparable = loaded_format == trained_format or can_round_to_trained
    if trained_fingerprint is None or not is_comparable:
        return False
    return hash_base_weights(denoiser, dtypes.get(trained_format)) != trained_fingerprint


def get_base_format(denoiser: torch.nn.Module) -> str:
    """Return the number format of a model's weights, such as `bfloat16`, or `nf4 of bfloat16` if they are quantized."""
    quantized_format = get_quantized_format(denoiser)
    dtype = _format_dtype(denoiser.dtype)
    return f"{quantized_format} of {dtype}" if quantized_format else dtype


def get_quantized_format(denoiser: torch.nn.Module) -> str | None:
    """Return the number format of a model's quantized weights, such as `nf4`, or None if it has none."""
    for parameter in denoiser.parameters():
        if hasattr(parameter, "quant_type"):  # 4-bit bitsandbytes, GGUF
            return str(getattr(parameter.quant_type, "name", parameter.quant_type))
        if hasattr(parameter, "SCB"):  # 8-bit bitsandbytes
            return "LLM.int8"
        if hasattr(parameter, "qdata"):  # torchao
            return _format_dtype(parameter.qdata.dtype)
    return None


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
    corruption = find_corruption(folder)
    if corruption:
        raise WeightsError(
            f"{path} has changed since it was written: {corruption}; export it again, or `raftdiff resume` its run"
        )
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


def _format_dtype(dtype: object) -> str:
    return str(dtype).removeprefix("torch.")


@contextmanager
def suppress_lora_warnings() -> Iterator[None]:
    """Context manager that silences Python warnings and the loggers of diffusers and transformers.

    While loading a LoRA, the libraries warn about components that have no LoRA or already have one, and log the errors
    that they also raise.
    """
    loggers = [logging.getLogger(name) for name in ("diffusers", "transformers")]
    levels = [logger.level for logger in loggers]
    for logger in loggers:
        logger.setLevel(logging.CRITICAL)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        for logger, level in zip(loggers, levels, strict=True):
            logger.setLevel(level)
