"""Split the weights of a model over the processes, if it is too large for one device.

Each pass through the model gathers its blocks one by one from all processes, so all processes must make the same number
of passes. `count_padding_passes` tells a process how many passes to make without work of its own.

A LoRA is small, so torch's FSDP2 splits only the frozen weights, and every process keeps the whole LoRA. In full
fine-tuning, the trained weights are split too, with their gradients, optimizer state and moving average.
`gather_to_cpu` collects them, and `distribute` splits them again.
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


def should_shard(accelerator: Accelerator) -> bool:
    """Whether to split the weights: there are several processes, started by `accelerate launch --use_fsdp`."""
    return accelerator.num_processes > 1 and parse_flag_from_env("ACCELERATE_USE_FSDP")


def is_sharded(model: torch.nn.Module) -> bool:
    """Whether `shard_model` has split the weights of this denoiser."""
    several = torch.distributed.is_initialized()  # known at once, and every batch asks
    return several and any(isinstance(parameter, DTensor) for parameter in model.parameters())


def shard_model(sampler: Sampler, accelerator: Accelerator) -> None:
    """Split the weights of a model over the processes, and move the rest of its pipeline to the device.

    Works in place and block by block, so the weights can be on the CPU before.

    Raises:
        ConfigError: the model cannot be split.
    """
    denoiser = sampler.denoiser
    if denoiser is None:
        raise ConfigError(f"{type(sampler).__name__} cannot be split over processes; launch without --use_fsdp")
    trained = set(sampler.parameters()) if isinstance(sampler, Policy) else set()
    if trained.issuperset(denoiser.parameters()):  # full fine-tuning
        trained -= set(denoiser.parameters())
    blocks = getattr(denoiser, "_no_split_modules", None)
    if not blocks:
        raise ConfigError(f"{type(denoiser).__name__} does not name the blocks to split; launch without --use_fsdp")
    for parameter in denoiser.parameters():  # torch splits no other layout, such as channels last
        parameter.data = parameter.data.contiguous()
    mesh = init_device_mesh(accelerator.device.type, (accelerator.num_processes,))
    for module in reversed(list(denoiser.modules())):  # inner blocks before those that hold them
        if module is denoiser or type(module).__name__ in blocks:
            # The root is split again after each pass too. Otherwise saving would split it, in the main process alone.
            split = fully_shard(module, mesh=mesh, reshard_after_forward=True, ignored_params=trained)
            assert isinstance(split, FSDPModule)
            split.set_gradient_divide_factor(1.0)  # the loss is already a mean over the rows of all processes
            split.set_force_sum_reduction_for_comms(True)
    for parameter in trained:
        parameter.data = parameter.data.to(accelerator.device)
    from diffusers.hooks.group_offloading import _is_group_offload_enabled

    for module in sampler.other_modules():
        if not _is_group_offload_enabled(module):  # offloaded layers move there when they compute
            module.to(accelerator.device)


def count_padding_passes(work: int, accelerator: Accelerator) -> int:
    """Number of extra passes that this process must make because of split weights.

    The processes take turns at `work` units. The result is 1 if others have one more unit than this process, otherwise
    0. It is always 0 if the weights are not split.
    """
    last = work % accelerator.num_processes
    return int(bool(last) and accelerator.process_index >= last and should_shard(accelerator))


def gather_to_cpu(tensor: torch.Tensor) -> torch.Tensor:
    """Copy a tensor to the CPU.

    If it is split over processes, all of them must call this. Only the main process then gets the tensor, because a
    machine's memory may not hold it several times; the others get an empty one.
    """
    if not isinstance(tensor, DTensor):
        return tensor.detach().to("cpu", copy=True)
    gathered = tensor.full_tensor().detach()
    return gathered.cpu() if torch.distributed.get_rank() == 0 else torch.empty(0)


def distribute(tensor: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    """Move a tensor to the device of another, split over the processes in the same way."""
    if isinstance(tensor, DTensor) or not isinstance(like, DTensor):
        return tensor.to(like.device)
    return distribute_tensor(tensor.to(like.device), like.device_mesh, like.placements, src_data_rank=None)


@contextmanager
def swap_parameters(parameters: Sequence[torch.nn.Parameter], values: Sequence[torch.Tensor]) -> Iterator[None]:
    """While open, the parameters have other values, which are moved to their device."""
    if any(isinstance(p, DTensor) for p in parameters):  # FSDP2 gathers them from memory that must stay the same
        trained = [p.detach().clone() for p in parameters]
        _copy(values, parameters)
        try:
            yield
        finally:
            _copy(trained, parameters)
        return
    trained = [p.data for p in parameters]
    try:
        for p, value in zip(parameters, values, strict=True):
            p.data = value.to(p.device)
        yield
    finally:
        for p, value in zip(parameters, trained, strict=True):
            p.data = value.to(p.device)  # offloading may have moved the model


@torch.no_grad()
def _copy(values: Sequence[torch.Tensor], parameters: Sequence[torch.nn.Parameter]) -> None:
    for p, value in zip(parameters, values, strict=True):
        p.copy_(value)
