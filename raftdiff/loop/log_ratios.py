"""How much more likely samples are under the policy than under its reference."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import torch

from raftdiff.core.policy import Policy, TextPolicy
from raftdiff.core.types import Sample, ScoredSample, TrainingNoise
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.runtime.batches import AdaptiveBatcher, group_indices
from raftdiff.runtime.distributed import all_gather, rank_slice
from raftdiff.runtime.sharding import count_padding_passes, should_shard
from raftdiff.storage.sample_shards import read_tensors

from .run import Session


@torch.no_grad()
def add_log_ratios(session: Session, scored: Sequence[ScoredSample], round: int) -> list[ScoredSample]:
    """Add an estimate of log p_current / p_reference to each sample.

    The estimate is the reference's error minus the current policy's, on the same noise and timesteps. For text, the
    error is the negative log-likelihood, so this is the log-ratio itself. For images, it is a difference of surrogates
    of evidence lower bounds on a scale of its own, so choose `kl_beta` by its effect. Each process takes a share of the
    batches.
    """
    policy, samples = session.run.policy, [s.sample for s in scored]

    def measure(rows: Sequence[int]) -> Callable[[slice], list[float]]:
        batch = [samples[i] for i in rows]
        seed = derive_sample_seed(session.config.seed, round, "log-ratio", rows[0])
        noise = policy.draw_noise(batch, torch.Generator().manual_seed(seed))
        return partial(_log_ratio, policy, batch, replace(noise, dropped_B=torch.zeros_like(noise.dropped_B)))

    ratios = _in_shares(session, samples, measure)
    return [replace(s, log_ratio=ratio) for s, ratio in zip(scored, ratios, strict=True)]


def _log_ratio(policy: Policy, samples: Sequence[Sample], noise: TrainingNoise, rows: slice) -> list[float]:
    batch = read_tensors(samples[rows], images=False)
    current_B = policy.per_sample_loss(batch, noise.rows(rows))
    with policy.reference():
        reference_B = policy.per_sample_loss(batch, noise.rows(rows))
    return (reference_B - current_B).tolist()


@torch.no_grad()
def compute_text_log_ratios(session: Session, samples: Sequence[Sample], *, is_base: bool) -> list[float]:
    """log p(text) - log p_reference(text) of texts that the policy has sampled, in nats. Empty for images.

    Both are at the temperature of sampling. Unless `top_p` cuts tokens off, the mean estimates KL(p || p_reference).

    Args:
        is_base: whether the reference has sampled them.
    """
    policy = session.run.policy
    if not isinstance(policy, TextPolicy):
        return []
    if is_base:
        return [0.0] * len(samples)
    if session.run.algorithm.value_head:  # the reference has read them already
        return [sample.completion.log_ratio if sample.completion else math.nan for sample in samples]

    def measure(rows: Sequence[int], part: slice) -> list[float]:
        batch = [samples[i] for i in rows[part]]
        with policy.reference():
            reference_B = policy.log_prob(batch, [None] * len(batch)).sum(1).tolist()
        return [float(s.log_prob_T(None).sum()) - reference for s, reference in zip(batch, reference_B, strict=True)]

    return _in_shares(session, samples, lambda rows: partial(measure, rows))


def _in_shares(
    session: Session, samples: Sequence[Sample], measure: Callable[[Sequence[int]], Callable[[slice], list[float]]]
) -> list[float]:
    """A value of the policy for each sample. Each process takes a share of the batches, and all return all values.

    Args:
        measure: takes the rows of a batch, and returns what computes a slice of them.
    """
    accelerator, batch_size = session.run.accelerator, session.config.sampling.batch_size
    split = should_shard(accelerator)  # then no process can run smaller batches than the others
    batches = AdaptiveBatcher(batch_size, "samples at once (sampling.batch_size)", "set model.dtype: bf16", fixed=split)

    def compute(rows: Sequence[int]) -> dict[int, float]:
        session.stop.check()
        return dict(zip(rows, batches.run(len(rows), measure(rows)), strict=True))

    work = group_indices([sample.size for sample in samples], batch_size)
    values = {i: value for rows in rank_slice(accelerator, work) for i, value in compute(rows).items()}
    for _ in range(count_padding_passes(len(work), accelerator)):
        compute(work[0])
    values = all_gather(values)
    return [values[i] for i in range(len(samples))]
