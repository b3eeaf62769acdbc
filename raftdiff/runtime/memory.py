"""Move data to a device without waiting, keep frozen models off the GPU, and return freed memory to the system."""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, Self

import torch
from accelerate.utils import send_to_device
from torch.utils._pytree import tree_leaves
from torch.utils.hooks import RemovableHandle

from .batches import is_out_of_memory

logger = logging.getLogger(__name__)

Group = Literal["pipeline", "rewards"]
"""Frozen models that are used together, and so share the GPU."""


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Copy a tensor from the CPU to a device.

    By default, torch then waits until the GPU has done everything that it was given before. This is not needed for
    memory that is not pinned: CUDA has read it when the call returns.
    """
    return tensor.to(device, non_blocking=device.type == "cuda" and not tensor.is_pinned())


def release_memory() -> None:
    """Return the memory that this process has freed.

    The C library keeps it for later. But the lists of samples lie between the large tensors of each batch, so that what
    is freed is not reused, and a process would grow by the size of its samples. Takes some milliseconds. Does nothing
    except on Linux with glibc.
    """
    import pyarrow

    pyarrow.default_memory_pool().release_unused()
    library = ctypes.CDLL(None)
    if hasattr(library, "malloc_trim"):
        library.malloc_trim(0)


def limit_malloc_arenas() -> None:
    """Let all threads that start from now on reuse each other's freed memory.

    The C library gives threads their own heaps. In a server, each of them would keep what a model once needed in it.
    Does nothing except on Linux with glibc.
    """
    library, most_heaps = ctypes.CDLL(None), -8  # M_ARENA_MAX
    if hasattr(library, "mallopt"):
        library.mallopt(most_heaps, 1)


class OffloadManager:
    """Context manager that keeps frozen models in host memory while they are not used.

    A frozen model moves to the GPU when it is called. It is offloaded again when a trained model computes, or when a
    model of the other group is called. So the text encoders are on the GPU while they encode new prompts, the VAE while
    it decodes, and rewards while they score.

    Args:
        device: The GPU.
        restore_pipeline: Whether the components of the pipeline return to the GPU on exit, as a caller who owns the
            pipeline expects. Reward models always return, because later runs in the process share them.
    """

    def __init__(self, device: torch.device, *, restore_pipeline: bool = True):
        self._device = device
        self._restore_pipeline = restore_pipeline
        self._frozen: dict[int, _FrozenModel] = {}
        self._trained: list[torch.nn.Module] = []
        self._hooks: list[RemovableHandle] = []
        self._can_pin = True

    def add(self, models: Iterable[torch.nn.Module], group: Group) -> None:
        """Manage frozen models. Those that are quantized or not on the GPU stay where they are."""
        for model in models:
            weights = list(model.parameters())
            is_movable = all(type(w) is torch.nn.Parameter and w.device == self._device for w in weights)
            if weights and is_movable:
                self._frozen.setdefault(id(model), _FrozenModel(model, group))

    def offload_before(self, trained: torch.nn.Module) -> None:
        """Offload the frozen models before each forward pass of `trained`."""
        self._trained.append(trained)

    def __enter__(self) -> Self:
        self.offload()
        self._hooks = [model.register_forward_pre_hook(self.offload) for model in self._trained]
        return self

    def __exit__(self, *_: object) -> None:
        for hook in self._hooks:
            hook.remove()
        for frozen in self._frozen.values():
            if frozen.group == "pipeline" and not self._restore_pipeline:
                continue
            try:
                self._onload(frozen)
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                continue  # its hooks stay, and move it when it is called
            while frozen.hooks:
                frozen.hooks.pop().remove()

    @torch.compiler.disable
    def offload(self, *_: Any) -> None:
        """Move all frozen models to host memory until they are called."""
        for frozen in self._frozen.values():
            self._offload(frozen)

    def _offload(self, frozen: _FrozenModel) -> None:
        if frozen.is_offloaded:
            return
        for name, weight in frozen.model.named_parameters():
            if name not in frozen.host_weights or frozen.host_weights[name].dtype != weight.dtype:
                frozen.host_weights[name] = self._copy_to_host(weight.data)
            weight.data = frozen.host_weights[name]
        frozen.is_offloaded = True
        if not frozen.hooks:
            # Every layer gets the hook: some models are never called as a whole, such as a VAE or a CLIP.
            hook = partial(self._before_forward, frozen)
            frozen.hooks = [layer.register_forward_pre_hook(hook, with_kwargs=True) for layer in frozen.model.modules()]

    def _onload(self, frozen: _FrozenModel) -> None:
        frozen.model.to(self._device, non_blocking=True)
        frozen.is_offloaded = False

    def _before_forward(self, frozen: _FrozenModel, layer: torch.nn.Module, args: Any, kwargs: Any) -> Any:
        if frozen.is_offloaded:
            for other in self._frozen.values():
                if other.group != frozen.group:
                    self._offload(other)
            self._onload(frozen)
        # A caller that asked the offloaded model for its device has put the inputs on the CPU. It may pass them in
        # several calls, as a VAE does with slices and tiles, so this is checked even if the model is on the GPU.
        if any(tensor.is_cpu for tensor in tree_leaves((args, kwargs)) if isinstance(tensor, torch.Tensor)):
            return send_to_device((args, kwargs), self._device)
        return None

    def _copy_to_host(self, weight: torch.Tensor) -> torch.Tensor:
        """Copy to pinned memory, from which transfers are about twice as fast, or else to pageable memory."""
        if self._can_pin:
            try:
                return torch.empty_like(weight, device="cpu", pin_memory=True).copy_(weight)
            except RuntimeError as error:
                self._can_pin = False
                reason = str(error).splitlines()[0]
                logger.warning("the system pins no more host memory (%s), so offloading is slower", reason)
        return weight.to("cpu")


@dataclass
class _FrozenModel:
    """A model that is offloaded. Its weights keep their copy in host memory, so offloading again copies nothing."""

    model: torch.nn.Module
    group: Group
    is_offloaded: bool = False
    host_weights: dict[str, torch.Tensor] = field(default_factory=dict)
    hooks: list[RemovableHandle] = field(default_factory=list)


def list_modules(pipeline: Any) -> list[torch.nn.Module]:
    """The modules of a pipeline, or of a `LanguageModel`."""
    parts = pipeline.components.values() if hasattr(pipeline, "components") else vars(pipeline).values()
    return [part for part in parts if isinstance(part, torch.nn.Module)]
