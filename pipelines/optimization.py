"""Settings that make a model faster and change no result beyond rounding."""

from __future__ import annotations

from typing import Any

import torch
from diffusers import DiffusionPipeline, ModelMixin

from raftdiff.config.sections import ModelConfig
from raftdiff.core.errors import ConfigError

from .pipeline_utils import get_denoiser

GRAPHS = 64  # how often torch.compile may compile one function


def optimize_pipeline(pipeline: DiffusionPipeline, model: ModelConfig) -> None:
    """Apply `model.channels_last` and `model.compile` to a pipeline whose denoiser already has its adapter.

    Raises:
        ConfigError: torch.compile does not work on this machine.
    """
    if model.channels_last:
        for part in (getattr(pipeline, name, None) for name in ("unet", "vae")):
            if part is not None and _wants_channels_last(part):
                to_channels_last(part)
    if model.compile:
        compile_denoiser(get_denoiser(pipeline))


def _wants_channels_last(module: torch.nn.Module) -> bool:
    """Whether the layout pays off: tensor cores compute convolutions of 16 bits in it, and group norm has to keep it.

    Before 2.15, torch's group norm changed it back on a GPU.
    """
    weight = next(module.parameters())
    if not weight.is_cuda or weight.itemsize != 2:
        return False
    rows = weight.new_zeros(1, 2, 2, 2).contiguous(memory_format=torch.channels_last)
    return torch.nn.functional.group_norm(rows, 1).is_contiguous(memory_format=torch.channels_last)


def to_channels_last(module: torch.nn.Module) -> None:
    """Store the frozen weights of convolutions with the channels last.

    Trained weights keep their layout, and so do checkpoints and exported files.
    """
    for parameter in module.parameters():
        if parameter.dim() == 4 and not parameter.requires_grad:
            parameter.data = parameter.data.contiguous(memory_format=torch.channels_last)


def compile_denoiser(denoiser: ModelMixin, **options: Any) -> None:
    """Compile a denoiser in place, so that its names do not change. Attach a LoRA first, as that changes the layers.

    Args:
        options: those of `torch.compile`.

    Raises:
        ConfigError: torch.compile does not work on this machine.
    """
    try:  # on one small function: the blocks compile when they are first called
        torch.compile(lambda x: x.sin() + 1, **options)(torch.zeros(2, device=denoiser.device))
    except Exception as error:  # each part of the compiler raises its own
        reason = " ".join(str(error).split("\n\n")[0].split())[:200]
        raise ConfigError(
            f"model.compile: torch.compile does not work here ({reason}); install a C++ compiler such as g++, or set "
            "model.compile to false"
        ) from error
    # UNets have blocks of several widths, and each is compiled for sampling, training, the reference and batch sizes.
    raise_recompile_limit()
    if getattr(denoiser, "_repeated_blocks", None):
        denoiser.compile_repeated_blocks(**options)
    else:
        denoiser.compile(**options)


def raise_recompile_limit() -> None:
    """Let torch.compile compile one function for more than 8 shapes and settings. Beyond the limit it runs as it is."""
    torch._dynamo.config.recompile_limit = max(GRAPHS, torch._dynamo.config.recompile_limit)
