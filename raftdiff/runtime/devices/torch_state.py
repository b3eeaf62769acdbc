"""Keep the caller's global torch state out of a run, and the run out of that state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar

import torch

from .gpu_memory import spills_into_ram

AUTOCAST_DEVICE_TYPES = ("cpu", "cuda", "mps", "xpu")

_callers_cudnn_attention: ContextVar[bool | None] = ContextVar("callers_cudnn_attention", default=None)
"""Whether the caller allows cuDNN's attention. None outside of `default_torch_state`."""


@contextmanager
def default_torch_state() -> Iterator[None]:
    """Context manager that resets the torch settings that change what is computed, and restores them on exit.

    These are grad mode, inference mode, anomaly detection, autocast, and the default dtype and device. The global
    random number generators are restored too. Settings that only choose between kernels start as the caller set them,
    except for cuDNN's attention (see `allow_cudnn_attention`). The outermost of these contexts restores them.
    """
    gpus = range(torch.cuda.device_count()) if torch.cuda.is_initialized() else ()
    with ExitStack() as stack:
        stack.enter_context(torch.random.fork_rng(devices=gpus))
        stack.enter_context(torch.inference_mode(False))
        stack.enter_context(torch.enable_grad())
        stack.enter_context(torch.autograd.set_detect_anomaly(False))  # fp16 gradients overflow by design
        if _callers_cudnn_attention.get() is None:
            stack.enter_context(_restore_gpu_flags())
            torch.backends.cuda.enable_cudnn_sdp(False)

        # torch clears its cache of cast weights only when the outermost autocast context exits. Inside the caller's,
        # the run's own autocast would keep using the casts of the LoRA from before the first optimizer step.
        stack.callback(torch.set_autocast_cache_enabled, torch.is_autocast_cache_enabled())
        torch.set_autocast_cache_enabled(False)
        for device_type in AUTOCAST_DEVICE_TYPES:
            stack.callback(torch.set_autocast_enabled, device_type, torch.is_autocast_enabled(device_type))
            torch.set_autocast_enabled(device_type, False)

        stack.callback(torch.set_default_dtype, torch.get_default_dtype())
        torch.set_default_dtype(torch.float32)
        if torch.get_default_device().type != "cpu":  # only then, because this context slows down every operator
            stack.enter_context(torch.device("cpu"))
        yield


def use_tf32(device: torch.device) -> None:
    """On an NVIDIA GPU, turn on TF32 for what stays in fp32, until `default_torch_state` exits."""
    if device.type == "cuda":
        torch.backends.cuda.matmul.allow_tf32 = True


@contextmanager
def allow_cudnn_attention() -> Iterator[None]:
    """Context manager that undoes the ban of `default_torch_state` on cuDNN's attention, unless the caller has one too.

    It is the fastest from the H100 on, but only fit for sampling images. Its backward pass can give NaN or wrong
    gradients (github.com/pytorch/pytorch/issues/196678), and it builds a plan for each new length of a text. It also
    rounds differently, so passes that training compares with its own must not use it.
    """
    was_enabled = torch.backends.cuda.cudnn_sdp_enabled()
    torch.backends.cuda.enable_cudnn_sdp(was_enabled or bool(_callers_cudnn_attention.get()))
    try:
        yield
    finally:
        torch.backends.cuda.enable_cudnn_sdp(was_enabled)


@contextmanager
def _restore_gpu_flags() -> Iterator[None]:
    """Undo `use_tf32`, the ban on cuDNN's attention and `prevent_spilling` on exit."""
    matmul = torch.backends.cuda.matmul
    precision = matmul.fp32_precision
    has_cudnn_attention = torch.backends.cuda.cudnn_sdp_enabled()
    fractions = _get_memory_fractions()
    token = _callers_cudnn_attention.set(has_cudnn_attention)
    try:
        yield
    finally:
        _callers_cudnn_attention.reset(token)
        if matmul.fp32_precision != precision:
            matmul.allow_tf32 = precision == "tf32"  # torch has two settings for this, and raises if they disagree
            matmul.fp32_precision = precision
        torch.backends.cuda.enable_cudnn_sdp(has_cudnn_attention)
        for index in _get_memory_fractions():
            torch.cuda.set_per_process_memory_fraction(fractions.get(index, 1.0), index)


def _get_memory_fractions() -> dict[int, float]:
    """Return the limit of each GPU that `prevent_spilling` may have limited, by its index."""
    if not (torch.cuda.is_initialized() and spills_into_ram()):
        return {}
    fractions = {index: torch.cuda.get_per_process_memory_fraction(index) for index in range(torch.cuda.device_count())}
    return {index: fraction for index, fraction in fractions.items() if fraction < 1}
