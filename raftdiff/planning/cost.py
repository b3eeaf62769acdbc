"""Count the FLOPs, memory traffic and activation memory of a model on a GPU, without a GPU.

The model's own code runs on tensors with a shape, a dtype and a device, but without data (torch's `FakeTensorMode`).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils.flop_counter import flop_registry

from raftdiff.pipelines.diffusion.patches import checkpoint_by_layer
from raftdiff.runtime import _compat
from raftdiff.runtime.patching import patch_attribute

from .profile import Kernel, PassCost

TorchDispatchMode: Any = _compat.get_dispatch_mode_class()


class CostCounter(TorchDispatchMode):
    """Context manager that records the kernels that torch runs, and the memory of the tensors that they create.

    Attributes:
        kernels: the work of each operator so far, except those that only return views.
        allocated: bytes of the new tensors that are still alive.
        peak: the maximum of `allocated`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.kernels: list[Kernel] = []
        self.allocated = 0
        self.peak = 0
        self._storages: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def __torch_dispatch__(self, function: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        """Run an operator and record its cost."""
        kwargs = kwargs or {}
        result = function(*args, **kwargs)
        inputs = _list_tensors((args, kwargs))
        outputs = _list_tensors(result)
        input_storages = {id(tensor.untyped_storage()) for tensor in inputs}
        runs_kernel = _compat.is_mutating_operator(function)
        for tensor in outputs:
            storage = tensor.untyped_storage()
            if id(storage) in input_storages or self._storages.get(id(storage)) is storage:
                continue  # a view
            runs_kernel = True
            self._storages[id(storage)] = storage
            self.allocated += storage.nbytes()
            weakref.finalize(storage, self._free, storage.nbytes())
        self.peak = max(self.peak, self.allocated)
        if runs_kernel:
            count_flops = flop_registry.get(function.overloadpacket)
            flops = count_flops(*args, **kwargs, out_val=result) if count_flops else 0
            num_bytes = sum(tensor.nbytes for tensor in inputs + outputs)
            self.kernels.append(Kernel(flops, num_bytes, is_shared=bool(inputs) and all(map(_is_weight, inputs))))
        return result

    def _free(self, num_bytes: int) -> None:
        self.allocated -= num_bytes


def measure_forward(call: Callable[[], object]) -> PassCost:
    """Return the kernels and the peak memory of `call()` without gradients."""
    with torch.no_grad(), CostCounter() as counter:
        call()
    return PassCost(kernels=counter.kernels, peak=counter.peak)


@dataclass(frozen=True, kw_only=True)
class _BlockCost:
    kernels: list[Kernel]
    saved_bytes: int
    """Activations that the block saves for the backward pass."""
    peak_bytes: int
    output_factories: Any
    """The block's output, with a function in place of each value."""


def measure_blocks(model: Any, call: Callable[[], object]) -> PassCost:
    """Measure a forward pass with gradients. Of blocks with equal class, size and input shapes, only the first runs.

    Args:
        model: a diffusers model. Its gradient checkpointing function is replaced, to intercept its blocks.
        call: runs the model.

    Returns:
        The cost. With gradient checkpointing, the backward pass needs the inputs of all blocks, and the activations of
        one block at a time.
    """
    counter = CostCounter()
    block_inputs: list[Any] = []
    block_costs: list[_BlockCost] = []
    cost_by_signature: dict[Any, _BlockCost] = {}

    def run_block(block: torch.nn.Module, *args: Any) -> Any:
        block_inputs.append(args)  # keeps them alive, with the autograd graph of the layers between the blocks
        shapes = tuple(tensor.shape for tensor in _list_tensors(args))
        num_parameters = sum(weight.numel() for weight in block.parameters())
        signature = (type(block), num_parameters, shapes)
        if signature in cost_by_signature:
            counter.kernels += cost_by_signature[signature].kernels
        else:
            cost_by_signature[signature] = _measure_block(block, args, counter)
        cost = cost_by_signature[signature]
        block_costs.append(cost)
        return _compat.tree_map(lambda factory: factory(), cost.output_factories)

    if _compat.supports_gradient_checkpointing(model):
        model.enable_gradient_checkpointing(partial(checkpoint_by_layer, run=run_block))
    with counter:
        output = call()
        bytes_between_blocks = counter.allocated
    del output
    saved_bytes = sum(cost.saved_bytes for cost in block_costs)
    block_peak = max((cost.peak_bytes for cost in block_costs), default=0)
    return PassCost(
        kernels=counter.kernels,
        peak=block_peak,
        peak_with_gradients=bytes_between_blocks + saved_bytes + block_peak,
        peak_with_checkpointing=bytes_between_blocks + block_peak,
    )


def _measure_block(block: torch.nn.Module, args: tuple, counter: CostCounter) -> _BlockCost:
    first_kernel = len(counter.kernels)
    allocated_before = counter.allocated
    counter.peak = allocated_before
    output = block(*args)
    output_bytes = sum(tensor.nbytes for tensor in _list_tensors(output))  # counted as the input of the next layer
    return _BlockCost(
        kernels=counter.kernels[first_kernel:],
        saved_bytes=counter.allocated - allocated_before - output_bytes,
        peak_bytes=counter.peak - allocated_before,
        output_factories=_compat.tree_map(_make_factory, output),
    )


def _list_tensors(tree: Any) -> list[torch.Tensor]:
    return [leaf for leaf in _compat.tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


def _is_weight(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is a parameter or a view of one."""
    return isinstance(tensor, torch.nn.Parameter) or isinstance(_compat.get_view_base(tensor), torch.nn.Parameter)


def _make_factory(value: Any) -> Callable[[], Any]:
    """Return a function that creates a tensor like `value`, without the autograd graph that holds activations."""
    if not isinstance(value, torch.Tensor):
        return lambda: value
    return partial(
        torch.empty_strided, value.shape, value.stride(), dtype=value.dtype, requires_grad=value.requires_grad
    )


@contextmanager
def fake_gpu(precision: torch.dtype) -> Iterator[str]:
    """Context manager in which new tensors are fake CUDA tensors, and attention uses the fused kernel in this dtype.

    It patches functions of torch for the whole process, so no other thread may run a model meanwhile.

    Yields:
        The device type of the tensors. It is `cpu` if torch is built without CUDA.
    """
    device_type = "cuda" if torch.backends.cuda.is_built() else "cpu"

    def fused(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
        return _compat.flash_attention(query.to(precision), key.to(precision), value.to(precision))

    with (
        _compat.fake_tensor_mode(),
        torch.device(device_type),
        patch_attribute(torch.nn.functional, "scaled_dot_product_attention", fused),
        patch_attribute(torch.cuda.amp.common, "amp_definitely_not_available", lambda: False),
        patch_attribute(torch.cuda, "is_bf16_supported", lambda: True),
        _CudaAutocastOnCpu(),
    ):
        yield device_type


class _CudaAutocastOnCpu(TorchFunctionMode):
    """Run norms in fp32 under autocast, as CUDA does and the CPU does not. It adds a third to SDXL's activations."""

    FP32_FUNCTIONS = (torch.nn.functional.group_norm, torch.nn.functional.layer_norm)

    def __torch_function__(self, function: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if function in self.FP32_FUNCTIONS and torch.is_autocast_enabled("cpu"):
            args, kwargs = _compat.tree_map(_to_fp32, (args, kwargs))
        return function(*args, **kwargs)


def _to_fp32(value: Any) -> Any:
    return value.float() if isinstance(value, torch.Tensor) else value


def materialize_weights(model: torch.nn.Module) -> None:
    """Replace the parameters and buffers of a model on `meta` with empty ones on the default device."""
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            data = torch.empty(parameter.shape, dtype=parameter.dtype)
            setattr(module, name, torch.nn.Parameter(data, parameter.requires_grad))
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
            setattr(module, name, torch.empty(buffer.shape, dtype=buffer.dtype))
