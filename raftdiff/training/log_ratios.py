"""The log-likelihood ratios of samples between a policy and its reference."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from accelerate import Accelerator

from raftdiff.core.policy import Policy
from raftdiff.core.types import Sample, TrainingNoise
from raftdiff.runtime.devices.batches import AdaptiveBatcher, group_indices
from raftdiff.runtime.processes.distributed import all_gather, rank_slice
from raftdiff.runtime.processes.sharding import count_padding_passes
from raftdiff.storage.sample_shards import read_tensors

from .batches import make_generator

LOG_RATIO_QUANTILE = 0.475  # of the training timesteps: where the layout of an image is decided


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
            return dict(zip(indices, self.batcher.run(len(batch), lambda rows: compute(batch[rows])), strict=True))

        batches = group_indices([sample.size for sample in samples], self.batch_size)
        values: dict[int, float] = {}
        for indices in rank_slice(self.accelerator, batches):
            values.update(compute_batch(indices))
            self.on_batch(len(indices))
        for _ in range(count_padding_passes(len(batches), self.accelerator)):
            compute_batch(batches[0])
        values = all_gather(values)
        return [values[index] for index in range(len(samples))]


@torch.no_grad()
def estimate_round_log_ratios(policy: Policy, samples: Sequence[Sample], *, seed: int, round: int) -> list[float]:
    """Call `estimate_log_ratios` with one noise and timestep for all images of a round, to compare them."""
    samples = read_tensors(samples, images=False)
    noise = policy.draw_noise(samples[:1], make_generator(seed, round, 0, "log-ratio")).rows([0] * len(samples))
    quantile_B = torch.full_like(noise.quantile_B, LOG_RATIO_QUANTILE)
    noise = replace(noise, quantile_B=quantile_B, dropped_B=torch.zeros_like(noise.dropped_B))
    return estimate_log_ratios(policy, samples, noise)


def estimate_log_ratios(policy: Policy, samples: Sequence[Sample], noise: TrainingNoise) -> list[float]:
    """Return the reference's loss minus the policy's for each sample, on the same noise.

    For a text, that is the log-ratio itself. For an image, it is one term of a difference of evidence lower bounds,
    whose scale depends on the model.
    """
    loss_B = policy.per_sample_loss(samples, noise)
    with policy.reference():
        reference_loss_B = policy.per_sample_loss(samples, noise)
    return (reference_loss_B - loss_B).tolist()
