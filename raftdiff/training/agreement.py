"""Measure whether a round's new images still ask for the change that the last round made.

Each pair of a better and a worse image of one prompt gives a cosine: between the difference of the two images, and the
change of the model's predicted image. The agreement is their weighted sum, divided by its standard error. It is about
standard normal if the change is unrelated to the rewards, because the new pairs had no part in it.

Rounding errors in 16 bits are unrelated to the rewards too. They shrink the cosines and their standard error alike.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial

import torch

from raftdiff.core.policy import ImagePolicy
from raftdiff.core.types import Example, Group, Sample, TrainingNoise
from raftdiff.functional.selection import pair_by_gap, rank_group, reward_key
from raftdiff.runtime.devices.batches import AdaptiveBatcher, group_indices
from raftdiff.storage.sample_shards import read_tensors

MAX_PAIRS = 32  # each costs two passes, in every process


def choose_pairs(groups: Sequence[Group]) -> list[Example]:
    """Pair the best generated image of each prompt with its worst, the second best with the second worst, and so on.

    Returns:
        Up to `MAX_PAIRS` pairs, the clearest first. A weight is the gap in reward, relative to the prompt's widest.
    """
    pairs = []
    for group in groups:
        ranked = [scored for scored in rank_group(group) if not scored.sample.is_user_data]
        pairs += pair_by_gap(ranked, reversed(ranked), ranked, reward_key)
    return sorted(pairs, key=lambda pair: -pair.weight)[:MAX_PAIRS]


@torch.no_grad()
def measure_agreement(
    policy: ImagePolicy,
    pairs: Sequence[Example],
    batcher: AdaptiveBatcher,
    use_previous_policy: Callable[[], AbstractContextManager[None]],
    generator: torch.Generator,
) -> float:
    """Measure the agreement of new pairs with the change from the previous weights to the current ones.

    Args:
        policy: the policy, with the current weights.
        pairs: N pairs that it was not trained on, from `choose_pairs`.
        batcher: splits them into forward passes.
        use_previous_policy: swaps in the weights from before the change.
        generator: draws the noise and the timesteps.

    Returns:
        The agreement in standard errors, from -sqrt(N) to sqrt(N). NaN without pairs or without a change.
    """
    if not pairs:
        return math.nan
    cosines = []
    for indices in group_indices([pair.sample.size for pair in pairs]):
        batch = [pairs[index] for index in indices]
        # The image to add noise to must not depend on which one won, or any better denoiser would seem to agree.
        inputs = [min(pair.samples, key=lambda sample: sample.seed) for pair in batch]
        noise = policy.draw_noise(inputs, generator)
        noise = replace(noise, dropped_B=torch.zeros_like(noise.dropped_B))
        predict = partial(_predict_images, policy, inputs, noise)
        with use_previous_policy():
            previous = batcher.run(len(batch), predict)
        current = batcher.run(len(batch), predict)
        for pair, before, after in zip(batch, previous, current, strict=True):
            cosines.append(pair.weight * _compare_with_pair(after - before, pair))
    cosine_N = torch.stack(cosines)
    return float(cosine_N.sum() / cosine_N.norm())


def _predict_images(
    policy: ImagePolicy, samples: Sequence[Sample], noise: TrainingNoise, rows: slice
) -> list[torch.Tensor]:
    return list(policy.denoise(read_tensors(samples[rows], images=False), noise.rows(rows)).predicted_x0.cpu())


def _compare_with_pair(change: torch.Tensor, pair: Example) -> torch.Tensor:
    """Return the cosine between a change of the latents and the direction from the loser to the winner."""
    winner, loser = read_tensors(pair.samples, images=False)
    assert winner.latents is not None and loser.latents is not None
    return torch.cosine_similarity(change.flatten(), (winner.latents - loser.latents).flatten(), dim=0)
