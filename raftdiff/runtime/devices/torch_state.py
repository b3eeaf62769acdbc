"""Keep the caller's global torch state out of a run, and the run out of that state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch

AUTOCAST_DEVICE_TYPES = ("cpu", "cuda", "mps", "xpu")


@contextmanager
def default_torch_state() -> Iterator[None]:
    """Context manager that resets the torch settings that change what is computed, and restores them on exit.

    These are grad mode, inference mode, anomaly detection, autocast, and the default dtype and device. The global
    random number generators are restored too. Settings that only choose between kernels stay as the caller set them:
    TF32, cuDNN's flags, attention kernels, deterministic algorithms and the number of threads.
    """
    gpus = range(torch.cuda.device_count()) if torch.cuda.is_initialized() else ()
    with ExitStack() as stack:
        stack.enter_context(torch.random.fork_rng(devices=gpus))
        stack.enter_context(torch.inference_mode(False))
        stack.enter_context(torch.enable_grad())
        stack.enter_context(torch.autograd.set_detect_anomaly(False))  # fp16 gradients overflow by design
        stack.enter_context(_disable_autocast())

        stack.callback(torch.set_default_dtype, torch.get_default_dtype())
        torch.set_default_dtype(torch.float32)
        if torch.get_default_device().type != "cpu":  # only then, because this context slows down every operator
            stack.enter_context(torch.device("cpu"))
        yield


@contextmanager
def _disable_autocast() -> Iterator[None]:
    """Turn off the caller's autocast, and the cache of cast weights.

    torch clears this cache only when the outermost autocast context exits. Inside the caller's, the run's own autocast
    would keep using the casts of the LoRA from before the first optimizer step.
    """
    with ExitStack() as stack:
        stack.callback(torch.set_autocast_cache_enabled, torch.is_autocast_cache_enabled())
        torch.set_autocast_cache_enabled(False)
        for device_type in AUTOCAST_DEVICE_TYPES:
            stack.callback(torch.set_autocast_enabled, device_type, torch.is_autocast_enabled(device_type))
            torch.set_autocast_enabled(device_type, False)
        yield
