"""Batches of the passes that measure a policy on its samples, without gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from accelerate import Accelerator

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Sample
from raftdiff.runtime.devices.batches import AdaptiveBatcher, group_indices

from .distributed import all_gather, rank_slice
from .sharding import count_padding_passes, should_shard


def make_probe_batcher(config: RunConfig, accelerator: Accelerator) -> AdaptiveBatcher:
    """Return a batcher for passes that measure the policy, such as those of the drift."""
    return AdaptiveBatcher(
        config.sampling.batch_size,
        "samples measured at once (sampling.batch_size)",
        "set a 16-bit model.dtype, or use smaller images or shorter texts",
        fixed=should_shard(accelerator),
    )


@dataclass(frozen=True, kw_only=True)
class SampleMapper:
    """Computes a number for each of some samples, in batches that are split across the processes."""

    accelerator: Accelerator
    batcher: AdaptiveBatcher
    batch_size: int
    on_batch: Callable[[int], None] = lambda num_samples: None

    def map(self, compute: Callable[[Sequence[Sample]], list[float]], samples: Sequence[Sample]) -> list[float]:
        """Call `compute` on batches of samples of one size. All processes must call this, and all return all values."""

        def compute_batch(indices: Sequence[int]) -> dict[int, float]:
            batch = [samples[index] for index in indices]
            return dict(zip(indices, self.batcher.map(compute, batch), strict=True))

        batches = group_indices([sample.size for sample in samples], self.batch_size)
        values: dict[int, float] = {}
        for indices in rank_slice(self.accelerator, batches):
            values.update(compute_batch(indices))
            self.on_batch(len(indices))
        for _ in range(count_padding_passes(len(batches), self.accelerator)):
            compute_batch(batches[0])
        values = all_gather(values)
        return [values[index] for index in range(len(samples))]
