"""Sum numbers, tensors and gradients over the processes of a run."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import cast

import torch
from accelerate import Accelerator
from accelerate.utils import gather_object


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
    names = sorted(set().union(*sums_by_rank))
    return {name: math.fsum(rank_sums.get(name, 0.0) for rank_sums in sums_by_rank) for name in names}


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
