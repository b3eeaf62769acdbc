"""Batches whose rows cannot go through a pipeline together."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import TypeVar

import torch

from raftdiff.core.errors import ConfigError
from raftdiff.runtime.batches import group_indices
from raftdiff.runtime.sharding import is_sharded

Row = TypeVar("Row")


class RaggedBatchError(Exception):
    """The rows of a batch have different shapes: their prompts are encoded to different lengths, or their images have
    different sizes. `groups` has the rows of each shape."""

    def __init__(self, groups: list[list[int]]):
        super().__init__(f"rows of one shape each: {groups}")
        self.groups = groups


def run_by_shape(
    denoiser: torch.nn.Module, run: Callable[[list[int]], Iterable[Row]], rows: Sequence[int]
) -> list[Row]:
    """Run all rows at once or, if that raises `RaggedBatchError`, once for each shape.

    Padding without a mask would make a row depend on the others of its batch.

    Raises:
        ConfigError: shapes differ and the denoiser is split over processes, which must make the same passes.
    """
    try:
        return [*run([*rows])]
    except RaggedBatchError as ragged:
        if is_sharded(denoiser):
            raise ConfigError(
                "the prompts of a batch are encoded to different lengths, or its images have different sizes, and with "
                "split weights each process must make the same passes: set sampling.batch_size and "
                "training.micro_batch_size to 1"
            ) from None
        done: dict[int, Row] = {}
        for group in ragged.groups:
            done |= zip(group, run_by_shape(denoiser, run, [rows[i] for i in group]), strict=True)
        return [done[i] for i in range(len(rows))]


def check_shapes(shapes: Sequence[Hashable]) -> None:
    """Raise Ragged unless all rows have the same shape."""
    groups = group_indices(shapes)
    if len(groups) > 1:
        raise RaggedBatchError(groups)
