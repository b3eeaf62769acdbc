"""Prompts, seeds and image sizes of a round, as functions of the run's seed."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Sequence

import numpy as np

from raftdiff.config.schema import ImageSize
from raftdiff.core.types import Prompt


def choose_round_prompts(prompts: Sequence[Prompt], *, round: int, per_round: int | None, seed: int) -> list[Prompt]:
    """Choose the prompts of a round.

    The rounds iterate over the whole list, which is reshuffled for each epoch, so no prompt is repeated before all have
    been used. The result depends on the arguments alone, not on the number of processes or on earlier calls.

    Args:
        prompts: all training prompts.
        round: the index of the round, from 0.
        per_round: the number of prompts in a round, or None for all.
        seed: the seed of the run.

    Returns:
        `per_round` distinct prompts, or all prompts if there are no more than that.
    """
    if per_round is None or per_round >= len(prompts):
        return list(prompts)
    leftover: list[int] = []  # the end of the previous epoch, which did not fill a round
    for epoch in itertools.count():
        order = np.random.default_rng([seed, epoch]).permutation(len(prompts)).tolist()
        if leftover:
            # The round that spans two epochs must not repeat a prompt, so move other prompts to the front.
            used = set(leftover)
            unused = [index for index in order if index not in used]
            front = unused[: per_round - len(leftover)]
            moved = set(front)
            order = front + [index for index in order if index not in moved]
        indices = leftover + order
        num_full_rounds = len(indices) // per_round
        if round < num_full_rounds:
            start = round * per_round
            return [prompts[index] for index in indices[start : start + per_round]]
        round -= num_full_rounds
        leftover = indices[num_full_rounds * per_round :]
    raise AssertionError("unreachable")


def derive_sample_seed(run_seed: int, round: int, prompt_id: str, k: int) -> int:
    """Derive the seed of a sample, so that each sample has its own noise for any number of processes.

    Returns:
        63 bits of the SHA-256 hash of the arguments.
    """
    digest = hashlib.sha256(f"{run_seed}/{round}/{prompt_id}/{k}".encode()).digest()
    return int.from_bytes(digest[:8], "big") >> 1


def choose_image_sizes(sizes: Sequence[ImageSize], prompts: int, *, run_seed: int, round: int) -> list[tuple[int, ...]]:
    """Assign an image size to each prompt of a round, by systematic sampling.

    Each size gets a fraction of the prompts in proportion to its weight, rounded up or down.

    Args:
        sizes: the sizes to choose from, with their weights.
        prompts: the number of prompts in the round.
        run_seed: the seed of the run.
        round: the number of the round.

    Returns:
        Height and width in pixels for each prompt, or an empty tuple for each if `sizes` is empty.
    """
    if not sizes:
        return [()] * prompts
    rng = np.random.default_rng(derive_sample_seed(run_seed, round, "sizes", 0))
    quantiles = (rng.permutation(prompts) + rng.random()) / prompts
    cumulative_weights = np.cumsum([size.weight for size in sizes])
    boundaries = cumulative_weights[:-1] / cumulative_weights[-1]
    indices = np.searchsorted(boundaries, quantiles, side="right")
    return [(sizes[index].height, sizes[index].width) for index in indices]
