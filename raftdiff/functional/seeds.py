"""Prompts, seeds and image sizes of a round, as functions of the run's seed."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from itertools import count

import numpy as np

from raftdiff.config.sections import ImageSize
from raftdiff.core.types import Prompt


def choose_round_prompts(prompts: Sequence[Prompt], *, round: int, per_round: int | None, seed: int) -> list[Prompt]:
    """The prompts of round `round` (from 0): `per_round` distinct ones, or all if there are no more or it is None.

    The result depends on the arguments alone, not on the number of processes or on earlier rounds. The rounds go
    through the whole list, shuffled again for each epoch. No prompt is repeated before all have been used.
    """
    if per_round is None or per_round >= len(prompts):
        return list(prompts)
    carried: list[int] = []  # the rest of an epoch, which shares a round with the start of the next one
    for epoch in count():
        order = np.random.default_rng([seed, epoch]).permutation(len(prompts)).tolist()
        if carried:  # the shared round must not repeat a prompt
            shared = set(carried)
            first = [index for index in order if index not in shared][: per_round - len(carried)]
            shared = set(first)
            order = first + [index for index in order if index not in shared]
        walk = carried + order
        whole_rounds = len(walk) // per_round
        if round < whole_rounds:
            return [prompts[index] for index in walk[round * per_round : (round + 1) * per_round]]
        round -= whole_rounds
        carried = walk[whole_rounds * per_round :]
    raise AssertionError("unreachable")


def derive_sample_seed(run_seed: int, round: int, prompt_id: str, k: int) -> int:
    """The seed of the k-th sample of a prompt in a round: 63 bits of the SHA-256 of the arguments.

    No two samples share their noise, and any number of processes generates the same samples.
    """
    digest = hashlib.sha256(f"{run_seed}/{round}/{prompt_id}/{k}".encode()).digest()
    return int.from_bytes(digest[:8], "big") >> 1


def choose_image_sizes(sizes: Sequence[ImageSize], prompts: int, *, run_seed: int, round: int) -> list[tuple[int, ...]]:
    """Height and width of the images of each prompt in a round, in pixels. Empty if there are no sizes to choose from.

    Each size gets its share of the prompts, rounded up or down.
    """
    if not sizes:
        return [()] * prompts
    rng = np.random.default_rng(derive_sample_seed(run_seed, round, "sizes", 0))
    quantiles = (rng.permutation(prompts) + rng.random()) / prompts
    ends = np.cumsum([size.weight for size in sizes])
    chosen = np.searchsorted(ends[:-1] / ends[-1], quantiles, side="right")
    return [(sizes[i].height, sizes[i].width) for i in chosen]
