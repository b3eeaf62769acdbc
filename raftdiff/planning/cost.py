"""What a model costs on a GPU that need not be here: the work of its kernels, and its memory.

The model's own code runs on tensors with a shape, a dtype and a device, but without data (torch's `FakeTensorMode`).
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch.utils.flop_counter import flop_registry

from raftdiff.pipelines.diffusion.patches import patch_attribute
from raftdiff.runtime import _compat

TorchDispatchMode: Any = _compat.get_dispatch_mode_class()


class CostCounter(TorchDispatchMode):
    """While open, counts what torch computes, and the bytes that new tensors take, `now` and at the `peak`."""

    def __init__(self) -> None:
        super().__init__()
        self.kernels: list[tuple[int, int]] = []
        self.now = self.peak = 0
        self._known: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def __torch_dispatch__(self, function: Any, types: Any, args: tuple = (), kwargs: Any = None) -> Any:
        output = function(*args, **(kwargs := kwargs or {}))
        read = _list_tensors((args, kwargs))
        written = _list_tensors(output)
        given = {id(tensor.untyped_storage()) for tensor in read}
        computes = _compat.is_mutating_operator(function)
        for storage in (tensor.untyped_storage() for tensor in written):
            if id(storage) in given or self._known.get(id(storage)) is storage:
                continue  # a view
            self._known[id(storage)], computes = storage, True
            self._add(storage.nbytes())
            weakref.finalize(storage, self._add, -storage.nbytes())
        self.peak = max(self.peak, self.now)
        if computes:
            count = flop_registry.get(function.overloadpacket)
            operations = count(*args, **kwargs, out_val=output) if count else 0
            self.kernels.append((operations, sum(tensor.nbytes for tensor in (*read, *written))))
        return output

    def _add(self, size: int) -> None:
        self.now += size


@dataclass(frozen=True, kw_only=True)
class PassCost:
    """A forward pass, with its peaks in bytes."""

    kernels: Sequence[tuple[int, int]]
    """Floating-point operations, and bytes read and written."""
    peak: int
    """Without gradients."""
    peak_with_gradients: int = 0
    """Until the backward pass ends."""
    peak_with_checkpointing: int = 0

    def seconds(self, flops_per_s: float, bytes_per_s: float) -> float:
        """The least time at these rates: arithmetic or memory bounds each kernel (the roofline model, Williams et al.
        2009)."""
        return sum(max(operations / flops_per_s, moved / bytes_per_s) for operations, moved in self.kernels)


def measure_forward(call: Callable[[], object]) -> PassCost:
    """Measure a function without gradients."""
    with torch.no_grad(), CostCounter() as cost:
        call()
    return PassCost(kernels=cost.kernels, peak=cost.peak)


def measure_blocks(model: Any, call: Callable[[], object]) -> PassCost:
    """Measure a call of a model with gradients. Of its blocks, only the first of each kind runs: the others equal it.

    With gradient checkpointing, the backward pass needs the inputs of all blocks, and the activations of one at a time.
    """
    inputs: list[Any] = []
    kinds: dict[Any, tuple[int, int, list[tuple[int, int]], Any]] = {}
    kept = peak = 0

    def run(block: torch.nn.Module, *args: Any) -> Any:
        nonlocal kept, peak
        inputs.append(args)  # and the history of what was computed between the blocks
        sizes = [tensor.shape for tensor in _list_tensors(args)]
        kind = type(block), sum(p.numel() for p in block.parameters()), *sizes
        if kind in kinds:
            cost.kernels += kinds[kind][2]
        else:
            first, before = len(cost.kernels), cost.now
            cost.peak = before
            output = block(*args)
            size = sum(tensor.nbytes for tensor in _list_tensors(output))
            makers = _compat.tree_map(_maker, output)
            # The output is an input of what follows, so it is not counted here.
            kinds[kind] = cost.now - before - size, cost.peak - before, cost.kernels[first:], makers
            del output
        activations, most, _, makers = kinds[kind]
        kept, peak = kept + activations, max(peak, most)
        return _compat.tree_map(lambda make: make(), makers)

    if _compat.supports_gradient_checkpointing(model):
        model.enable_gradient_checkpointing(run)
    with CostCounter() as cost:
        output = call()
        between = cost.now
    del output
    return PassCost(
        kernels=cost.kernels,
        peak=peak,
        peak_with_gradients=between + kept + peak,
        peak_with_checkpointing=between + peak,
    )


def _list_tensors(tree: Any) -> list[torch.Tensor]:
    return [leaf for leaf in _compat.tree_leaves(tree) if isinstance(leaf, torch.Tensor)]


def _maker(value: Any) -> Callable[[], Any]:
    """What makes a tensor like this one, without its history, which would keep activations. Other values are kept."""
    if not isinstance(value, torch.Tensor):
        return lambda: value
    shape, dtype, trains = value.shape, value.dtype, value.requires_grad
    return partial(torch.empty_strided, shape, value.stride(), dtype=dtype, requires_grad=trains)


@contextmanager
def fake_gpu(precision: torch.dtype) -> Iterator[None]:
    """While open, new tensors are on a GPU and have no data, and attention takes fused kernels as on a real one."""

    def fused(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
        q, k, v = (tensor.to(precision) for tensor in (query, key, value))
        return _compat.flash_attention(q, k, v)

    with (
        _compat.fake_tensor_mode(),
        torch.device("cuda"),
        patch_attribute(torch.nn.functional, "scaled_dot_product_attention", fused),
        patch_attribute(torch.cuda.amp.common, "amp_definitely_not_available", lambda: False),
        patch_attribute(torch.cuda, "is_bf16_supported", lambda: True),
    ):
        yield


def materialize_weights(model: torch.nn.Module) -> None:
    """Give a model on the device `meta` weights on the default device."""
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            data = torch.empty(parameter.shape, dtype=parameter.dtype)
            setattr(module, name, torch.nn.Parameter(data, parameter.requires_grad))
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
            setattr(module, name, torch.empty(buffer.shape, dtype=buffer.dtype))
