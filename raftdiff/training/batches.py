"""The batches of a round, and the random numbers that they are drawn with."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from functools import lru_cache

import torch

from raftdiff.core.types import Example
from raftdiff.functional.round_size import RoundSize
from raftdiff.runtime.devices.batches import group_indices


class RoundBatches:
    """The batches of a round, which depend only on the seed and the round number.

    Args:
        examples: the examples of the round.
        size: how they are divided.
        seed: the seed of the run.
        round: the round number.
        by_prompt: whether the examples of a prompt stay together, so that the policy can compute the prompt once.
    """

    def __init__(self, examples: Sequence[Example], size: RoundSize, *, seed: int, round: int, by_prompt: bool):
        self.examples = examples
        self.size = size
        self.round = round
        self._seed = seed
        self._by_prompt = by_prompt
        self.shuffle = lru_cache(maxsize=2)(self._shuffle)  # a batch can reach into the next epoch

    def __len__(self) -> int:
        return self.size.num_steps

    def __getitem__(self, index: int) -> list[Example]:
        """Return the examples of a batch. They are sorted by size, because a micro-batch ends where that changes."""
        start = math.floor(index * self.size.batch_size)
        end = min(math.floor((index + 1) * self.size.batch_size), self.size.num_rows)
        positions = (divmod(row, len(self.examples)) for row in range(start, end))
        rows = [self.shuffle(epoch)[position] for epoch, position in positions]
        return sorted(rows, key=lambda example: example.sample.size)

    def _shuffle(self, epoch: int) -> list[Example]:
        """Return all examples in the order of an epoch."""
        generator = make_generator(self._seed, self.round, epoch, "order")
        examples = [self.examples[index] for index in torch.randperm(len(self.examples), generator=generator).tolist()]
        if not self._by_prompt:
            return examples
        groups = group_indices(example.sample.prompt.id for example in examples)
        return [examples[index] for group in groups for index in group]


def make_generator(seed: int, round: int, index: int, purpose: str) -> torch.Generator:
    """Return a generator that depends on these arguments alone."""
    digest = hashlib.sha256(f"{seed}/{round}/{index}/{purpose}".encode()).digest()
    return torch.Generator().manual_seed(int.from_bytes(digest[:8], "little") >> 1)
