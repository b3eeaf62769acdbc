"""Build an optimizer, and convert its state to tensors and back."""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from itertools import chain
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from raftdiff.config.recipes import DEFAULTS
from raftdiff.config.schema import TrainingConfig
from raftdiff.core.commands import format_pip_install
from raftdiff.core.errors import ConfigError, MissingExtraError, WeightsError
from raftdiff.runtime.processes.sharding import distribute

INITIAL_LEARNING_RATE = 3e-5  # of `auto`; low, because the first step is taken before any drift is known


def get_initial_learning_rate(config: TrainingConfig) -> float:
    """Return `training.learning_rate`, or for `auto` the rate of the first step."""
    if config.learning_rate != "auto":
        return config.learning_rate
    return 1.0 if config.optimizer == "prodigy" else INITIAL_LEARNING_RATE


def build_optimizer(groups: Sequence[Sequence[torch.nn.Parameter]], config: TrainingConfig) -> torch.optim.Optimizer:
    """Build the optimizer that `training.optimizer` names.

    Returns:
        The optimizer. All groups start with the same learning rate, which the caller can change for each group.

    Raises:
        MissingExtraError: the package of the optimizer is not installed.
        ConfigError: the parameters are sharded, and the optimizer does not support that.
    """
    name = config.optimizer or DEFAULTS["training.optimizer"]
    param_groups = [{"params": group} for group in groups]
    settings: dict[str, Any] = {"lr": get_initial_learning_rate(config), "weight_decay": config.weight_decay}
    if name == "adamw":
        return torch.optim.AdamW(param_groups, betas=config.betas, **settings)
    is_sharded = any(isinstance(parameter, DTensor) for parameter in chain.from_iterable(groups))
    if is_sharded and name in ("adafactor", "prodigy"):
        raise ConfigError(f"training.optimizer: {name} cannot train sharded weights (FSDP); set it to adamw")
    if name == "adafactor":
        from transformers import Adafactor

        # By default, updates are scaled by the size of the weight, and a new LoRA starts with zeros.
        return Adafactor(param_groups, scale_parameter=False, relative_step=False, **settings)
    package = {"adamw8bit": "bitsandbytes", "prodigy": "prodigyopt"}[name]
    try:
        if name == "adamw8bit":
            from bitsandbytes.optim import AdamW8bit

            return AdamW8bit(param_groups, betas=config.betas, **settings)
        from prodigyopt import Prodigy
    except ImportError as error:
        command = format_pip_install(f"raftdiff[{package}]")
        raise MissingExtraError(f"training.optimizer: {name} needs {package}; {command}") from error
    with redirect_stdout(io.StringIO()):  # Prodigy prints which type of weight decay it uses
        # With bias correction, as in the training scripts of diffusers, it takes more steps to start than a round has.
        return Prodigy(param_groups, betas=config.betas, safeguard_warmup=config.warmup_steps > 0, **settings)


def get_optimizer_tensors(optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
    """Flatten the state of an optimizer into named tensors.

    The settings of the groups, such as the learning rate, are not included, because they come from the configuration.

    Returns:
        Tensors that share memory with the optimizer. `exp_avg.0` is the `exp_avg` of the first parameter, in the order
        of the parameter groups. A Python number becomes a 0-d tensor with a name like `step.0.number`. `d.group.0` is a
        number that the optimizer keeps for its first parameter group.

    Raises:
        ConfigError: the state contains something other than tensors and numbers.
    """
    tensors = {}
    for i, (parameter, _) in enumerate(_list_parameters(optimizer)):
        for key, value in optimizer.state.get(parameter, {}).items():
            if isinstance(value, torch.Tensor):
                tensors[f"{key}.{i}"] = value
            elif isinstance(value, int | float):
                tensors[f"{key}.{i}.number"] = _to_tensor(value)
            else:
                raise ConfigError(
                    f"{type(optimizer).__name__} keeps {key!r} as a {type(value).__name__}, which a checkpoint cannot "
                    "hold; choose an optimizer whose state is tensors and numbers, such as AdamW"
                )
    for i, group in enumerate(optimizer.param_groups):
        for key, value in group.items():
            is_state = key != "lr" and isinstance(value, int | float) and value != optimizer.defaults.get(key)
            if is_state:  # such as Prodigy's estimate of the step size
                tensors[f"{key}.group.{i}"] = _to_tensor(value)
    return tensors


def load_optimizer_tensors(
    optimizer: torch.optim.Optimizer, tensors: Mapping[str, torch.Tensor], device: torch.device | None = None
) -> None:
    """Restore the state of an optimizer, so that training continues bit for bit.

    Args:
        optimizer: the optimizer whose state is replaced.
        tensors: the result of `get_optimizer_tensors`.
        device: the device of the parameters during training, if they are on another one now.

    Raises:
        WeightsError: a tensor belongs to a parameter that the optimizer does not have. Its state is then unchanged.
    """
    parameters = _list_parameters(optimizer)
    state: dict[torch.Tensor, dict[str, object]] = {}
    group_tensors = {}
    for name, tensor in tensors.items():
        if ".group." in name:
            group_tensors[name] = tensor
            continue
        key, _, index = name.removesuffix(".number").rpartition(".")
        if not index.isdecimal() or int(index) >= len(parameters):
            raise WeightsError(
                f"the optimizer state has {name!r}, but the model has {len(parameters)} trained parameters; "
                "it was saved for another adapter"
            )
        parameter, group = parameters[int(index)]
        parameter_state = state.setdefault(parameter, {})
        target_device = device or parameter.device
        if name.endswith(".number"):
            parameter_state[key] = tensor.item()
        elif key == "step" and not (group.get("capturable") or group.get("fused")):
            parameter_state[key] = tensor.clone()  # it stays on the CPU, except for kernels that read it on the device
        elif tensor.shape == parameter.shape:
            # Use the parameter's strides: fused kernels walk both in memory order and would mix up the elements
            # (tools/upstream/adamw-restored-moments.sh).
            buffer = torch.empty_like(parameter, dtype=tensor.dtype, device=target_device, requires_grad=False)
            parameter_state[key] = buffer.copy_(distribute(tensor, buffer))
        else:
            parameter_state[key] = tensor.to(target_device, copy=True)
    optimizer.state.clear()
    optimizer.state.update(state)
    for name, tensor in group_tensors.items():
        key, _, index = name.partition(".group.")
        optimizer.param_groups[int(index)][key] = tensor.item()


def _list_parameters(optimizer: torch.optim.Optimizer) -> list[tuple[torch.Tensor, dict[str, Any]]]:
    """List each parameter with its parameter group, in order."""
    return [(parameter, group) for group in optimizer.param_groups for parameter in group["params"]]


def _to_tensor(number: float) -> torch.Tensor:
    return torch.tensor(number, dtype=torch.float64 if type(number) is float else None)  # a bool becomes torch.bool
