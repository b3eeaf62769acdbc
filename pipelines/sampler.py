"""The base class of the image and text samplers, which splits requests into batches that fit into memory."""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import ClassVar, Protocol, TypeVar

import torch
from diffusers import DiffusionPipeline

from raftdiff.core.policy import Sampler
from raftdiff.core.types import Prompt, Sample
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.processes.sharding import is_sharded
from raftdiff.storage.cache import Cache

from .lora.lora import merge_temporarily
from .pipeline_utils import get_device

logger = logging.getLogger(__name__)

Row = TypeVar("Row")


class SamplingContext(Protocol):
    """Returns a context manager that speeds up passes without gradients."""

    def __call__(self, *, records_log_probs: bool) -> AbstractContextManager[None]:
        """With `records_log_probs`, the passes must be computed as in training, which has to reproduce them."""


class PipelineSampler(Sampler):
    """A sampler for a diffusers pipeline or a language model, with any LoRAs that are loaded into it.

    Subclasses implement `_sample_batch`.

    Args:
        sampling_context: entered around all sampling. By default, the loaded LoRAs are merged meanwhile.
    """

    pipeline: DiffusionPipeline
    """A pipeline, or a `LanguageModel`, which has the same attributes."""
    denoiser: torch.nn.Module
    guidance_scale: float
    precision: torch.dtype
    """The compute dtype of texts, trajectories and training. Other images are computed in the dtype of the weights."""
    batch_size: int
    """The number of samples generated at once. It is reduced when the device runs out of memory."""
    batch_size_label: ClassVar[str]
    """What `batch_size` counts and its setting, for error messages: `images at once (sampling.batch_size)`."""
    memory_advice: ClassVar[str]
    """The settings that let a single sample fit into memory, for error messages."""

    def __init__(self, sampling_context: SamplingContext | None = None):
        self._sampling_context = sampling_context
        self._is_prepared = False

    def _speed_up_sampling(self, *, records_log_probs: bool) -> AbstractContextManager[None]:
        if self._is_prepared:
            return nullcontext()
        if self._sampling_context is not None:
            return self._sampling_context(records_log_probs=records_log_probs)
        return nullcontext() if records_log_probs else merge_temporarily(self.denoiser)

    @torch.no_grad()
    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        *,
        guidance_scale: float | None = None,
        noise_level: float | None = None,
    ) -> list[Sample]:
        """Generate one sample for each prompt and seed, in batches that fit into memory. See `Sampler.sample`."""
        scale = self.guidance_scale if guidance_scale is None else guidance_scale

        def sample_rows(rows: slice) -> list[Sample]:
            return self._sample_batch(prompts[rows], seeds[rows], scale, noise_level)

        records_log_probs = noise_level is not None or self.modality == "text"
        with self._speed_up_sampling(records_log_probs=records_log_probs):
            return self.run_batched(len(prompts), sample_rows)

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        """Check that the model accepts the prompts, and warn if it truncates some.

        Raises:
            ConfigError: the model does not accept one of them.
        """
        return None

    def open_prompt_cache(self, cache: Cache, about: str) -> None:
        """Share encoded prompts and input images with other processes and runs, if the model has frozen encoders."""
        return None

    def count_truncated(self, prompts: Sequence[Prompt]) -> tuple[int, int]:
        """Count the prompts that are longer than the model's token limit.

        Returns:
            The number of truncated prompts, and the limit in tokens. Both are 0 unless a subclass overrides this.
        """
        return 0, 0

    def run_batched(self, rows: int, sample: Callable[[slice], Sequence[Row]]) -> list[Row]:
        """Process rows in batches that fit into memory, and keep the size that fits in `batch_size`.

        Raises:
            ConfigError: the device runs out of memory at batch size 1, or at any size with sharded weights.
        """
        fixed = is_sharded(self.denoiser)
        batcher = AdaptiveBatcher(self.batch_size, self.batch_size_label, self.memory_advice, fixed=fixed)
        results = batcher.run(rows, sample)
        self.batch_size = batcher.size
        return results

    @abstractmethod
    def _sample_batch(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], guidance_scale: float, noise_level: float | None
    ) -> list[Sample]:
        """Generate one sample for each prompt and seed, in a single batch."""

    @property
    def device(self) -> torch.device:
        """The device that the model computes on."""
        return get_device(self.pipeline)


def warn_truncated(description: str, count: int, total: int, max_tokens: int) -> None:
    """Log a warning if `count` of `total` texts exceed a token limit. `description` is a plural, such as `prompts`."""
    if count:
        logger.warning(
            "%d of %d %s are longer than the %d tokens that the model reads: it ignores the rest of them",
            count,
            total,
            description,
            max_tokens,
        )


class SamplerWrapper(Sampler):
    """A base class for models that generate with a `PipelineSampler`, with whatever adapter its pipeline has."""

    sampler: PipelineSampler

    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        *,
        guidance_scale: float | None = None,
        noise_level: float | None = None,
    ) -> list[Sample]:
        """See `Sampler.sample`."""
        return self.sampler.sample(prompts, seeds, guidance_scale=guidance_scale, noise_level=noise_level)

    def use_size(self, size: Sequence[int]) -> AbstractContextManager[None]:
        """See `Sampler.use_size`."""
        return self.sampler.use_size(size)

    def prepare_sampling(self, noise_level: float | None = None) -> AbstractContextManager[None]:
        """See `Sampler.prepare_sampling`."""
        return self.sampler.prepare_sampling(noise_level)

    def encode(self, prompts: Sequence[Prompt]) -> None:
        """See `Sampler.encode`."""
        self.sampler.encode(prompts)

    def length(self, prompt: Prompt) -> int:
        """See `Sampler.length`."""
        return self.sampler.length(prompt)
