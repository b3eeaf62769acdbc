"""LoRA files: their headers, and the base that they belong to."""

from __future__ import annotations

import hashlib
import logging
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save

from raftdiff.core.errors import WeightsError
from raftdiff.storage.files import find_corruption

METADATA_PREFIX = "raftdiff."  # before our names in the header of a safetensors file


def hash_base_weights(denoiser: torch.nn.Module, dtype: torch.dtype | None = None) -> str:
    """Hash the names, shapes and some values of all weights, except those of LoRAs.

    Reading all values of a large model is slow. They are rounded to `dtype` if it is given.
    """
    digest = hashlib.sha256()
    for name, parameter in denoiser.named_parameters():
        if "lora_" in name:
            continue
        name = name.replace(".base_layer.", ".")
        stored = getattr(parameter, "qdata", parameter).detach()  # the numbers of torchao's quantized weights
        values = stored.flatten()[:: max(1, stored.numel() // 16)][:16].to(dtype).float().cpu()
        digest.update(f"{name}{list(parameter.shape)}".encode() + values.numpy().tobytes())
    return digest.hexdigest()[:16]


def hash_lora_weights(state: Mapping[str, torch.Tensor]) -> str:
    """Hash the names and values of the weights of a LoRA."""
    found = hashlib.sha256()
    for name, tensor in sorted(state.items()):
        found.update(name.encode() + tensor.detach().cpu().contiguous().view(torch.uint8).numpy().tobytes())
    return found.hexdigest()[:16]


def base_differs(denoiser: torch.nn.Module, path: Path) -> bool:
    """Whether the LoRA at `path` was trained from other weights than these, according to its header.

    False if the header does not say, or if the weights cannot be compared: they are on `meta`, one of the two is
    quantized, or the base is loaded in a lower precision than it was trained in.
    """
    header = {key: value for file in list_weight_files(path) for key, value in read_header(file).items()}
    recorded, trained = header.get(f"{METADATA_PREFIX}base_fingerprint"), header.get(f"{METADATA_PREFIX}base_dtype")
    known = {_name_of(one): one for one in (torch.float32, torch.bfloat16, torch.float16)}
    loaded = get_base_format(denoiser)
    if any(parameter.is_meta for parameter in denoiser.parameters()):
        return False
    if recorded is None or (loaded != trained and (loaded != "float32" or trained not in known)):
        return False
    return hash_base_weights(denoiser, known.get(trained)) != recorded


def get_base_format(denoiser: torch.nn.Module) -> str:
    """The number format of a base model's weights, such as `bfloat16`, or `nf4 of bfloat16` if they are quantized."""
    quantized = get_quantized_format(denoiser)
    return f"{quantized} of {_name_of(denoiser.dtype)}" if quantized else _name_of(denoiser.dtype)


def get_quantized_format(denoiser: torch.nn.Module) -> str | None:
    """The number format of quantized weights, such as `nf4`, or None if there are none."""
    for parameter in denoiser.parameters():
        if hasattr(parameter, "quant_type"):  # bitsandbytes with 4 bits, GGUF
            return str(getattr(parameter.quant_type, "name", parameter.quant_type))
        if hasattr(parameter, "SCB"):  # bitsandbytes with 8 bits
            return "LLM.int8"
        if hasattr(parameter, "qdata"):  # torchao
            return _name_of(parameter.qdata.dtype)
    return None


def list_weight_files(path: Path) -> list[Path]:
    """The safetensors file at `path`, or all those in the folder `path`."""
    files = [path] if path.suffix == ".safetensors" else sorted(path.glob("*.safetensors"))
    return [file for file in files if file.is_file()]


def find_lora_file(path: Path) -> Path:
    """The LoRA at `path`, a safetensors file or a folder with one.

    Raises:
        WeightsError: there is none, there are several, or the folder has changed since it was written.
    """
    if reason := find_corruption(path if path.is_dir() else path.parent):
        raise WeightsError(f"{path} is not as it was written: {reason}; export it again, or `raftdiff resume` its run")
    match list_weight_files(path):
        case [file]:
            return file
        case [] if any(path.glob("*/diffusion_pytorch_model*.safetensors")):
            raise WeightsError(
                f"{path} has whole weights, as adapter.method: full trains them, and no LoRA; copy its folders over "
                "those in a copy of the base pipeline, and give that as the model"
            )
        case []:
            missing = "there is no LoRA in safetensors" if path.exists() else "there is no such file or folder"
            raise WeightsError(f"{path}: {missing}; a finished run has one in its folder `lora`")
        case files:
            names = ", ".join(file.name for file in files[:3]) + (" and others" if len(files) > 3 else "")
            raise WeightsError(f"{path} holds {len(files)} safetensors files ({names}); give the one that you want")


def read_shapes(file: Path) -> dict[str, torch.Tensor]:
    """The tensors of a file by name, on the device `meta`. Raises WeightsError if it cannot be read."""
    try:
        if file.suffix == ".gguf":
            from gguf import GGUFReader

            # GGUF lists the dimensions from the last to the first.
            shapes = {tensor.name: tensor.shape.tolist()[::-1] for tensor in GGUFReader(file).tensors}
        else:
            with safe_open(file, framework="pt") as opened:
                names = opened.keys()
                shapes = {name: opened.get_slice(name).get_shape() for name in names}
    except (SafetensorError, OSError, ValueError) as error:
        raise WeightsError(f"{file} cannot be read ({error}); export or download it again") from error
    return {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}


def read_header(file: Path) -> dict[str, str]:
    """Read the metadata of a safetensors file. Raises WeightsError if that fails."""
    try:
        with safe_open(file, framework="pt") as opened:
            return dict(opened.metadata() or {})
    except (SafetensorError, OSError) as error:
        raise WeightsError(f"{file} cannot be read as safetensors ({error}); export or download it again") from error


def _write(file: Path, state: dict[str, torch.Tensor], header: dict[str, str]) -> None:
    file.unlink(missing_ok=True)  # safetensors itself writes files that only their owner may read
    file.write_bytes(save(state, header))


def _name_of(dtype: object) -> str:
    return str(dtype).removeprefix("torch.")


@contextmanager
def suppress_lora_warnings() -> Iterator[None]:
    """While open, no library warns about a part of a pipeline without a LoRA or with a second one, or logs the errors
    that it raises."""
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
