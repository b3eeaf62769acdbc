"""Divide work among the processes of a run, and gather the results."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

from accelerate import Accelerator
from accelerate.utils import gather_object

Key = TypeVar("Key")
Value = TypeVar("Value")


def parallel_map(accelerator: Accelerator, work: Sequence[Key], call: Callable[[Key], Value]) -> dict[Key, Value]:
    """Apply a function to items that are divided among the processes. All processes must call this.

    The items must be hashable and the same in every process, and the results picklable. Every process gets them all.
    """
    return all_gather({key: call(key) for key in rank_slice(accelerator, work)})


def rank_slice(accelerator: Accelerator, work: Sequence[Key]) -> Sequence[Key]:
    """Select the items of this process, round-robin."""
    return work[accelerator.process_index :: accelerator.num_processes]


def rank_block(accelerator: Accelerator, work: Sequence[Key]) -> Sequence[Key]:
    """Select the items of this process as one contiguous block, for items that are read from the same files.

    Returns:
        A slice of `work`. The lengths of the slices differ by at most one between processes.
    """
    rank = accelerator.process_index
    start = len(work) * rank // accelerator.num_processes
    stop = len(work) * (rank + 1) // accelerator.num_processes
    return work[start:stop]


def all_gather(local: Mapping[Key, Value]) -> dict[Key, Value]:
    """Merge the dictionaries of all processes. All processes must call this, and it waits for each of them.

    Args:
        local: the results of this process. They are pickled and sent to all others, so they should be small.
    """
    return dict(gather_object(list(local.items())))


def broadcast(accelerator: Accelerator, value: Value) -> Value:
    """Return the value that the main process passes. All processes must call this, and their values are ignored."""
    return all_gather({0: value} if accelerator.is_main_process else {})[0]
