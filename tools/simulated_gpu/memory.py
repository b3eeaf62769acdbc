"""Access the memory of the simulated GPUs, which is part of this process's address space."""

from __future__ import annotations

import ctypes

import torch
from torch import Tensor

CPU = torch.device("cpu")


def host_view(tensor: Tensor) -> Tensor:
    """Return a CPU tensor that shares the memory of `tensor`. It is valid only while `tensor` is alive."""
    if not tensor.is_cuda:
        return tensor
    storage = tensor.untyped_storage()
    host_storage = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
    view = torch.empty(0, dtype=tensor.dtype, device=CPU)
    view.set_(host_storage, tensor.storage_offset(), tensor.shape, tensor.stride())
    # torch conjugates and negates lazily, with flags on the tensor. The gradients of complex products depend on them.
    torch._C._set_conj(view, tensor.is_conj())
    torch._C._set_neg(view, tensor.is_neg())
    return view


def copy_to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a CPU tensor into memory from torch's CUDA allocator, keeping its memory format."""
    result = torch.empty_like(tensor, device=device)
    if tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg()):
        ctypes.memmove(result.data_ptr(), tensor.data_ptr(), tensor.nbytes)  # the same, in a third of the time
    else:
        host_view(result).copy_(tensor)
    return result


def runtime_variable(name: str) -> ctypes.c_size_t:
    """Return `pinned_bytes` or `max_pinned_bytes` of runtime.c. Its `value` can be read and set."""
    return ctypes.c_size_t.in_dll(ctypes.CDLL(None), name)
