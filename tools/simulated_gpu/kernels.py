"""Replace torch's CUDA kernels with ones that check devices as CUDA does, and then compute on the CPU.

Everything above the kernels is torch's own: the caching allocator, autograd, autocast, generators, and the choice of an
attention kernel.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch._ops import OpOverload

from .attention import ATTENTION_KERNELS
from .memory import CPU, copy_to_device, host_view

Kernel = Callable[..., Any]

# Their CUDA implementations launch no kernel: they allocate, create views, or call other operators.
KEPT_OPERATORS = {
    "_efficientzerotensor",
    "_fused_sdp_choice",
    "_reshape_alias",
    "_scaled_dot_product_efficient_attention",
    "_scaled_dot_product_efficient_attention_backward",
    "_scaled_dot_product_flash_attention",
    "_scaled_dot_product_flash_attention_backward",
    "as_strided",
    "as_strided_",
    "empty",
    "empty_strided",
    "is_pinned",
    "is_set_to",
    "record_stream",
    "resize_",
    "resize_as_",
    "set_",
    "unfold",
    "view",
    "view_as_complex",
    "view_as_real",
}
# These have no CUDA kernel of their own, but would call cuDNN or copy with CUDA.
EXTRA_OPERATORS = {"aten::convolution", "aten::convolution_backward", "aten::copy_"}

# Most operators accept a 0-dimensional CPU tensor beside CUDA tensors. These do not.
REJECT_CPU_SCALARS = {"addmm", "bmm", "cat", "embedding", "gather", "index_select", "mm", "scatter", "stack"}
ACCEPT_CPU_INDICES = {"index", "index_put_", "_index_put_impl_", "_unsafe_index"}
# The state of attention dropout is on the CPU.
CPU_ARGUMENTS = {"philox_seed", "philox_offset"}

_libraries: list[torch.library.Library] = []  # kernels are unregistered when their library is garbage collected


def install() -> None:
    """Replace the CUDA kernels of torch. Called by `import torch`."""
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_cudnn_sdp(False)
    replace_kernels("aten", make_host_kernel)


def install_bitsandbytes() -> None:
    """Replace the CUDA kernels of bitsandbytes. Called by `import bitsandbytes`."""
    replace_kernels("bitsandbytes", make_host_kernel)


def replace_kernels(namespace: str, make_kernel: Callable[[OpOverload], Kernel]) -> None:
    """Register `make_kernel(op)` for every operator in `namespace` that would launch a CUDA kernel."""
    library = torch.library.Library(namespace, "IMPL")
    _libraries.append(library)
    for qualified_name in torch._C._dispatch_get_all_op_names():
        if not qualified_name.startswith(f"{namespace}::"):
            continue
        name, _, overload = qualified_name.removeprefix(f"{namespace}::").partition(".")
        has_cuda_kernel = torch._C._dispatch_has_kernel_for_dispatch_key(qualified_name, "CUDA")
        if name in KEPT_OPERATORS or not (has_cuda_kernel or qualified_name in EXTRA_OPERATORS):
            continue
        op = getattr(getattr(getattr(torch.ops, namespace), name), overload or "default")
        with warnings.catch_warnings(action="ignore"):  # torch warns about overriding a kernel
            library.impl(op, make_kernel(op), "CUDA", allow_override=True)


def make_host_kernel(op: OpOverload) -> Kernel:
    """Create a CUDA kernel for `op` that computes on the CPU, in the memory of the simulated GPU."""
    if op is torch.ops.aten.copy_.default:
        return _copy
    schema = op._schema
    compute: Kernel = ATTENTION_KERNELS.get(op) or HOST_IMPLEMENTATIONS.get(op) or op
    out_names = [argument.name for argument in schema.arguments if argument.is_out]
    is_random = torch.Tag.nondeterministic_seeded in op.tags and op not in ATTENTION_KERNELS
    find_device = make_device_check(op)
    returns_arguments = any(result.alias_info is not None for result in schema.returns)

    def kernel(*args: Any, **kwargs: Any) -> Any:
        device = find_device(args, kwargs)
        host_kwargs = {name: _to_host(value) for name, value in kwargs.items()}
        # An empty `out` is resized by the operator, which the view of its memory cannot be.
        resized_names = [name for name in out_names if isinstance(kwargs[name], Tensor) and not kwargs[name].numel()]
        for name in resized_names:
            host_kwargs[name] = torch.empty(0, dtype=kwargs[name].dtype, device=CPU)

        with _cuda_random_stream(device, [*args, *kwargs.values()]) if is_random else nullcontext():
            result = compute(*_to_host(args), **host_kwargs)

        for name in resized_names:
            _copy(kwargs[name].resize_(host_kwargs[name].shape), host_kwargs[name])
        if returns_arguments:
            return mutated_arguments(out_names, args, kwargs)
        return _to_device(result, device)

    return kernel


def mutated_arguments(out_names: list[str], args: tuple, kwargs: dict[str, Any]) -> Tensor | tuple[Tensor, ...]:
    """Return what an in-place or `out=` operator returns: the arguments that it wrote to."""
    if not out_names:
        return args[0]
    outputs = tuple(kwargs[name] for name in out_names)
    return outputs if len(outputs) > 1 else outputs[0]


def make_device_check(op: OpOverload) -> Callable[[tuple, dict[str, Any]], torch.device]:
    """Create a function that returns the GPU on which a call of `op` runs, from its `args` and `kwargs`.

    The function raises the RuntimeError of CUDA if the tensors are on different devices.
    """
    op_name = op._opname
    argument_names = [argument.name for argument in op._schema.arguments]
    accepts_cpu_scalars = op_name not in REJECT_CPU_SCALARS
    may_be_on_cpu = CPU_ARGUMENTS | {"indices"} if op_name in ACCEPT_CPU_INDICES else CPU_ARGUMENTS

    def find_device(args: tuple, kwargs: dict[str, Any]) -> torch.device:
        devices = set()
        for name, value in (*zip(argument_names, args, strict=False), *kwargs.items()):
            for tensor in value if isinstance(value, (list, tuple)) else (value,):
                if not isinstance(tensor, Tensor):
                    continue
                is_exempt = tensor.is_cpu and (name in may_be_on_cpu or (accepts_cpu_scalars and tensor.dim() == 0))
                if not is_exempt:
                    devices.add(tensor.device)
        if len(devices) > 1:
            found = " and ".join(sorted(map(str, devices)))
            raise RuntimeError(f"Expected all tensors to be on the same device, but {op_name} got {found}")
        return devices.pop() if devices else torch.empty(0, device=kwargs.get("device", "cuda")).device

    return find_device


def _to_host(value: Any) -> Any:
    if isinstance(value, Tensor):
        return host_view(value)
    if isinstance(value, (list, tuple)):
        return [_to_host(item) for item in value]
    if isinstance(value, torch.device):
        return CPU
    if isinstance(value, torch.Generator):
        return None  # see _cuda_random_stream
    return value


def _to_device(value: Any, device: torch.device) -> Any:
    if isinstance(value, Tensor):
        return copy_to_device(value, device)
    if isinstance(value, (list, tuple)):
        return tuple(_to_device(item, device) for item in value)
    return value


@contextmanager
def _cuda_random_stream(device: torch.device, arguments: list[Any]) -> Iterator[None]:
    """Context manager in which the CPU's default generator draws from the call's CUDA generator, and advances it."""
    generator = next((value for value in arguments if isinstance(value, torch.Generator)), None)
    if generator is None:
        generator = torch.cuda.default_generators[device.index]
    if generator.device.type != "cuda":
        raise RuntimeError(f"Expected a 'cuda' device type for generator but found '{generator.device.type}'")
    offset = generator.get_offset()
    generator.set_offset(offset + 4)  # offsets of Philox are multiples of 4
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(hash((generator.initial_seed(), offset)))
        yield


def wrap_number(number: Any, other: Tensor) -> Tensor:
    """Turn a number back into a tensor: torch unwraps the scalar tensors that it made before calling Python kernels."""
    return torch.tensor(number, dtype=torch.result_type(other, number), device=CPU)


def _copy(destination: Tensor, source: Any, non_blocking: bool = False) -> Tensor:
    if not isinstance(source, Tensor):
        source = wrap_number(source, destination)
    host_view(destination).copy_(host_view(source))
    return destination


# Operators that the CPU lacks, or implements differently


def _compute_in_fp32(op: OpOverload) -> Kernel:
    """Compute a 16-bit product in fp32 and round the result, as tensor cores do. Most CPUs are slow in 16 bits."""

    def compute(*args: Any, **kwargs: Any) -> Any:
        dtypes = {value.dtype for value in args if isinstance(value, Tensor)}
        if dtypes not in ({torch.float16}, {torch.bfloat16}):  # mixed dtypes raise, as on a GPU
            return op(*args, **kwargs)
        [dtype] = dtypes
        result = op(*(value.float() if isinstance(value, Tensor) else value for value in args), **kwargs)
        if isinstance(result, Tensor):
            return result.to(dtype)
        return [None if grad is None else grad.to(dtype) for grad in result]

    return compute


def _make_softmax(op: OpOverload) -> Kernel:
    def softmax(logits: Tensor, dim: int, half_to_float: bool) -> Tensor:
        return op(logits.float() if half_to_float else logits, dim, False)

    return softmax


def _make_softmax_backward(op: OpOverload) -> Kernel:
    def backward(grad: Tensor, output: Tensor, dim: int, input_dtype: torch.dtype) -> Tensor:
        return op(grad, output, dim, grad.dtype).to(input_dtype)

    return backward


def _rms_norm_backward(
    grad: Tensor, inputs: Tensor, shape: list[int], rstd: Tensor, weight: Tensor | None, needs_grad: list[bool]
) -> tuple[Tensor, Tensor | None]:
    dims = tuple(range(-len(shape), 0))
    normalized = inputs * rstd
    grad_normalized = grad.to(rstd.dtype) if weight is None else grad.to(rstd.dtype) * weight
    grad_inputs = rstd * (grad_normalized - normalized * (grad_normalized * normalized).mean(dims, keepdim=True))
    grad_weight = None
    if weight is not None and needs_grad[1]:
        grad_weight = (grad * normalized).reshape(-1, *shape).sum(0).to(weight.dtype)
    return grad_inputs.to(inputs.dtype), grad_weight


aten = torch.ops.aten
PRODUCTS = [aten.mm, aten.addmm, aten.bmm, aten.baddbmm, aten.convolution, aten.convolution_backward]
HOST_IMPLEMENTATIONS: dict[OpOverload, Kernel] = {
    aten.remainder.Tensor: torch.remainder,  # the overload rejects the Python number in `x % 2`
    **{op.default: _compute_in_fp32(op.default) for op in PRODUCTS},
    aten._softmax.default: _make_softmax(aten._softmax.default),
    aten._log_softmax.default: _make_softmax(aten._log_softmax.default),
    aten._softmax_backward_data.default: _make_softmax_backward(aten._softmax_backward_data.default),
    aten._log_softmax_backward_data.default: _make_softmax_backward(aten._log_softmax_backward_data.default),
    aten._fused_rms_norm_backward.default: _rms_norm_backward,
}
