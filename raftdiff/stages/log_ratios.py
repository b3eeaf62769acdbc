"""Compute the log-likelihood ratios of held-out texts between the policy and its reference."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

import torch

from raftdiff.core.policy import Sampler, TextPolicy
from raftdiff.core.types import Sample
from raftdiff.runtime.processes.sample_batches import SampleMapper

from .context import Context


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
    mapper = SampleMapper(
        accelerator=context.accelerator,
        batcher=context.batcher,
        batch_size=context.config.sampling.batch_size,
        on_batch=context.advance_or_stop,
    )
    return mapper.map(partial(_compute_exact_log_ratios, policy), samples)


def _compute_exact_log_ratios(policy: TextPolicy, batch: Sequence[Sample]) -> list[float]:
    with policy.reference():
        reference_log_probs = policy.log_prob(batch, [None] * len(batch)).sum(1).tolist()
    log_probs = [float(sample.log_prob_T(None).sum()) for sample in batch]
    return [log_prob - reference for log_prob, reference in zip(log_probs, reference_log_probs, strict=True)]
