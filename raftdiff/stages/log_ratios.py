"""Compute the log-likelihood ratios of samples between the policy and its reference."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch

from raftdiff.core.policy import Policy, Sampler, TextPolicy
from raftdiff.core.types import Sample, ScoredSample, TrainingNoise
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.runtime.devices.batches import group_indices
from raftdiff.runtime.processes.distributed import all_gather, rank_slice
from raftdiff.runtime.processes.sharding import count_padding_passes
from raftdiff.storage.sample_shards import read_tensors

from .context import Context

_SliceFn = Callable[[slice], list[float]]  # computes a value for each row in a slice of one batch


@torch.no_grad()
def add_log_ratios(
    context: Context, policy: Policy, scored_samples: Sequence[ScoredSample], round: int
) -> list[ScoredSample]:
    """Add an estimate of log p_current / p_reference to each sample. All processes must call this.

    The estimate is the reference's per-sample loss minus the current policy's, on the same noise and timesteps. For
    text, the loss is the negative log-likelihood, so this is the log-ratio itself. For images, it is a difference of
    surrogate evidence lower bounds with an arbitrary scale, so choose `kl_weight` by its effect.

    Returns:
        Copies of `scored_samples` with `log_ratio` set, in the same order.
    """
    samples = [scored.sample for scored in scored_samples]

    def prepare_batch(indices: Sequence[int]) -> _SliceFn:
        # Noise is drawn for the whole batch, so that it stays the same if the batch is split to fit into memory.
        batch = [samples[index] for index in indices]
        seed = derive_sample_seed(context.config.seed, round, "log-ratio", indices[0])
        noise = policy.draw_noise(batch, torch.Generator().manual_seed(seed))
        noise = replace(noise, dropped_B=torch.zeros_like(noise.dropped_B))
        return lambda rows: estimate_log_ratios(policy, read_tensors(batch[rows], images=False), noise.rows(rows))

    log_ratios = _map_batches(context, samples, prepare_batch)
    return [replace(scored, log_ratio=log_ratio) for scored, log_ratio in zip(scored_samples, log_ratios, strict=True)]


def estimate_log_ratios(policy: Policy, samples: Sequence[Sample], noise: TrainingNoise) -> list[float]:
    """Return the reference's loss minus the policy's for each sample, on the same noise."""
    loss_B = policy.per_sample_loss(samples, noise)
    with policy.reference():
        reference_loss_B = policy.per_sample_loss(samples, noise)
    return (reference_loss_B - loss_B).tolist()


@torch.no_grad()
def compute_text_log_ratios(
    context: Context, policy: Sampler, samples: Sequence[Sample], *, is_base: bool
) -> list[float]:
    """Compute log p(text) - log p_reference(text) of texts that the policy sampled. All processes must call this.

    Both terms use the sampling temperature. Unless `top_p` truncates the distribution, the mean estimates
    KL(p || p_reference).

    Returns:
        The log-ratio of each sample in nats, or an empty list unless the model is a `TextPolicy`.
    """
    if not isinstance(policy, TextPolicy):
        return []
    if is_base:
        return [0.0] * len(samples)
    # A policy with a value head has computed the log-ratios during sampling.
    if any(sample.completion and sample.completion.reference_log_prob_T is not None for sample in samples):
        return [sample.completion.log_ratio if sample.completion else math.nan for sample in samples]

    def prepare_batch(indices: Sequence[int]) -> _SliceFn:
        return partial(_compute_exact_log_ratios, policy, [samples[index] for index in indices])

    return _map_batches(context, samples, prepare_batch)


def _compute_exact_log_ratios(policy: TextPolicy, samples: Sequence[Sample], rows: slice) -> list[float]:
    batch = samples[rows]
    with policy.reference():
        reference_log_probs = policy.log_prob(batch, [None] * len(batch)).sum(1).tolist()
    log_probs = [float(sample.log_prob_T(None).sum()) for sample in batch]
    return [log_prob - reference for log_prob, reference in zip(log_probs, reference_log_probs, strict=True)]


def _map_batches(
    context: Context, samples: Sequence[Sample], prepare_batch: Callable[[Sequence[int]], _SliceFn]
) -> list[float]:
    """Compute a value for each sample. The batches are split across processes, and all return all values."""

    def compute_batch(indices: Sequence[int]) -> dict[int, float]:
        context.stop.check()
        batch_values = context.batcher.run(len(indices), prepare_batch(indices))
        return dict(zip(indices, batch_values, strict=True))

    batches = group_indices([sample.size for sample in samples], context.config.sampling.batch_size)
    values: dict[int, float] = {}
    for indices in rank_slice(context.accelerator, batches):
        values.update(compute_batch(indices))
        context.advance(len(indices))
    for _ in range(count_padding_passes(len(batches), context.accelerator)):
        compute_batch(batches[0])
    values = all_gather(values)
    return [values[index] for index in range(len(samples))]
