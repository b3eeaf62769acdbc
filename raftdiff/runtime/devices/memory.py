"""Memory management: non-blocking copies, CPU offloading of frozen models, and release of freed host memory."""

from __future__ import annotations

import ctypes
import logging
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, Self

import torch
from accelerate.utils import send_to_device
from torch.utils.hooks import RemovableHandle

from raftdiff.runtime import _compat

from .batches import is_out_of_memory
from .mapped_tensors import has_quantized_weights, map_tensors

logger = logging.getLogger(__name__)

OffloadGroup = Literal["pipeline", "rewards", "held_out_rewards"]
"""Frozen models that are used together, and so are on the GPU at the same time."""

M_ARENA_MAX = -8  # the parameter of glibc's `mallopt` for the maximum number of arenas
MAX_SPARE_FRACTION = 1 / 3  # of the free GPU memory, for what only saves time; batches need the rest
MANAGER_ATTRIBUTE = "raftdiff_offload_manager"  # of a model that a run has left offloaded


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Copy a tensor from the CPU to a device, without synchronizing the GPU where that is safe.

    By default, torch waits until the GPU has finished all queued work. This is not needed for pageable memory, because
    CUDA has read it by the time the call returns.
    """
    non_blocking = device.type == "cuda" and not tensor.is_pinned()
    return tensor.to(device, non_blocking=non_blocking)


def has_room(device: torch.device, num_bytes: int) -> bool:
    """Return whether a device can spare memory for something optional. A CPU always can, so that its runs repeat."""
    if device.type != "cuda":
        return device.type == "cpu"
    free, total = torch.cuda.mem_get_info(device)
    limit = min(free + torch.cuda.memory_reserved(device), total * torch.cuda.get_per_process_memory_fraction(device))
    return num_bytes <= MAX_SPARE_FRACTION * (limit - torch.cuda.memory_allocated(device))


def release_memory() -> None:
    """Return freed host memory to the operating system. Takes a few milliseconds.

    malloc keeps freed memory for reuse. But the lists of samples are allocated between the large tensors of each batch,
    which fragments the heap, so the process would grow by the size of its samples. This releases the unused memory of
    Arrow's pool and, on Linux with glibc, that of malloc.
    """
    import pyarrow

    pyarrow.default_memory_pool().release_unused()
    _call_glibc("malloc_trim", 0)


def limit_malloc_arenas() -> None:
    """Limit malloc to one arena, so that threads started from now on reuse each other's freed memory.

    By default, each thread gets its own arena, so every thread of a server would hold on to the peak memory of a
    forward pass. Does nothing except on Linux with glibc.
    """
    _call_glibc("mallopt", M_ARENA_MAX, 1)


def _call_glibc(name: str, *arguments: int) -> None:
    function = getattr(ctypes.CDLL(None), name, None) if sys.platform == "linux" else None
    if function is not None:
        function(*arguments)


class OffloadManager:
    """Context manager that keeps frozen models off the GPU while they are not used.

    A frozen model moves to the GPU when it is called. It is offloaded again when a trained model computes, or when a
    model of another group is called. So the text encoders are on the GPU while they encode new prompts, the VAE while
    it decodes, and rewards while they score.

    Models that are used for every batch wait in pinned memory, and rarely used ones in memory-mapped files.

    Args:
        device: the GPU.
        restore_pipeline: whether the components of the pipeline return to the GPU on exit, as a caller who owns the
            pipeline expects. Reward models stay offloaded until they are called, or passed to `stop_offloading`.
    """

    def __init__(self, device: torch.device, *, restore_pipeline: bool = True):
        self._device = device
        self._restore_pipeline = restore_pipeline
        self._frozen: dict[int, _FrozenModel] = {}
        self._trained: list[torch.nn.Module] = []
        self._hooks: list[RemovableHandle] = []
        self._can_pin = True

    def add(self, models: Iterable[torch.nn.Module], group: OffloadGroup, *, on_disk: bool = False) -> None:
        """Register frozen models for offloading.

        Args:
            models: the models. Those that are quantized, not on the GPU or already registered are skipped.
            group: the group of models that they are used with.
            on_disk: whether their weights wait in memory-mapped files. See `map_tensors`.
        """
        for model in models:
            stop_offloading(model)
            weights = list(model.parameters())
            is_on_device = all(weight.device == self._device for weight in weights)
            if weights and is_on_device and not has_quantized_weights(model):
                self._frozen.setdefault(id(model), _FrozenModel(model, group, on_disk))

    def add_from_host(self, component: torch.nn.Module, *, on_disk: bool) -> None:
        """Register a component of the pipeline that was loaded on the CPU, and leave it there until it is called.

        Args:
            component: the component. If it is quantized, it moves to the GPU instead.
            on_disk: as in `add`. Weights that are still mapped from their checkpoint are then never copied on the host.
        """
        if has_quantized_weights(component):
            component.to(self._device)
            return
        for buffer in component.buffers():  # pipelines read some without calling the component
            buffer.data = buffer.data.to(self._device)
        frozen = _FrozenModel(component, "pipeline", on_disk)
        self._frozen[id(component)] = frozen
        self._offload(frozen)

    def remove(self, models: Iterable[torch.nn.Module]) -> None:
        """Move models back to the GPU, and stop offloading them.

        Args:
            models: the models. Those that are not registered are skipped.
        """
        for model in models:
            frozen = self._frozen.pop(id(model), None)
            if frozen is not None:
                self._onload(frozen)
                frozen.remove_hooks()

    def offload_before(self, trained: torch.nn.Module) -> None:
        """Offload the frozen models before each forward pass of a model, once the context is entered."""
        self._trained.append(trained)

    def __enter__(self) -> Self:
        for frozen in self._frozen.values():
            frozen.remove_hooks()  # after an earlier exit, they belong to another manager
        self.offload()
        self._hooks = [model.register_forward_pre_hook(self.offload) for model in self._trained]
        return self

    def __exit__(self, *_: object) -> None:
        for hook in self._hooks:
            hook.remove()
        for frozen in self._frozen.values():
            if frozen.group != "pipeline":
                self._leave_offloaded(frozen)
        for frozen in self._frozen.values():
            if frozen.group != "pipeline" or not self._restore_pipeline:
                continue
            try:
                self._onload(frozen)
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                continue  # its hooks stay, and move it when it is called
            frozen.remove_hooks()

    def _leave_offloaded(self, frozen: _FrozenModel) -> None:
        """Give a reward model a manager of its own. It outlives the run, and must not move or retain the pipeline."""
        frozen.remove_hooks()
        manager = OffloadManager(self._device)
        manager._frozen[id(frozen.model)] = frozen
        manager.offload()
        vars(frozen.model)[MANAGER_ATTRIBUTE] = manager

    @torch.compiler.disable
    def offload(self, *_: Any) -> None:
        """Move all frozen models off the GPU until they are called."""
        for frozen in self._frozen.values():
            self._offload(frozen)

    def _offload(self, frozen: _FrozenModel) -> None:
        if not frozen.hooks:
            # Every layer gets the hook: some models are never called as a whole, such as a VAE or a CLIP.
            hook = partial(self._before_forward, frozen)
            frozen.hooks = [layer.register_forward_pre_hook(hook, with_kwargs=True) for layer in frozen.model.modules()]
        if frozen.is_offloaded:
            return
        missing = {}
        for name, weight in frozen.model.named_parameters():
            if name not in frozen.host_weights or frozen.host_weights[name].dtype != weight.dtype:
                missing[name] = weight.data
        if frozen.on_disk:
            frozen.host_weights |= map_tensors(missing)
        else:
            frozen.host_weights |= {name: self._copy_to_host(data) for name, data in missing.items()}
        for name, weight in frozen.model.named_parameters():
            weight.data = frozen.host_weights[name]
        frozen.is_offloaded = True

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
        tensors = [leaf for leaf in _compat.tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        if any(tensor.is_cpu for tensor in tensors):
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
                logger.warning("cannot pin more host memory (%s), so offloading is slower", reason)
        return weight.to("cpu")


@dataclass
class _FrozenModel:
    """A model that is offloaded. Its weights keep their copy on the host, so offloading again copies nothing."""

    model: torch.nn.Module
    group: OffloadGroup
    on_disk: bool
    is_offloaded: bool = False
    host_weights: dict[str, torch.Tensor] = field(default_factory=dict)
    hooks: list[RemovableHandle] = field(default_factory=list)

    def remove_hooks(self) -> None:
        while self.hooks:
            self.hooks.pop().remove()


def stop_offloading(model: torch.nn.Module) -> None:
    """Move a reward model back to its GPU, if an earlier run has left it offloaded."""
    if manager := vars(model).pop(MANAGER_ATTRIBUTE, None):
        manager.remove([model])


def list_modules(pipeline: Any) -> list[torch.nn.Module]:
    """List the components of a pipeline that are torch modules."""
    components = pipeline.components if hasattr(pipeline, "components") else vars(pipeline)
    return [component for component in components.values() if isinstance(component, torch.nn.Module)]


def list_text_encoders(pipeline: Any) -> list[torch.nn.Module]:
    """List the text encoders of a pipeline."""
    encoders = []
    for name, component in getattr(pipeline, "components", {}).items():
        if name.startswith("text_encoder") and isinstance(component, torch.nn.Module):
            encoders.append(component)
    return encoders
