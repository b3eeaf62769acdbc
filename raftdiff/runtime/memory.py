"""Move data to a device without waiting, keep frozen models off the GPU, and return freed memory to the system."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from typing import Any, Self

import torch
from accelerate.utils import send_to_device
from torch.utils.hooks import RemovableHandle

from .batches import is_out_of_memory


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Copy a tensor from the CPU to a device.

    By default, torch then waits until the GPU has done everything that it was given before. This is not needed for
    memory that is not pinned: CUDA has read it when the call returns.
    """
    return tensor.to(device, non_blocking=device.type == "cuda" and not tensor.is_pinned())


def release_freed() -> None:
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


def share_freed() -> None:
    """Let all threads that start from now on reuse each other's freed memory.

    The C library gives threads their own heaps. In a server, each of them would keep what a model once needed in it.
    Does nothing except on Linux with glibc.
    """
    library, most_heaps = ctypes.CDLL(None), -8  # M_ARENA_MAX
    if hasattr(library, "mallopt"):
        library.mallopt(most_heaps, 1)


class Offloading:
    """While open, frozen models are in main memory. Each comes to the GPU when it is called, and all leave when a
    trained model computes next.

    So text encoders are on the GPU while they encode new prompts, the VAE while it decodes, and rewards while they
    score. Afterwards all models are on the GPU, as before.

    Args:
        device: the GPU.
    """

    def __init__(self, device: torch.device):
        self._device = device
        self._frozen: dict[int, _Frozen] = {}
        self._trained: list[torch.nn.Module] = []
        self._hooks: list[RemovableHandle] = []

    def add(self, frozen: Iterable[torch.nn.Module]) -> None:
        """Add frozen models. Those that are not on the GPU or are quantized stay as they are."""
        for model in frozen:
            weights = list(model.parameters())
            if weights and all(type(w) is torch.nn.Parameter and w.device == self._device for w in weights):
                self._frozen.setdefault(id(model), _Frozen(model, self._device))

    def make_room_for(self, trained: torch.nn.Module) -> None:
        """Let the frozen models leave whenever this model computes."""
        self._trained.append(trained)

    def __enter__(self) -> Self:
        self.leave()
        self._hooks = [model.register_forward_pre_hook(self.leave) for model in self._trained]
        return self

    @torch.compiler.disable
    def leave(self, *_: Any) -> None:
        """Move the frozen models to main memory, until they are called."""
        for model in self._frozen.values():
            model.leave()

    def __exit__(self, *_: object) -> None:
        for hook in self._hooks:
            hook.remove()
        for model in self._frozen.values():
            try:
                model.come()
            except RuntimeError as error:  # it comes when it is called
                if not is_out_of_memory(error):
                    raise


class _Frozen:
    """A model whose weights have a copy in main memory, so that they leave the GPU without being copied again."""

    def __init__(self, model: torch.nn.Module, device: torch.device):
        self._model, self._device = model, device
        self._copies: dict[str, torch.Tensor] = {}
        self._hooks: list[RemovableHandle] = []
        """Of all its layers while it is away: some models are not called as a whole, such as a CLIP for images."""

    def leave(self) -> None:
        if self._hooks:
            return
        for name, weight in self._model.named_parameters():
            if name not in self._copies or self._copies[name].dtype != weight.dtype:
                self._copies[name] = torch.empty_like(weight, device="cpu", pin_memory=True).copy_(weight.data)
            weight.data = self._copies[name]
        self._hooks = [
            layer.register_forward_pre_hook(self._called, with_kwargs=True) for layer in self._model.modules()
        ]

    def come(self) -> None:
        self._model.to(self._device, non_blocking=True)
        for hook in self._hooks:
            hook.remove()
        self._hooks = []

    def _called(self, layer: torch.nn.Module, args: Any, kwargs: Any) -> Any:
        self.come()
        return send_to_device((args, kwargs), self._device)  # callers may have asked the model for its device


def modules_of(pipeline: Any) -> list[torch.nn.Module]:
    """The modules of a pipeline, or of a `LanguageModel`."""
    parts = pipeline.components.values() if hasattr(pipeline, "components") else vars(pipeline).values()
    return [part for part in parts if isinstance(part, torch.nn.Module)]
