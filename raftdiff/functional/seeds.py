"""Prompts, seeds and image sizes of a round, as functions of the run's seed."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterator, Sequence
from typing import TypeVar

import numpy as np

from raftdiff.config.schema import ImageSize
from raftdiff.core.types import Prompt

_PromptT = TypeVar("_PromptT", Prompt, int)  # a prompt or its index

# After a prompt's samples have tied, which they are then likely to do again.
# On a toy task where half of the pairs were ties, skipping three turns doubled the gain.
NUM_SKIPPED_TURNS = 3


def choose_round_prompts(
    prompts: Sequence[Prompt],
    *,
    round: int,
    per_round: int | None,
    seed: int,
    tied_ids: Sequence[Sequence[str]] = (),
) -> list[Prompt]:
    """Choose the prompts of the round with this index, from 0. See `iter_round_prompts`."""
    rounds = iter_round_prompts(prompts, per_round=per_round, seed=seed, tied_ids=tied_ids)
    return list(next(itertools.islice(rounds, round, None)))


def iter_round_prompts(
    prompts: Sequence[Prompt], *, per_round: int | None, seed: int, tied_ids: Sequence[Sequence[str]] = ()
) -> Iterator[Sequence[Prompt]]:
    """Yield the prompts of each round, without end.

    The rounds iterate over the whole list, which is reshuffled for each epoch, so no prompt is repeated before all have
    been used. A prompt whose samples have tied skips its next `NUM_SKIPPED_TURNS` turns. The result depends on the
    arguments alone, not on the number of processes.

    Args:
        prompts: all training prompts.
        per_round: the number of prompts in a round, or None for all.
        seed: the seed of the run.
        tied_ids: for each finished round, the ids of the prompts that tied in it. They affect only later rounds.

    Yields:
        `per_round` distinct prompts, or all prompts if there are no more than that.
    """
    if per_round is None or per_round >= len(prompts):
        yield from itertools.repeat(prompts)
        return
    epochs = (np.random.default_rng([seed, epoch]).permutation(len(prompts)).tolist() for epoch in itertools.count())
    turns = itertools.chain.from_iterable(epochs)
    turns_to_skip: dict[str, int] = {}
    postponed: dict[int, Prompt] = {}  # a round that spans two epochs must not repeat a prompt
    for tied in itertools.chain(tied_ids, itertools.repeat(())):
        chosen: dict[int, Prompt] = {}
        candidates = itertools.chain(postponed, turns)
        postponed = {}
        while len(chosen) < per_round:
            index = next(candidates)
            prompt = prompts[index]
            if index in chosen:
                postponed[index] = prompt
            elif turns_to_skip.get(prompt.id):
                turns_to_skip[prompt.id] -= 1
            else:
                chosen[index] = prompt
        yield list(chosen.values())
        turns_to_skip |= dict.fromkeys(tied, NUM_SKIPPED_TURNS)


def take_evenly(prompts: Sequence[_PromptT], count: int | None) -> list[_PromptT]:
    """Return at most `count` evenly spaced prompts, or all for None. The first ones of a file often share a topic."""
    count = min(count or len(prompts), len(prompts))
    return [prompts[index * len(prompts) // count] for index in range(count)]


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
