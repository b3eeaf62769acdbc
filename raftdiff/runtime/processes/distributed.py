"""Divide work among the processes of a run, and gather the results."""

from __future__ import annotations

import math
import os
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar, cast

import torch
from accelerate import Accelerator
from accelerate.utils import gather_object

from raftdiff.core.errors import ConfigError, PeerError, truncate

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
    merged: dict[Key, Value] = {}
    for results in gather_object([dict(local)]):
        merged.update(results)
    return merged


def broadcast(accelerator: Accelerator, value: Value) -> Value:
    """Return the value that the main process passes. All processes must call this, and their values are ignored."""
    return all_gather({0: value} if accelerator.is_main_process else {})[0]


def all_reduce_sum(accelerator: Accelerator, value: float) -> float:
    """Sum a number over all processes, in float64. All of them must call this."""
    if accelerator.num_processes == 1:
        return value
    tensor = torch.tensor(value, dtype=torch.float64, device=accelerator.device)
    return accelerator.reduce(tensor, "sum").item()


def all_reduce_mean(accelerator: Accelerator, value: float) -> float:
    """Average a number over all processes. All of them must call this."""
    return all_reduce_sum(accelerator, value) / accelerator.num_processes


def any_process(accelerator: Accelerator, condition: bool) -> bool:
    """Return whether a condition holds in any process, so that all take the same branch. All must call this."""
    return all_reduce_sum(accelerator, float(condition)) > 0


def all_reduce_metrics(accelerator: Accelerator, sums: Mapping[str, float]) -> dict[str, float]:
    """Sum numbers by name over all processes. All of them must call this, and each may lack some of the names."""
    if accelerator.num_processes == 1:
        return dict(sums)
    sums_by_rank = gather_object([dict(sums)])
    totals = {}
    for name in sorted(set().union(*sums_by_rank)):
        totals[name] = math.fsum(rank_sums.get(name, 0.0) for rank_sums in sums_by_rank)
    return totals


def all_reduce_gradients(accelerator: Accelerator, parameters: Sequence[torch.nn.Parameter]) -> None:
    """Sum the gradients over all processes in one all-reduce. A parameter without a gradient gets zeros first.

    DistributedDataParallel would do this too, but it wraps the denoiser, and the pipeline needs the original.
    """
    from torch.distributed.tensor import DTensor  # slow to import, and only training needs it

    for parameter in parameters:
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)
    # FSDP2 has already summed the gradients of sharded parameters.
    gradients = [parameter.grad for parameter in parameters if not isinstance(parameter, DTensor)]
    all_reduce_tensors(accelerator, cast(list[torch.Tensor], gradients))


def all_reduce_tensors(accelerator: Accelerator, tensors: Sequence[torch.Tensor]) -> None:
    """Sum tensors over all processes in place, in one all-reduce. All of them must call this."""
    if accelerator.num_processes == 1 or not tensors:
        return
    flat = accelerator.reduce(torch.cat([tensor.flatten() for tensor in tensors]), "sum")
    for tensor, total in zip(tensors, flat.split([tensor.numel() for tensor in tensors]), strict=True):
        tensor.copy_(total.view_as(tensor))


def check_shared_folder(accelerator: Accelerator, folder: Path) -> None:
    """Raise ConfigError unless all processes see what the main one creates in a folder. All of them must call this."""
    if accelerator.num_processes > 1:
        with shared_temporary_directory(accelerator, folder):
            pass


@contextmanager
def shared_temporary_directory(accelerator: Accelerator, parent: Path) -> Iterator[str]:
    """Context manager that creates one temporary directory for all processes, and deletes it on exit.

    Args:
        accelerator: connects the processes. All of them must enter the context.
        parent: a directory that all processes see. A single process uses the system's temporary directory instead.

    Raises:
        ConfigError: some processes do not see the directory.
    """
    if accelerator.num_processes == 1:
        with TemporaryDirectory() as directory:
            yield directory
        return
    with ExitStack() as stack:
        name = ""
        if accelerator.is_main_process:
            parent.mkdir(parents=True, exist_ok=True)
            created = stack.enter_context(TemporaryDirectory(prefix=".raftdiff-", dir=parent))
            name = os.path.basename(created)
        rank = accelerator.process_index
        path = parent / broadcast(accelerator, name)
        is_visible = all_gather({rank: path.is_dir()})
        if not all(is_visible.values()):
            raise ConfigError(
                f"{parent} is not the same folder on all machines: run this command on one machine, or set `output` to "
                "a disk that all machines share"
            )
        yield str(path)
        accelerator.wait_for_everyone()  # the other processes may still be reading


@contextmanager
def detect_lost_peers() -> Iterator[None]:
    """Context manager and decorator that reports failed communication between processes.

    Raises:
        PeerError: a collective operation of `torch.distributed` failed in the block.
    """
    try:
        yield
    except RuntimeError as error:
        if not _is_communication_error(error):
            raise
        reason = truncate(str(error), max_length=400)
        raise PeerError(f"lost the connection to another process ({reason})") from error


def _is_communication_error(error: RuntimeError) -> bool:
    # gloo raises plain RuntimeErrors, so only the module that raised one identifies it.
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    module = frames[-1].f_globals.get("__name__")
    return module == "torch.distributed.distributed_c10d" and not isinstance(error, torch.OutOfMemoryError)
