"""How much of a GPU's memory this process can use."""

from __future__ import annotations

import platform

import torch

CUDA_CONTEXT_BYTES = 0.5e9  # assumed
SPILL_MARGIN_BYTES = 0.3e9  # for what CUDA's libraries allocate outside of torch


def get_available_memory(device: torch.device, *, loaded_bytes: float = 0) -> float:
    """Return the bytes of a GPU that a run can have, including its CUDA context.

    That leaves out what other processes and the caller's tensors take, and what is above the limit of
    `torch.cuda.set_per_process_memory_fraction`.

    Args:
        device: an NVIDIA GPU.
        loaded_bytes: the size of the run's own weights that are on the GPU already.
    """
    index = _get_index(device)
    free, total = torch.cuda.mem_get_info(index)
    limit = total * torch.cuda.get_per_process_memory_fraction(index)
    for_torch = min(free + torch.cuda.memory_reserved(index), limit)
    return min(total, for_torch - torch.cuda.memory_allocated(index) + loaded_bytes + CUDA_CONTEXT_BYTES)


def spills_into_ram() -> bool:
    """Return True on Windows and in WSL, whose driver answers a full GPU with RAM, which is many times slower."""
    return platform.system() == "Windows" or "microsoft" in platform.release().lower()


def prevent_spilling(device: torch.device) -> None:
    """Limit torch to the free memory of a GPU that would spill, so that a batch fails and is halved instead."""
    if device.type != "cuda" or not spills_into_ram():
        return
    index = _get_index(device)
    free, total = torch.cuda.mem_get_info(index)
    fraction = max(0.0, free + torch.cuda.memory_reserved(index) - SPILL_MARGIN_BYTES) / total
    torch.cuda.set_per_process_memory_fraction(min(fraction, torch.cuda.get_per_process_memory_fraction(index)), index)


def _get_index(device: torch.device) -> int:
    return torch.cuda.current_device() if device.index is None else device.index
