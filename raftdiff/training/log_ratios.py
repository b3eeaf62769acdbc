"""The log-likelihood ratios of samples between a policy and its reference."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch

from raftdiff.core.policy import Policy
from raftdiff.core.types import Sample, TrainingNoise
from raftdiff.storage.sample_shards import read_tensors

from .batches import make_generator

LOG_RATIO_QUANTILE = 0.475  # of the training timesteps: where the layout of an image is decided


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
