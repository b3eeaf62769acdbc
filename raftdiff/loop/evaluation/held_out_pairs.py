"""Measure the preference accuracy of the policy on held-out pairs."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch

from raftdiff.core.policy import Policy
from raftdiff.core.types import Evaluation, Example, Interval
from raftdiff.functional.preferences import pairwise_accuracy
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.loop.run import Run
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.processes.distributed import all_gather, rank_slice
from raftdiff.runtime.processes.sharding import count_padding_passes
from raftdiff.stages.context import Context
from raftdiff.storage.sample_shards import read_examples
from raftdiff.training.log_ratios import estimate_log_ratios
from raftdiff.verdict.evaluation import HELD_OUT_PAIRS

from .held_out_loss import draw_fixed_noise


def add_pair_accuracy(run: Run, context: Context, round: int, evaluation: Evaluation) -> Evaluation:
    """Add the preference accuracy on the held-out pairs to an evaluation. All processes must call this.

    This is the accuracy that DPO logs on its training pairs: the fraction of pairs in which the policy prefers the
    chosen sample more than the base model does. A pair counts if its margin h is above 0, where h is the difference in
    `functional.losses.preference`. The base model has 50%, because a tie counts half.

    Returns:
        A copy of `evaluation` with the metric `HELD_OUT_PAIRS` and, after round 0, its gain.
    """
    pairs = run.held_out_data
    if round == 0:
        accuracy = Interval(mean=0.5, low=0.5, high=0.5, count=len(pairs))
        return replace(evaluation, metrics={HELD_OUT_PAIRS: accuracy, **evaluation.metrics})

    with context.stage(round, "judge", len(pairs)):
        margin_N = _compute_margins(run, context)
        accuracy = pairwise_accuracy(margin_N, [pair.sample.prompt.id for pair in pairs])
    gain = Interval(mean=accuracy.mean - 0.5, low=accuracy.low - 0.5, high=accuracy.high - 0.5, count=accuracy.count)
    return replace(
        evaluation,
        metrics={HELD_OUT_PAIRS: accuracy, **evaluation.metrics},
        gains={HELD_OUT_PAIRS: gain, **evaluation.gains},
    )


@torch.no_grad()
def _compute_margins(run: Run, context: Context) -> np.ndarray:
    """Compute the margin h of each held-out pair, [N]. The pairs are split across processes."""
    pairs = run.held_out_data

    def compute_margin(index: int) -> float:
        context.stop.check()
        [pair] = read_examples([pairs[index]])
        seed = derive_sample_seed(run.config.seed, 0, HELD_OUT_PAIRS, index)
        margin = _compute_margin(run.policy, pair, seed, context.batcher)
        context.advance(1)
        return margin

    indices = range(len(pairs))
    margins = {index: compute_margin(index) for index in rank_slice(run.accelerator, indices)}
    for _ in range(count_padding_passes(len(pairs), run.accelerator)):
        compute_margin(0)
    margins = all_gather(margins)
    return np.array([margins[index] for index in indices])


def _compute_margin(policy: Policy, pair: Example, seed: int, batcher: AdaptiveBatcher) -> float:
    """Compute the log-ratio of the chosen sample minus that of the rejected one, on the same noise."""
    chosen, rejected = pair.samples
    noise = draw_fixed_noise(policy, chosen, seed)
    num_draws = len(noise.quantile_B)

    samples = [chosen] * num_draws + [rejected] * num_draws
    noise = noise.rows(list(range(num_draws)) * 2)
    log_ratios = batcher.run(len(samples), lambda rows: estimate_log_ratios(policy, samples[rows], noise.rows(rows)))
    chosen_log_ratios, rejected_log_ratios = np.reshape(log_ratios, (2, num_draws))
    return float(chosen_log_ratios.mean() - rejected_log_ratios.mean())
