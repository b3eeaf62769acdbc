"""The contract of what training changes in a model: a LoRA, or all weights."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import torch
from diffusers import DiffusionPipeline

from raftdiff.core.policy import LoraFormat

from .files import hash_base_weights


class Adapter(ABC):
    """The trained parameters of a denoiser or a language model."""

    def __init__(self, pipeline: DiffusionPipeline, name: str):
        """Adapt the module `pipeline.<name>`."""
        self.pipeline, self.name = pipeline, name
        self.denoiser = getattr(pipeline, name)
        self.fingerprint = hash_base_weights(self.denoiser)
        """A short hash that identifies the base model."""

    def parameters(self) -> list[torch.nn.Parameter]:
        """The parameters that training changes, in a fixed order."""
        return [p for p in self.denoiser.parameters() if p.requires_grad]

    @abstractmethod
    def disabled(self) -> AbstractContextManager[None]:
        """Switch to the base model while the context is open."""

    def reference(self) -> AbstractContextManager[None]:
        """Switch to the model that the trained one is compared with while the context is open."""
        return self.disabled()

    def sampling(self, precision: torch.dtype | None) -> AbstractContextManager[None]:
        """Make passes without gradients faster while the context is open, see `PipelineSampler.sampling`."""
        return nullcontext()

    @abstractmethod
    def state(self) -> dict[str, torch.Tensor]:
        """The trained tensors by name. They share memory with the model."""

    @abstractmethod
    def load_state(self, state: Mapping[str, torch.Tensor]) -> None:
        """Load tensors under the names of `state`."""

    def gather(self) -> None:
        """Collect trained weights that are split over processes in the main one, for `save`. All must call it."""
        return None

    @abstractmethod
    def save(self, path: Path, metadata: Mapping[str, str], *, format: LoraFormat, dtype: torch.dtype) -> list[str]:
        """Write the adapter.

        Args:
            path: a folder; a file in the format `kohya`.
            metadata: goes into the file's header, beside the base model's fingerprint.

        Returns:
            The layers that are missing from the file because the format has no names for them.

        Raises:
            ConfigError: the format does not exist for this model.
        """

    @abstractmethod
    def check(self, path: Path, draw: Callable[[], torch.Tensor], without: Collection[str] = ()) -> None:
        """Load what `save` wrote to `path`, and compare it with the model.

        Args:
            draw: computes the model's output for a fixed input.
            without: the layers that `save` left out.

        Raises:
            WeightsError: the file holds something else than what was trained; the message says where.
            Exception: whatever a library raises for a file that it cannot load.
        """

    @abstractmethod
    def load_snippet(self, path: str) -> str:
        """The Python that loads the adapter saved to `path` into the pipeline `pipe`."""
