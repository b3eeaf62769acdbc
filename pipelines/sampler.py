"""What sampling images and sampling texts have in common."""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import ClassVar, TypeVar

import torch
from diffusers import DiffusionPipeline

from raftdiff.core.policy import Sampler
from raftdiff.core.types import NoiseLevel, Prompt, Sample
from raftdiff.runtime.batches import AdaptiveBatcher
from raftdiff.runtime.sharding import is_sharded

from .lora.lora import merge_temporarily
from .pipeline_utils import get_device

logger = logging.getLogger(__name__)

Row = TypeVar("Row")


class PipelineSampler(Sampler):
    """Samples from a diffusers pipeline or a language model, with the LoRAs that it carries."""

    pipeline: DiffusionPipeline
    """A pipeline, or a `LanguageModel`, which has the same attributes."""
    denoiser: torch.nn.Module
    guidance_scale: float
    precision: torch.dtype
    """The arithmetic of texts, of trajectories and of training. Other images are computed in that of the weights."""
    batch_size: int
    """How many samples are generated at once. It shrinks when the device runs out of memory."""
    batch_setting: ClassVar[str]
    """The unit of `batch_size` and its setting, for messages: `images at once (sampling.batch_size)`."""
    memory_advice: ClassVar[str]
    """The settings that let a single sample fit into memory."""

    @torch.no_grad()
    def sample(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        *,
        guidance_scale: float | None = None,
        noise_level: NoiseLevel | None = None,
    ) -> list[Sample]:
        """Generate one sample for each prompt and seed, in batches that fit into memory."""
        scale = self.guidance_scale if guidance_scale is None else guidance_scale
        with self.sampling(self.precision if noise_level is not None or self.modality == "text" else None):
            return self.run_batched(
                len(prompts), lambda rows: self._sample_batch(prompts[rows], seeds[rows], scale, noise_level)
            )

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        """Raise ConfigError if the model cannot take one of these prompts, and warn if it does not read all of some."""
        return None

    def count_truncated(self, prompts: Sequence[Prompt]) -> tuple[int, int]:
        """Count the prompts whose end the model does not read. Also returns the number of tokens that it reads."""
        return 0, 0

    def sampling(self, precision: torch.dtype | None) -> AbstractContextManager[None]:
        """Make passes without gradients faster while the context is open.

        Args:
            precision: the arithmetic of training if the samples' log-probabilities are needed, which training must find
                again. Otherwise None.
        """
        return merge_temporarily([self.denoiser]) if precision is None else nullcontext()

    def run_batched(self, rows: int, sample: Callable[[slice], Sequence[Row]]) -> list[Row]:
        """Call `sample` with slices of `range(rows)` that fit into memory."""
        fixed = is_sharded(self.denoiser)
        batches = AdaptiveBatcher(self.batch_size, self.batch_setting, self.memory_advice, fixed=fixed)
        samples = batches.run(rows, sample)
        self.batch_size = batches.size  # what fits is remembered
        return samples

    @abstractmethod
    def _sample_batch(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], guidance_scale: float, noise_level: NoiseLevel | None
    ) -> list[Sample]:
        """Generate one sample for each prompt and seed at once."""

    @property
    def device(self) -> torch.device:
        """The device that the model computes on."""
        return get_device(self.pipeline)


def warn_truncated(what: str, count: int, total: int, most: int) -> None:
    """Say how many prompts are longer than the `most` tokens that a model reads."""
    if count:
        logger.warning(
            "%d of %d %s are longer than the %d tokens that the model reads: it ignores the rest of them",
            *(count, total, what, most),
        )
