"""Batch work, and halve the batch size when the device runs out of memory."""

from __future__ import annotations

import logging
import re
import sys
import traceback
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

import torch
from accelerate.utils.memory import clear_device_cache

from raftdiff.core.errors import DeviceMemoryError, truncate

logger = logging.getLogger(__name__)

Item = TypeVar("Item")
Row = TypeVar("Row")

OUT_OF_MEMORY_MESSAGES = (
    "out of memory",  # CUDA's runtime and driver, Triton, NCCL, ROCm and Apple's GPUs
    "OUT_OF_(DEVICE_|HOST_)?MEMORY|ErrorMemoryAllocation",  # the names of their error codes, and Intel's
    "_ALLOC(ATION)?_FAILED",  # cuBLAS, cuDNN, cuSOLVER, cuSPARSE and cuFFT
    "Unable to find a valid cuDNN algorithm",  # none has room for its workspace
    "Invalid buffer size",  # a tensor is too large for an Apple GPU
    "DefaultCPUAllocator: (can't allocate|not enough) memory|bad_alloc",  # the host
)


class AdaptiveBatcher:
    """A batch loop that halves its batch size on an out-of-memory error, and keeps the smaller size.

    Every batched pass of a model runs in one. They can be nested: if the inner one cannot shrink any further, the outer
    one halves its batch, which frees memory too.

    Args:
        size: the initial batch size. The attribute `size` is the current one.
        description: what the size counts and its setting, for messages: `images at once (sampling.batch_size)`.
        remedy: advice for the error message if a single row does not fit.
        fixed: whether the size must not change, because other processes run the same batches.
    """

    def __init__(self, size: int, description: str, remedy: str, *, fixed: bool = False):
        self.size = size
        self._description = description
        self._remedy = remedy
        self._fixed = fixed

    def run(self, rows: int, call: Callable[[slice], Sequence[Row]]) -> list[Row]:
        """Process rows in batches.

        Args:
            rows: the number of rows.
            call: takes a slice of `range(rows)`, and returns one result for each row in it.

        Returns:
            The results of all rows, in order.

        Raises:
            DeviceMemoryError: the device ran out of memory with one row, or with a fixed size.
        """
        results: list[Row] = []
        while len(results) < rows:
            batch = slice(len(results), min(rows, len(results) + self.size))
            batch_results = self._try_batch(call, batch)
            if batch_results is None:
                self.size = halve_batch_size(
                    batch.stop - batch.start, self._description, self._remedy, fixed=self._fixed
                )
            else:
                results += batch_results
        return results

    def map(self, call: Callable[[Sequence[Item]], Sequence[Row]], items: Sequence[Item]) -> list[Row]:
        """Process items in batches. As `run`, but `call` takes the items of a batch."""
        return self.run(len(items), lambda rows: call(items[rows]))

    @staticmethod
    def _try_batch(call: Callable[[slice], Sequence[Row]], batch: slice) -> Sequence[Row] | None:
        try:
            return call(batch)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            return None  # returning frees the exception, which keeps the tensors of the batch alive


def group_indices(keys: Iterable[Hashable], max_size: int = sys.maxsize) -> list[list[int]]:
    """Group the indices of equal keys.

    >>> group_indices(["a", "b", "a", "a"], max_size=2)
    [[0, 2], [3], [1]]

    Returns:
        The groups, in the order in which their keys first appear.
    """
    indices_by_key: dict[Hashable, list[int]] = {}
    for index, key in enumerate(keys):
        indices_by_key.setdefault(key, []).append(index)
    groups = []
    for indices in indices_by_key.values():
        for start in range(0, len(indices), max_size):
            groups.append(indices[start : start + max_size])
    return groups


def is_out_of_memory(error: Exception) -> bool:
    """Check whether an error means that the device or the host ran out of memory."""
    if isinstance(error, torch.OutOfMemoryError | DeviceMemoryError):
        return True
    # Outside of its GPU allocator, torch raises a plain RuntimeError, so only the message identifies these.
    return isinstance(error, RuntimeError) and bool(re.search("|".join(OUT_OF_MEMORY_MESSAGES), str(error)))


def halve_batch_size(tried: int, description: str, remedy: str, *, fixed: bool = False) -> int:
    """Halve a batch size that ran out of memory, empty the device cache, and log a warning.

    Raises:
        DeviceMemoryError: the batch had a single row, or the size is fixed.
    """
    if tried == 1 or fixed:
        if tried > 1:
            remedy = f"reduce it, or {remedy}"
        raise DeviceMemoryError(f"out of memory at batch size {tried}, the number of {description}; {remedy}")
    clear_device_cache(garbage_collection=True)
    logger.warning("out of memory with %d %s; retrying with %d", tried, description, tried // 2)
    return tried // 2


@contextmanager
def explain_out_of_memory() -> Iterator[None]:
    """Context manager that reports running out of memory outside of any batch, as in loading weights, in one line."""
    try:
        yield
    except RuntimeError as error:
        if isinstance(error, DeviceMemoryError) or not is_out_of_memory(error):
            raise
        traceback.clear_frames(error.__traceback__)  # a notebook keeps the exception, and with it their tensors
        raise DeviceMemoryError(
            f"out of memory in a step that cannot be split ({truncate(str(error), 100)}): set a 16-bit model.dtype, "
            "model.offload: components or model.quantization (docs/gpu.md#reduce-memory-usage)"
        ) from error
