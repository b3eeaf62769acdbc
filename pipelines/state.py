"""Record the state of a caller's pipeline before a run, and restore it afterwards.

A run changes much besides the LoRA: hooks, attention processors, devices, dtypes, the scheduler, `requires_grad`. So do
diffusers' pipelines, if a call is stopped halfway. Instead of undoing each change, this module records all attributes
of the pipeline and of its modules. No weights are copied.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from diffusers import DiffusionPipeline
from peft.tuners.tuners_utils import BaseTunerLayer

from raftdiff.runtime import _compat
from raftdiff.runtime.devices.batches import is_out_of_memory
from raftdiff.runtime.devices.memory import list_modules
from raftdiff.runtime.processes.sharding import is_sharded

logger = logging.getLogger(__name__)

PEFT_ATTRIBUTES = ("peft_config", _compat.ADAPTERS_LOADED_FLAG)


@contextmanager
def restore_pipeline(pipeline: DiffusionPipeline, *, keep_lora: bool = True) -> Iterator[None]:
    """Context manager that undoes all changes to a pipeline on exit, except those to its LoRAs.

    If the body raises, the LoRAs are restored too. The values of weights are not restored, and a pipeline whose weights
    have been sharded (FSDP) is left as it is.

    Args:
        pipeline: a diffusers pipeline or a `LanguageModel`.
        keep_lora: if False, the LoRAs are always restored.
    """
    state = PipelineState(pipeline)
    dynamo = _compat.get_dynamo_config()
    try:
        with dynamo.patch(recompile_limit=dynamo.recompile_limit):  # `model.compile` raises it
            yield
    except BaseException:
        state.restore(keep_lora=False)
        raise
    state.restore(keep_lora=keep_lora)


class PipelineState:
    """A snapshot of a pipeline or `LanguageModel`: its attributes, its modules', and the format of each parameter."""

    def __init__(self, pipeline: DiffusionPipeline):
        self._pipeline = pipeline
        self._attributes = [_Attributes(pipeline)]
        self._formats: list[_ParameterFormat] = []
        self._buffer_devices: list[tuple[torch.Tensor, torch.device]] = []
        for module in _iter_submodules(pipeline):
            self._attributes.append(_Attributes(module))
            processor = getattr(module, "processor", None)
            if processor is not None:  # it holds the attention backend
                self._attributes.append(_Attributes(processor))
            for name, _ in module.named_parameters(recurse=False):
                self._formats.append(_ParameterFormat.read(module, name))
            for buffer in module.buffers(recurse=False):
                self._buffer_devices.append((buffer, buffer.device))

    def restore(self, *, keep_lora: bool) -> None:
        """Return the pipeline to the recorded state.

        Args:
            keep_lora: whether LoRA layers that were added or removed since the snapshot stay as they are now.
        """
        if any(is_sharded(component) for component in list_modules(self._pipeline)):
            return
        try:
            for parameter_format in self._formats:
                parameter_format.restore()
            for buffer, device in self._buffer_devices:
                if buffer.device != device:  # `Module.to` replaces buffers, but group offloading moves them in place
                    buffer.data = buffer.data.to(device)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            logger.warning("the pipeline no longer fits on the GPU, so parts of it stay offloaded")
            return  # the offloading hooks stay, and move these parts when they are called
        for attributes in self._attributes:
            attributes.restore(keep_lora=keep_lora)
        if keep_lora:
            _move_lora_to_base_layers(self._pipeline)


class _Attributes:
    """The instance attributes of an object, with the content of those that are dicts, such as a module's hooks."""

    def __init__(self, owner: object):
        self._owner = owner
        self._values = dict(vars(owner))
        self._contents = {}
        for name, value in self._values.items():
            if type(value) in (dict, OrderedDict) and name != _compat.MODULE_PARAMETERS:  # see `_ParameterFormat`
                self._contents[name] = dict(value)

    def restore(self, *, keep_lora: bool) -> None:
        current = vars(self._owner)
        values = dict(self._values)
        contents = dict(self._contents)
        if keep_lora:
            for name in PEFT_ATTRIBUTES:
                values.pop(name, None)
                contents.pop(name, None)
                if name in current:
                    values[name] = current[name]
            if isinstance(self._owner, torch.nn.Module):
                key = _compat.MODULE_CHILDREN
                contents[key] = _keep_lora_layers(contents[key], current[key])
        current.clear()
        current.update(values)
        # In place, because the handle of a hook refers to the dict that it was added to.
        for name, content in contents.items():
            current[name].clear()
            current[name].update(content)


def _keep_lora_layers(
    recorded: dict[str, torch.nn.Module], current: dict[str, torch.nn.Module]
) -> dict[str, torch.nn.Module]:
    """Return the recorded children of a module, but the current ones where a LoRA layer was added or removed."""
    children = dict(recorded)
    for name, child in current.items():
        if isinstance(child, BaseTunerLayer) or isinstance(recorded.get(name), BaseTunerLayer):
            children[name] = child
    return children


@dataclass(frozen=True)
class _ParameterFormat:
    """The device, dtype and layout of a parameter. It is found by name, because moving it may replace the object."""

    module: torch.nn.Module
    name: str
    device: torch.device
    dtype: torch.dtype
    is_contiguous: bool
    requires_grad: bool

    @classmethod
    def read(cls, module: torch.nn.Module, name: str) -> _ParameterFormat:
        parameter = module.get_parameter(name)
        return cls(module, name, parameter.device, parameter.dtype, parameter.is_contiguous(), parameter.requires_grad)

    def restore(self) -> None:
        if self.read(self.module, self.name) == self:
            return
        parameter = self.module.get_parameter(self.name)
        if type(parameter) is not torch.nn.Parameter:  # quantized weights move together with their scales
            self.module.to(self.device)
            return
        data = parameter.data.to(self.device, self.dtype)
        parameter.data = data.contiguous() if self.is_contiguous else data
        parameter.requires_grad_(self.requires_grad)


def _iter_submodules(pipeline: DiffusionPipeline) -> Iterator[torch.nn.Module]:
    for component in list_modules(pipeline):
        yield from component.modules()


def _move_lora_to_base_layers(pipeline: DiffusionPipeline) -> None:
    for layer in _iter_submodules(pipeline):
        if isinstance(layer, BaseTunerLayer):
            device = next(layer.get_base_layer().parameters()).device
            for parameter in layer.parameters():
                if parameter.device != device:
                    parameter.data = parameter.data.to(device)
