"""Keep rarely used weights in memory-mapped files, whose pages the system drops when it needs the memory."""

from __future__ import annotations

import logging
import mmap
import os
from collections.abc import Mapping
from tempfile import TemporaryFile
from typing import IO

import torch
from huggingface_hub import constants

logger = logging.getLogger(__name__)

MIN_MAPPED_BYTES = 2**20  # smaller tensors, such as biases, stay in ordinary memory


def map_tensors(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return CPU tensors with the same values, the large ones backed by a file.

    A tensor that is still mapped from its checkpoint is not copied. Others, such as those that were cast while loading,
    are written to a file without a name, which disappears with them or with the process. It is in `HF_HOME`, because
    the temporary folder is often in RAM. If it cannot be written, a warning is logged and ordinary memory is used.
    """
    to_write = {}
    for name, tensor in tensors.items():
        is_mapped = tensor.is_cpu and not tensor.untyped_storage().resizable()  # torch can resize what it has allocated
        if tensor.nbytes >= MIN_MAPPED_BYTES and not is_mapped:
            to_write[name] = tensor
    mapped = {}
    if to_write:
        try:
            mapped = _write_and_map(to_write)
        except OSError as error:
            logger.warning(
                "offloaded weights stay in RAM, because they cannot be written to %s (%s): set HF_HOME to a writable "
                "folder with free space",
                constants.HF_HOME,
                error.strerror,
            )
    return {name: mapped.get(name, tensor).cpu() for name, tensor in tensors.items()}


def map_weights(model: torch.nn.Module) -> None:
    """Replace the weights of a model with those from `map_tensors`, in place.

    Args:
        model: a frozen model on any device. It is left as it is if it has quantized weights.
    """
    if has_quantized_weights(model):
        return
    mapped = map_tensors({name: weight.data for name, weight in model.named_parameters()})
    for name, weight in model.named_parameters():
        weight.data = mapped[name]


def has_quantized_weights(model: torch.nn.Module) -> bool:
    """Return True if a weight is a tensor subclass, whose `data` cannot be moved without its scales."""
    return any(type(weight) is not torch.nn.Parameter for weight in model.parameters())


def _write_and_map(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    os.makedirs(constants.HF_HOME, exist_ok=True)
    offsets = {}
    with TemporaryFile(dir=constants.HF_HOME) as file:
        for name, tensor in tensors.items():
            padding = -file.tell() % mmap.PAGESIZE
            offsets[name] = file.seek(padding, os.SEEK_CUR)
            _write_tensor(file, tensor)
        file.flush()
        buffer = mmap.mmap(file.fileno(), 0)
    mapped = {}
    for name, tensor in tensors.items():
        flat = torch.frombuffer(buffer, dtype=tensor.dtype, count=tensor.numel(), offset=offsets[name])
        mapped[name] = flat.view(tensor.shape)
    return mapped


def _write_tensor(file: IO[bytes], tensor: torch.Tensor) -> None:
    # Not through the mapping, where a full disk would end the process with SIGBUS instead of raising an error.
    file.write(tensor.cpu().contiguous().flatten().view(torch.uint8).numpy().data)
