"""How often the model prefers what people chose, on pairs that it was not trained on."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch

from raftdiff.core.types import Evaluation, Interval
from raftdiff.functional.evaluation import HELD_OUT_PAIRS
from raftdiff.functional.preferences import pairwise_accuracy
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.runtime.batches import AdaptiveBatcher
from raftdiff.runtime.distributed import all_gather, rank_slice
from raftdiff.runtime.sharding import count_padding_passes, should_shard
from raftdiff.storage.sample_shards import read_examples

from .run import Session

NUM_NOISE_DRAWS = 8  # of noise and timesteps for each pair of images, the same for every model


def add_pair_accuracy(session: Session, number: int, evaluation: Evaluation) -> Evaluation:
    """Add the share of the held-out pairs in which the model prefers the chosen side more than the base model does.

    This is the accuracy that DPO logs on the pairs that it trains on: a pair counts if h > 0, where h is the difference
    in `functional.losses.preference`. The base model has 50%, because a tie counts half.

    Args:
        number: the number of the round; 0 for the base model.
    """
    pairs = session.run.held_out_data
    if not number:
        share = Interval(mean=0.5, low=0.5, high=0.5, count=len(pairs))
        return replace(evaluation, metrics={HELD_OUT_PAIRS: share, **evaluation.metrics})
    with session.stage(number, "judge", len(pairs)):
        share = pairwise_accuracy(_differences(session), [pair.sample.prompt.id for pair in pairs])
    gain = Interval(mean=share.mean - 0.5, low=share.low - 0.5, high=share.high - 0.5, count=share.count)
    return replace(
        evaluation,
        metrics={HELD_OUT_PAIRS: share, **evaluation.metrics},
        gains={HELD_OUT_PAIRS: gain, **evaluation.gains},
    )


@torch.no_grad()
def _differences(session: Session) -> np.ndarray:
    """h of each held-out pair, [N]. Each process takes a share of them."""
    run, accelerator = session.run, session.run.accelerator
    policy, pairs = run.policy, run.held_out_data
    draws = NUM_NOISE_DRAWS if policy.modality == "image" else 1  # the error of a text has no noise
    size = session.config.sampling.batch_size
    batches = AdaptiveBatcher(
        size, "images at once (sampling.batch_size)", "set model.dtype: bf16", fixed=should_shard(accelerator)
    )

    def difference(i: int) -> float:
        session.stop.check()
        [pair] = read_examples([pairs[i]])
        chosen, rejected = pair.samples
        seed = derive_sample_seed(session.config.seed, 0, HELD_OUT_PAIRS, i)
        noise = policy.draw_noise([chosen] * draws, torch.Generator().manual_seed(seed))
        spread_B = (torch.arange(draws) + noise.quantile_B) / draws  # over all timesteps
        noise = replace(noise, quantile_B=spread_B, dropped_B=torch.zeros_like(noise.dropped_B))
        both, noise = [chosen] * draws + [rejected] * draws, noise.rows([*range(draws)] * 2)

        def gained(rows: slice) -> list[float]:
            error_B = policy.per_sample_loss(both[rows], noise.rows(rows))
            with policy.reference():
                return (policy.per_sample_loss(both[rows], noise.rows(rows)) - error_B).tolist()

        gained_2D = np.reshape(batches.run(len(both), gained), (2, draws))
        run.display.advance(1)
        return float(gained_2D[0].mean() - gained_2D[1].mean())

    work = range(len(pairs))
    found = {i: difference(i) for i in rank_slice(accelerator, work)}
    for _ in range(count_padding_passes(len(work), accelerator)):
        difference(0)
    found = all_gather(found)
    return np.array([found[i] for i in work])
