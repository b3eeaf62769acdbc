"""Speed optimizations that change results only by rounding: channels-last and `torch.compile`."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from diffusers import DiffusionPipeline, ModelMixin

from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.pipeline_utils import RECOMPILE_LIMIT, get_denoiser, raise_recompile_limit
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.batches import is_out_of_memory

logger = logging.getLogger(__name__)


def optimize_pipeline(pipeline: DiffusionPipeline, model: ModelConfig) -> None:
    """Apply `model.channels_last` and `model.compile`, in place, to a pipeline whose denoiser has its adapter.

    Raises:
        ConfigError: torch.compile does not work on this machine.
    """
    if model.channels_last:
        for name in ("unet", "vae"):
            component = getattr(pipeline, name, None)
            if component is not None and _benefits_from_channels_last(component):
                to_channels_last(component)
    if model.compile:
        compile_denoiser(get_denoiser(pipeline))


def _benefits_from_channels_last(module: torch.nn.Module) -> bool:
    """Return True if the module is in 16 bits on a GPU, and group norm preserves the channels-last layout there.

    Tensor cores compute 16-bit convolutions in this layout. Before torch 2.15, group norm converted it back on a GPU.
    """
    weight = next(module.parameters())
    if not weight.is_cuda or weight.itemsize != 2:
        return False
    probe = weight.new_zeros(1, 2, 2, 2).contiguous(memory_format=torch.channels_last)
    return torch.nn.functional.group_norm(probe, 1).is_contiguous(memory_format=torch.channels_last)


def to_channels_last(module: torch.nn.Module) -> None:
    """Convert the frozen weights of 2D convolutions to the channels-last layout, in place.

    Trainable weights keep their layout, and so do checkpoints and exported files.
    """
    for parameter in module.parameters():
        if parameter.dim() == 4 and not parameter.requires_grad:
            parameter.data = parameter.data.contiguous(memory_format=torch.channels_last)


def compile_denoiser(denoiser: ModelMixin, **options: Any) -> None:
    """Compile a denoiser's blocks in place, so that the names of its parameters do not change.

    Args:
        denoiser: the UNet or transformer. Attach a LoRA first, because that replaces layers.
        **options: arguments of `torch.compile`.

    Raises:
        ConfigError: torch.compile does not work on this machine.
    """
    # The denoiser compiles only when it is first called, so try the compiler on a small function now.
    try:
        probe = torch.compile(lambda x: x.sin() + 1, **options)
        probe(torch.zeros(2, device=denoiser.device))
    except Exception as error:  # the stages of the compiler raise different types
        reason = _summarize(error)
        raise ConfigError(
            f"model.compile: torch.compile does not work here ({reason}); install Triton for a GPU or a C++ compiler "
            "for the CPU, or set model.compile to false"
        ) from error
    # UNets have blocks of several widths, and each is compiled for sampling, training, the reference and batch sizes.
    raise_recompile_limit()
    for block in _list_blocks(denoiser) or [denoiser]:
        block.compile(**options)


def compile_sampling(denoiser: ModelMixin, batch_size: int) -> None:
    """Compile a denoiser's blocks for full batches of sampling only, or leave them as they are if that fails.

    These passes are most of a run, and need few graphs. Training and smaller batches would each need their own.
    """
    compiler = _SamplingCompiler(batch_size)
    for block in _list_blocks(denoiser):
        eager = _compat.get_eager_call(block)
        _compat.set_compiled_call(block, partial(compiler.call, eager, torch.compile(eager)))


class _SamplingCompiler:
    """Decides for each call of a block whether its compiled form runs."""

    def __init__(self, batch_size: int):
        self._min_rows = batch_size
        self._has_failed = False

    def call(self, eager: Callable[..., Any], compiled: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        hidden_states = next(value for value in (*args, *kwargs.values()) if isinstance(value, torch.Tensor))
        if self._has_failed or len(hidden_states) < self._min_rows or not _is_sampling(hidden_states.device.type):
            return eager(*args, **kwargs)
        self._min_rows = len(hidden_states)  # guidance doubles the rows of a full batch
        try:
            with _compat.get_dynamo_config().patch(recompile_limit=RECOMPILE_LIMIT):
                return compiled(*args, **kwargs)
        except Exception as error:  # the stages of the compiler raise different types
            if is_out_of_memory(error):
                raise
            self._has_failed = True
            logger.warning("sampling is not compiled, because torch.compile failed (%s)", _summarize(error))
        return eager(*args, **kwargs)


def _is_sampling(device_type: str) -> bool:
    """Return whether a pass generates images. Those that training compares with its own run under autocast."""
    return not torch.is_grad_enabled() and not torch.is_autocast_enabled(device_type)


def _list_blocks(denoiser: ModelMixin) -> list[torch.nn.Module]:
    """List the blocks that a denoiser repeats. Equal ones share their compiled code."""
    class_names = _compat.get_repeated_blocks(denoiser) or _compat.get_no_split_modules(denoiser)
    return [module for module in denoiser.modules() if type(module).__name__ in class_names]


def _summarize(error: Exception) -> str:
    first_paragraph = str(error).split("\n\n")[0]
    return " ".join(first_paragraph.split())[:200]
