"""Run networks without their arithmetic, and invent outputs that the code around them can work with."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import cache, partial
from typing import Any

import torch
import torch.nn.functional as F
from peft.tuners.lora import LoraLayer
from torch import Tensor
from torch.nn import Module
from torch.utils._pytree import TreeSpec, tree_flatten, tree_map_only, tree_unflatten

from raftdiff.runtime.patching import patch_attribute
from tools.simulated_gpu.memory import host_view

from .shape_kernels import (
    Layout,
    allocate,
    fill_with_noise,
    row_seeds,
    signature,
    skip_arithmetic,
    state,
    tensors_in,
)

GRADIENT = 1e-5  # of every trained parameter
MEMORY_RESOLUTION = 2**27  # bytes; a repeated pass runs again if the allocated memory has changed by this much


class NetworkInterceptor:
    """Intercepts the outermost call of every module on the GPU, and every backward pass.

    A pass without gradients runs only once for each stage, input shape and amount of allocated memory. Its repetitions
    cannot raise the peak, so they only allocate their outputs.

    Args:
        current_stage: Returns the stage of the run, such as `sample`.
    """

    def __init__(self, current_stage: Callable[[], str]):
        self._current_stage = current_stage
        self._known_outputs: dict[Hashable, tuple[list[Layout | None], TreeSpec]] = {}
        self._trained_parameters: set[Tensor] = set()

    def install(self) -> None:
        """Patch torch for the rest of the process."""
        call_module = Module._call_impl

        def call(module: Module, *args: Any, **kwargs: Any) -> Any:
            if state.in_network:
                return call_module(module, *args, **kwargs)
            return self._call_network(call_module, module, args, kwargs)

        Module._call_impl = call  # type: ignore[method-assign, assignment]
        torch.autograd.backward = partial(self._backward, torch.autograd.backward)

    def _call_network(self, call_module: Callable[..., Any], module: Module, args: tuple, kwargs: dict) -> Any:
        inputs = tensors_in((args, kwargs))
        if any(type(tensor) is not Tensor or tensor.is_meta for tensor in inputs):  # the fake tensors of `plan`
            return call_module(module, *args, **kwargs)

        lora_layers = (layer for layer in module.modules() if isinstance(layer, LoraLayer))
        lora_is_on = next(map(_has_effect, lora_layers), False)
        forward = module.forward
        if torch.is_grad_enabled():
            self._trained_parameters.update(p for p in module.parameters() if p.requires_grad)
        else:
            forward = partial(self._forward_once, forward, (id(module), lora_is_on, self._current_stage()))

        num_skipped = state.num_skipped
        with skip_arithmetic(), patch_attribute(module, "forward", forward):
            output = call_module(module, *args, **kwargs)
        if state.num_skipped > num_skipped:  # otherwise it ran on the CPU, and its output is real
            for index, tensor in enumerate(tensors_in(output)):
                is_input = any(tensor is given for given in inputs)
                if tensor.is_floating_point() and tensor.dim() > 0 and not is_input:
                    seeds = [hash((seed, lora_is_on, index)) for seed in row_seeds(inputs, len(tensor))]
                    _invent_values(tensor.detach(), seeds)
        return output

    def _forward_once(self, forward: Callable[..., Any], context: tuple, /, *args: Any, **kwargs: Any) -> Any:
        key = context, signature(args), signature(kwargs), _allocated_bytes() // MEMORY_RESOLUTION
        if key in self._known_outputs:
            layouts, structure = self._known_outputs[key]
            state.num_skipped += 1
            return tree_unflatten(allocate(layouts, "cuda"), structure)
        output = forward(*args, **kwargs)
        leaves, structure = tree_flatten(output)
        if all(leaf is None or (isinstance(leaf, Tensor) and leaf.is_cuda) for leaf in leaves):
            self._known_outputs[key] = tree_map_only(Tensor, Layout.from_tensor, leaves), structure
        return output

    def _backward(self, backward: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with skip_arithmetic():
            backward(*args, **kwargs)
        for parameter in self._trained_parameters:
            if parameter.grad is not None:
                host_view(parameter.grad).fill_(GRADIENT)


def _has_effect(layer: LoraLayer) -> bool:
    """Return whether a LoRA layer is enabled, and no longer zero."""
    weights = (host_view(weight.detach()) if weight.is_cuda else weight for weight in layer.lora_B.parameters())
    return not layer.disable_adapters and any(weight.any() for weight in weights)


def _allocated_bytes() -> int:
    """As `torch.cuda.memory_allocated`, which takes ten times as long."""
    return torch.cuda.memory_stats_as_nested_dict()["allocated_bytes"]["all"]["current"]


def _invent_values(output: Tensor, seeds: list[int]) -> None:
    """Fill each row of an output with an image if it has that shape, and otherwise with noise."""
    if output.dim() != 4 or output.shape[1] != 3:
        fill_with_noise(output, seeds)
        return
    for image, seed in zip(host_view(output), seeds, strict=True):
        # Each image is different, because rewards cache their scores.
        shifts = [hash((seed, axis)) % 4096 for axis in range(2)]
        image.copy_(_clouds(image.shape[1:], image.dtype).roll(shifts, dims=(1, 2)))


@cache
def _clouds(size: torch.Size, dtype: torch.dtype) -> Tensor:
    """Return smooth noise, `[3, height, width]` in about [-1, 1], which compresses like a photograph."""
    image = torch.zeros(1, 3, *size)
    for octave in range(8):
        coarse = torch.randn(1, 3, *(side >> octave for side in size), generator=torch.Generator())
        image += F.interpolate(coarse, size, mode="bilinear") * 2**octave / 400
    return image[0].to(dtype)
