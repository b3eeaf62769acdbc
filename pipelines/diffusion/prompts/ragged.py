"""Split batches whose rows cannot share a pipeline call."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import TypeVar

import torch

from raftdiff.core.errors import ConfigError
from raftdiff.runtime.devices.batches import group_indices
from raftdiff.runtime.processes.sharding import is_sharded

Result = TypeVar("Result")


class RaggedBatchError(Exception):
    """The rows of a batch differ in shape, because of the length of their encoded prompts or the size of their images.

    Args:
        groups: for each shape, the positions in the batch of the rows that have it.
    """

    def __init__(self, groups: list[list[int]]):
        super().__init__(f"the rows of a batch differ in shape; grouped by shape: {groups}")
        self.groups = groups


def run_by_shape(
    denoiser: torch.nn.Module, run: Callable[[list[int]], Iterable[Result]], rows: Sequence[int]
) -> list[Result]:
    """Run all rows as one batch or, if that raises `RaggedBatchError`, as one batch per shape.

    Padding without a mask would make the result of a row depend on the other rows of its batch.

    Raises:
        ConfigError: shapes differ and the denoiser is sharded, so that all processes must run the same passes.
    """
    try:
        return list(run(list(rows)))
    except RaggedBatchError as error:
        if is_sharded(denoiser):
            raise ConfigError(
                "the prompts of a batch are encoded to different lengths, or its images have different sizes, but with "
                "sharded weights all processes must run the same passes: set sampling.batch_size and "
                "training.micro_batch_size to 1"
            ) from None
        results: dict[int, Result] = {}
        for group in error.groups:
            group_results = run_by_shape(denoiser, run, [rows[position] for position in group])
            results.update(zip(group, group_results, strict=True))
        return [results[position] for position in range(len(rows))]


def check_shapes(shapes: Sequence[Hashable]) -> None:
    """Check that all rows of a batch have the same shape.

    Args:
        shapes: for each row, its shape or any other key that must be equal within a batch.

    Raises:
        RaggedBatchError: the shapes differ.
    """
    groups = group_indices(shapes)
    if len(groups) > 1:
        raise RaggedBatchError(groups)
