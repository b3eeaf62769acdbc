"""The interface of the trainable part of a model: a LoRA, or all weights."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import torch
from diffusers import DiffusionPipeline

from raftdiff.core.policy import LoraFormat
from raftdiff.pipelines.quantization import check_quantizers_for_training
from raftdiff.runtime.patching import patch_attribute

from .hashing import hash_base_weights


class Adapter(ABC):
    """The trainable parameters of a denoiser or a language model.

    Attributes:
        denoiser: the module `pipeline.<name>`.
        fingerprint: a short hash that identifies the base model.
        can_merge: whether `merged` may merge the adapter into the weights.
    """

    def __init__(self, pipeline: DiffusionPipeline, name: str):
        self.pipeline = pipeline
        self.name = name
        self.denoiser = getattr(pipeline, name)
        check_quantizers_for_training(pipeline)
        self.fingerprint = hash_base_weights(self.denoiser)
        self.can_merge = True

    def parameters(self) -> list[torch.nn.Parameter]:
        """Return the trainable parameters, in a fixed order."""
        return [parameter for parameter in self.denoiser.parameters() if parameter.requires_grad]

    @abstractmethod
    def disabled(self) -> AbstractContextManager[None]:
        """Return a context manager that switches to the base model."""

    def reference(self) -> AbstractContextManager[None]:
        """Return a context manager that switches to the reference model, by default the base model."""
        return self.disabled()

    def cast_for_sampling(self, precision: torch.dtype) -> AbstractContextManager[None]:
        """Return a context manager that speeds up passes without gradients, with the results of training."""
        return nullcontext()

    def merged(self) -> AbstractContextManager[None]:
        """Return a context manager that merges the adapter, for passes without gradients. They may round otherwise."""
        return nullcontext()

    def merge_for_sampling(self) -> AbstractContextManager[None]:
        """Return a context manager like `merged`, with further preparations that pay off over many passes."""
        return nullcontext()

    def without_merging(self) -> AbstractContextManager[None]:
        """Return a context manager in which passes without gradients compute as those with gradients do."""
        return patch_attribute(self, "can_merge", False)

    def check_gradients(self) -> AbstractContextManager[None]:
        """Return a context manager that checks the gradients of a backward pass. See `Policy.check_gradients`."""
        return nullcontext()

    def without_dropout(self) -> AbstractContextManager[None]:
        """Return a context manager that turns the adapter's dropout off."""
        return nullcontext()

    @abstractmethod
    def state(self) -> dict[str, torch.Tensor]:
        """Return the trainable tensors by name. They share memory with the model."""

    @abstractmethod
    def load_state(self, state: Mapping[str, torch.Tensor]) -> None:
        """Load tensors into the adapter."""

    def gather(self) -> None:
        """Gather sharded trainable weights on the main process, for `save`. All processes must call this."""
        return None

    @abstractmethod
    def save(self, path: Path, metadata: Mapping[str, str], *, format: LoraFormat, dtype: torch.dtype) -> list[str]:
        """Save the adapter.

        Args:
            path: the output folder, or the output file for the format `kohya`.
            metadata: entries for the file's header, in addition to the base model's fingerprint. Keys get the prefix
                `raftdiff.`, except those that start with `modelspec.` or `ss_`.
            format: `diffusers` or `kohya`. `diffusers` means peft's format if diffusers has none for the model.
            dtype: the dtype of a LoRA's weights in the file.

        Returns:
            The layers that were skipped because the format has no names for them.

        Raises:
            ConfigError: the format does not support this model.
        """

    @abstractmethod
    def check(self, path: Path, draw: Callable[[], torch.Tensor], without: Collection[str] = ()) -> None:
        """Reload a saved adapter, and compare it with the trained one.

        Args:
            path: the path that was passed to `save`.
            draw: computes the model's output for a fixed input.
            without: the layers that `save` skipped.

        Raises:
            WeightsError: the saved adapter differs from the trained one. The message reports where.
            Exception: whatever a library raises for a file that it cannot load.
        """

    @abstractmethod
    def load_snippet(self, path: str) -> str:
        """Return Python code that loads the saved adapter into a pipeline named `pipe`."""
