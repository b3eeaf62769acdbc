"""Kernels that skip the arithmetic of large models.

A skipped operator only allocates its result, so torch's allocator sees what it would see on a real GPU. Operators are
skipped inside networks and on weights that are being loaded. All others, as in schedulers, losses and optimizers, still
compute real values.
"""

from __future__ import annotations

import ctypes
import math
import mmap
import warnings
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch._ops import OpOverload
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from tools.simulated_gpu.kernels import (
    Kernel,
    make_device_check,
    make_host_kernel,
    mutated_arguments,
    replace_kernels,
    wrap_number,
)
from tools.simulated_gpu.memory import CPU, host_view

aten = torch.ops.aten

MIN_SKIPPED_WEIGHT_BYTES = 2**20  # smaller weights keep their values while they load
MAX_ZEROED_BYTES = 4096  # smaller results of skipped operators are zero, because Python code may read them
NOISE_LENGTH = 2**21

# On CUDA these keep the channels-last layout of their input. Their meta kernels do not.
KEEP_CHANNELS_LAST = {"convolution", "convolution_backward", "native_group_norm", "native_group_norm_backward"}
MATRIX_PRODUCTS = {"mm", "addmm", "mv"}
# With these, the CPU initializes, converts and quantizes weights.
WEIGHT_OPERATORS = [
    aten.copy_.default,
    aten.normal_.default,
    aten.uniform_.default,
    aten.amin.default,
    aten.amax.default,
    aten.mul.Tensor,
    aten.add.Tensor,
    aten.round.default,
    aten.clamp.default,
]


@dataclass
class State:
    """What is being skipped at the moment, and how many operators have been skipped."""

    in_network: bool = False
    loading_weights: bool = False
    num_skipped: int = 0


state = State()
_libc = ctypes.CDLL(None)
_cpu_library = torch.library.Library("aten", "IMPL")


def install() -> None:
    """Replace the computing kernels of the simulated GPU."""
    import bitsandbytes  # noqa: F401  # registers its operators

    torch.autograd.set_multithreading_enabled(False)  # faster, and keeps all memory in the main thread's heap
    replace_kernels("aten", _make_kernel)
    replace_kernels("bitsandbytes", _make_kernel)
    with warnings.catch_warnings(action="ignore"):  # torch warns about overriding a kernel
        for op in WEIGHT_OPERATORS:
            _cpu_library.impl(op, _make_cpu_weight_kernel(op), "CPU", with_keyset=True, allow_override=True)


@contextmanager
def skip_arithmetic() -> Iterator[None]:
    """Context manager in which floating-point operators on the GPU only allocate their results."""
    previous = state.in_network
    state.in_network = True
    try:
        yield
    finally:
        state.in_network = previous


@contextmanager
def skip_weight_values() -> Iterator[None]:
    """Context manager in which large tensors, also on the CPU, are zero instead of being computed or copied.

    Memory that is never written takes no physical memory, so a model may be larger than this machine's RAM.
    """
    previous = state.loading_weights
    state.loading_weights = True
    try:
        yield
    finally:
        state.loading_weights = previous


@dataclass(frozen=True)
class Layout:
    """All that is needed to allocate a tensor like a given one."""

    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> Layout:
        return cls(tensor.shape, tensor.stride(), tensor.dtype)

    def empty(self, device: torch.device | str) -> Tensor:
        return torch.empty_strided(self.shape, self.stride, dtype=self.dtype, device=device)


def allocate(layouts: Any, device: torch.device | str) -> Any:
    """Replace each `Layout`, alone or in a list or tuple, with a new tensor."""
    if isinstance(layouts, (list, tuple)):
        return type(layouts)([allocate(item, device) for item in layouts])
    if not isinstance(layouts, Layout):
        return layouts
    tensor = layouts.empty(device)
    if state.loading_weights or tensor.nbytes <= MAX_ZEROED_BYTES:
        _zero_without_writing(tensor)
    return tensor


def _zero_without_writing(tensor: Tensor) -> None:
    """Zero a tensor by discarding its pages. Weights need defined values, because a run keeps their fingerprint."""
    if tensor.nbytes != tensor.untyped_storage().nbytes():  # a view, whose storage has other values too
        return
    start = tensor.data_ptr()
    head = min(-start % mmap.PAGESIZE, tensor.nbytes)
    tail = (tensor.nbytes - head) % mmap.PAGESIZE
    ctypes.memset(start, 0, head)
    ctypes.memset(start + tensor.nbytes - tail, 0, tail)
    if whole_pages := tensor.nbytes - head - tail:
        _libc.madvise(ctypes.c_void_p(start + head), ctypes.c_size_t(whole_pages), mmap.MADV_DONTNEED)


def signature(value: Any) -> Any:
    """Return a hashable summary of arguments. Calls with equal signatures allocate the same memory."""
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype, value.is_cuda
    if isinstance(value, (list, tuple)):
        return tuple([signature(item) for item in value])
    if isinstance(value, dict):
        return tuple([(name, signature(item)) for name, item in value.items()])
    if isinstance(value, (int, str, torch.dtype, torch.memory_format)):
        return value
    return type(value)


def tensors_in(value: Any) -> list[Tensor]:
    """List the tensors in nested lists, tuples, dicts and model outputs."""
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, Tensor)]


def row_seeds(inputs: list[Tensor], batch_size: int) -> list[int]:
    """Hash each row of a batch of inputs. Inputs without a batch dimension count for every row.

    An output that is invented from its seed depends on its own row alone, as a real one does. A resumed run relies on
    this when it scores stored samples again.
    """
    seeds = [0] * batch_size
    for tensor in inputs:
        values = host_view(tensor.detach())
        is_batched = values.dim() > 0 and len(values) == batch_size
        samples = [_sample_bytes(row) for row in values] if is_batched else [_sample_bytes(values)] * batch_size
        seeds = [zlib.crc32(sample, seed) for sample, seed in zip(samples, seeds, strict=True)]
    return seeds


def _sample_bytes(tensor: Tensor) -> bytes:
    return tensor.flatten()[:: max(1, tensor.numel() // 4096)].float().numpy().tobytes()


def fill_with_noise(tensor: Tensor, seeds: list[int]) -> None:
    """Fill each row of a tensor with standard normal values that depend on its seed. Faster than drawing new ones."""
    for row, seed in zip(host_view(tensor), seeds, strict=True):
        start = seed % NOISE_LENGTH
        noise = _noise(tensor.dtype)[start : start + NOISE_LENGTH]
        if row.numel() > NOISE_LENGTH:
            noise = noise.repeat(math.ceil(row.numel() / NOISE_LENGTH))
        row.copy_(noise[: row.numel()].view(row.shape))


@cache
def _noise(dtype: torch.dtype) -> Tensor:
    return torch.randn(2 * NOISE_LENGTH, generator=torch.Generator(), device=CPU).to(dtype)


@dataclass(frozen=True)
class _Call:
    """What an operator does with arguments of one signature."""

    device: torch.device
    result: Any  # with layouts in place of tensors
    is_floating_point: bool
    has_large_tensor: bool


def _make_kernel(op: OpOverload) -> Kernel:
    compute = make_host_kernel(op)
    if op is aten.copy_.default:
        return _make_copy_kernel(compute)
    find_device = make_device_check(op)
    out_names = [argument.name for argument in op._schema.arguments if argument.is_out]
    is_mutable = op._schema.is_mutable
    returns_arguments = is_mutable and bool(op._schema.returns)
    calls: dict[Any, _Call | None] = {}

    def kernel(*args: Any, **kwargs: Any) -> Any:
        key = signature(args), signature(kwargs)
        if key not in calls:
            calls[key] = _trace(op, find_device(args, kwargs), args, kwargs)
        call = calls[key]
        resizes_out = bool(out_names) and not kwargs[out_names[0]].numel()
        if call is not None and not resizes_out and _is_skipped(op, call):
            state.num_skipped += 1
            if returns_arguments:
                return mutated_arguments(out_names, args, kwargs)
            return None if is_mutable else allocate(call.result, call.device)
        result = compute(*args, **kwargs)
        # Weights are zero, and an embedding of zeros cannot be normalized.
        if op._opname in MATRIX_PRODUCTS and not host_view(result).any():
            fill_with_noise(result, row_seeds(tensors_in(args), len(result)))
        return result

    return kernel


def _is_skipped(op: OpOverload, call: _Call) -> bool:
    if op.namespace == "bitsandbytes":
        return True
    if state.loading_weights and call.has_large_tensor:
        return True
    return state.in_network and call.is_floating_point  # indices and masks keep their values


def _trace(op: OpOverload, device: torch.device, args: tuple, kwargs: dict[str, Any]) -> _Call | None:
    """Run an operator on the meta device. Returns None if the shape of its result depends on values."""
    meta_args, meta_kwargs = tree_map(_to_meta, (args, kwargs))
    try:
        result = op(*meta_args, **meta_kwargs)
    except RuntimeError:  # if the arguments are wrong, the CPU kernel raises as well
        return None
    if op._opname in KEEP_CHANNELS_LAST and any(_is_channels_last(tensor) for tensor in tensors_in(args[:3])):
        result = tree_map_only(Tensor, _to_channels_last, result)
    outputs = tensors_in(args[0] if result is None else result)
    return _Call(
        device=device,
        result=tree_map_only(Tensor, Layout.from_tensor, result),
        is_floating_point=bool(outputs) and (outputs[0].is_floating_point() or outputs[0].is_complex()),
        has_large_tensor=any(t.nbytes >= MIN_SKIPPED_WEIGHT_BYTES for t in [*tensors_in(args), *outputs]),
    )


def _to_meta(value: Any) -> Any:
    if isinstance(value, Tensor):
        return Layout.from_tensor(value).empty("meta")
    if isinstance(value, torch.device):
        return torch.device("meta")
    return None if isinstance(value, torch.Generator) else value


def _is_channels_last(tensor: Tensor) -> bool:
    return tensor.dim() == 4 and tensor.is_contiguous(memory_format=torch.channels_last) and not tensor.is_contiguous()


def _to_channels_last(tensor: Tensor) -> Tensor:
    return tensor.contiguous(memory_format=torch.channels_last) if tensor.dim() == 4 else tensor


def _make_copy_kernel(copy: Kernel) -> Kernel:
    def kernel(destination: Tensor, source: Any, non_blocking: bool = False) -> Tensor:
        is_large = destination.nbytes >= MIN_SKIPPED_WEIGHT_BYTES
        if is_large and state.loading_weights:
            _zero_without_writing(destination)
            return destination
        if is_large and state.in_network:
            return destination
        is_activation = state.in_network and not state.loading_weights and destination.is_floating_point()
        if is_activation and destination.nbytes > MAX_ZEROED_BYTES:
            return destination
        return copy(destination, source)

    return kernel


def _make_cpu_weight_kernel(op: OpOverload) -> Kernel:
    original = torch.library.get_kernel(op, "CPU")
    takes_two_tensors = [str(argument.type) for argument in op._schema.arguments[:2]] == ["Tensor", "Tensor"]

    def kernel(dispatch_keys: Any, *args: Any, **kwargs: Any) -> Any:
        is_large = isinstance(args[0], Tensor) and args[0].nbytes >= MIN_SKIPPED_WEIGHT_BYTES
        if not (is_large and state.loading_weights):
            if takes_two_tensors and not isinstance(args[1], Tensor):
                args = (args[0], wrap_number(args[1], args[0]), *args[2:])
            return original.call_boxed(dispatch_keys, *args, **kwargs)
        if op._schema.is_mutable:
            _zero_without_writing(args[0])
            return args[0]
        result = op(*tree_map(_to_meta, args), **kwargs)
        return allocate(Layout.from_tensor(result), CPU)

    return kernel
