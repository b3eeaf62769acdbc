"""Shard a model that is too large for one device across the processes, with torch's FSDP2.

Each pass through the model gathers its blocks one by one from all processes, so all processes must make the same number
of passes. `count_padding_passes` returns how many dummy passes a process must add.

A LoRA is small, so only the frozen weights are sharded, and every process keeps the whole LoRA. In full fine-tuning,
the trained weights are sharded too, with their gradients, optimizer state and EMA. `gather_to_cpu` gathers them, and
`distribute` shards them again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from accelerate import Accelerator
from accelerate.utils import parse_flag_from_env
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor, distribute_tensor

from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Policy, Sampler
from raftdiff.runtime import _compat


def should_shard(accelerator: Accelerator) -> bool:
    """Check whether the run was launched with FSDP."""
    return accelerator.num_processes > 1 and parse_flag_from_env("ACCELERATE_USE_FSDP")


def is_sharded(model: torch.nn.Module) -> bool:
    """Check whether `shard_model` has sharded a model."""
    if not torch.distributed.is_initialized():  # fast path: this is called for every batch
        return False
    return any(isinstance(parameter, DTensor) for parameter in model.parameters())


def shard_model(sampler: Sampler, accelerator: Accelerator) -> None:
    """Shard the denoiser of a sampler in place, and move its other modules to the device.

    Blocks are sharded one by one, so the weights can start on the CPU.

    Raises:
        ConfigError: the sampler has no denoiser, or the denoiser has no `_no_split_modules`.
    """
    denoiser = sampler.denoiser
    if denoiser is None:
        raise ConfigError(f"{type(sampler).__name__} cannot be sharded; launch without --use_fsdp")
    replicated = set(sampler.parameters()) if isinstance(sampler, Policy) else set()
    if replicated.issuperset(denoiser.parameters()):  # full fine-tuning
        replicated -= set(denoiser.parameters())
    block_classes = _compat.get_no_split_modules(denoiser)
    if not block_classes:
        raise ConfigError(f"{type(denoiser).__name__} does not list its blocks for sharding; launch without --use_fsdp")
    for parameter in denoiser.parameters():  # FSDP2 supports no other layout, such as channels last
        parameter.data = parameter.data.contiguous()
    mesh = init_device_mesh(accelerator.device.type, (accelerator.num_processes,))
    for module in reversed(list(denoiser.modules())):  # inner blocks before those that hold them
        if module is denoiser or type(module).__name__ in block_classes:
            # Reshard the root after each pass too. Otherwise saving would reshard it, in the main process alone.
            sharded = fully_shard(module, mesh=mesh, reshard_after_forward=True, ignored_params=replicated)
            assert isinstance(sharded, FSDPModule)
            sharded.set_gradient_divide_factor(1.0)  # the loss is already a mean over the rows of all processes
            sharded.set_force_sum_reduction_for_comms(True)
    for parameter in replicated:
        parameter.data = parameter.data.to(accelerator.device)
    for module in sampler.other_modules():
        if not _compat.is_group_offload_enabled(module):  # offloaded layers move there when they compute
            module.to(accelerator.device)


def count_padding_passes(work: int, accelerator: Accelerator) -> int:
    """Count the dummy passes that this process must add, so that all make the same number under FSDP.

    Args:
        work: the total number of items, which are assigned to the processes round-robin.
        accelerator: connects the processes.

    Returns:
        1 if the weights are sharded and other processes have one more item than this one, otherwise 0.
    """
    remainder = work % accelerator.num_processes
    has_fewer_items = remainder > 0 and accelerator.process_index >= remainder
    return int(has_fewer_items and should_shard(accelerator))


def gather_to_cpu(tensor: torch.Tensor) -> torch.Tensor:
    """Copy a tensor to the CPU, gathering it first if it is sharded.

    Args:
        tensor: the tensor. If it is sharded, all processes must call this.

    Returns:
        A contiguous copy. Only the main process gets a sharded tensor, because host memory may not hold it several
        times; the others get an empty tensor.
    """
    if isinstance(tensor, DTensor):
        tensor = tensor.full_tensor()
        if torch.distributed.get_rank() != 0:
            return torch.empty(0)
    return tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)


def distribute(tensor: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    """Move a tensor to the device of another, and shard it in the same way."""
    if isinstance(tensor, DTensor) or not isinstance(like, DTensor):
        return tensor.to(like.device)
    return distribute_tensor(tensor.to(like.device), like.device_mesh, like.placements, src_data_rank=None)


@contextmanager
def swap_parameters(parameters: Sequence[torch.nn.Parameter], values: Sequence[torch.Tensor]) -> Iterator[None]:
    """Context manager that replaces the values of parameters, and restores them on exit.

    Args:
        parameters: the parameters.
        values: a tensor for each parameter, with the same shape. It is moved to the parameter's device.
    """
    if any(isinstance(parameter, DTensor) for parameter in parameters):
        # Copy in place, because FSDP2 keeps references to the storage that it gathers from.
        originals = [parameter.detach().clone() for parameter in parameters]
        _copy_values(values, parameters)
        try:
            yield
        finally:
            _copy_values(originals, parameters)
        return
    originals = [parameter.data for parameter in parameters]
    try:
        for parameter, value in zip(parameters, values, strict=True):
            parameter.data = value.to(parameter.device)
        yield
    finally:
        for parameter, original in zip(parameters, originals, strict=True):
            parameter.data = original.to(parameter.device)  # offloading may have moved the model


@torch.no_grad()
def _copy_values(values: Sequence[torch.Tensor], parameters: Sequence[torch.nn.Parameter]) -> None:
    for parameter, value in zip(parameters, values, strict=True):
        parameter.copy_(value)
