"""Apply `model.attention`: choose the attention backend of a denoiser."""

from __future__ import annotations

import torch
from diffusers import ModelMixin, attention_backend
from diffusers.models import attention_processor as processors

from raftdiff.core.commands import format_pip_install
from raftdiff.core.errors import ConfigError, MissingExtraError, UnsupportedDeviceError, truncate
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.xformers_setup import INSTALL_XFORMERS, prepare_xformers

from .xformers_compat import patch_xformers

# The attention processors that diffusers has an xformers version of. It would replace any other with a plain one, which
# ignores rotary embeddings and the like.
XFORMERS_COMPATIBLE_PROCESSORS = (
    processors.AttnProcessor,  # SD, SDXL, PixArt
    processors.AttnProcessor2_0,
    processors.AttnAddedKVProcessor,  # the UNets of Kandinsky 2 and DeepFloyd IF
    processors.AttnAddedKVProcessor2_0,
    processors.JointAttnProcessor2_0,  # SD3
)


def prepare_attention(backend: str, device: torch.device, dtype: torch.dtype) -> None:
    """Set up the kernels of `model.attention` and check that they run here, which needs no weights.

    Raises:
        ConfigError: the kernels do not run on this device.
        MissingExtraError: xformers is missing or broken.
    """
    if backend != "sdpa" and device.type != "cuda":
        raise UnsupportedDeviceError(
            f"model.attention: {backend} needs an NVIDIA GPU, and this model is on {device.type}; set it to sdpa"
        )
    if backend == "xformers":
        prepare_xformers(device, dtype)


def set_attention(denoiser: ModelMixin, backend: str, device: torch.device) -> None:
    """Switch a denoiser to another attention backend.

    Raises:
        ConfigError: the denoiser, its dtype or the device does not support the backend.
        MissingExtraError: the package of the backend is missing or broken.
    """
    api = get_attention_api(denoiser)
    setting = f"model.attention: {backend}"
    if api is None or (backend == "flash" and api == "xformers"):
        raise ConfigError(f"{setting} is not supported by {type(denoiser).__name__}; set it to sdpa")
    prepare_attention(backend, device, denoiser.dtype)
    if backend == "flash" and denoiser.dtype == torch.float32:
        raise ConfigError(f"{setting} computes in 16 bits; set model.dtype to bf16 or fp16, or this to sdpa")
    if backend == "xformers":
        patch_xformers()
    try:
        if api == "dispatch":
            set_attention_backend(denoiser, backend)
        else:
            denoiser.enable_xformers_memory_efficient_attention()
    except Exception as error:  # import errors, missing kernels, incompatible versions
        remedy = INSTALL_XFORMERS if backend == "xformers" else format_pip_install("flash-attn")
        raise MissingExtraError(
            f"{setting} cannot be used here ({truncate(str(error), 200)}); {remedy}, or set it to sdpa"
        ) from error


def get_attention_api(denoiser: ModelMixin) -> str | None:
    """Find out which of diffusers' two APIs sets the attention backend of a model.

    On a model that does not support it, either API silently does nothing or changes the results.

    Returns:
        `dispatch` for `set_attention_backend`, `xformers` for `enable_xformers_memory_efficient_attention`, or None if
        neither works.
    """
    attention_processors = [module.processor for module in denoiser.modules() if getattr(module, "processor", None)]
    if not attention_processors:
        return None
    # Newer families, such as FLUX and Qwen-Image.
    if all(_compat.supports_attention_backends(processor) for processor in attention_processors):
        return "dispatch"
    if all(type(processor) in XFORMERS_COMPATIBLE_PROCESSORS for processor in attention_processors):
        return "xformers"
    return None


def set_attention_backend(denoiser: ModelMixin, backend: str) -> None:
    """Set the attention backend of one model only. diffusers' method also changes it for all other models."""
    with attention_backend():  # restores the global backend on exit
        denoiser.set_attention_backend(backend)
