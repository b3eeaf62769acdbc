"""Map dtype settings to torch dtypes, and choose the dtype for a device."""

from __future__ import annotations

import torch

from raftdiff.config.schema import AutoDtype, Dtype
from raftdiff.runtime import _compat

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


def resolve_dtype(dtype: AutoDtype, device: torch.device | str) -> Dtype:
    """Replace `auto` with the dtype that is fast on a device.

    Args:
        dtype: `auto`, `fp32`, `bf16` or `fp16`.
        device: the device that the model computes on.

    Returns:
        `dtype`, unless it is `auto`. Then bf16 on NVIDIA GPUs with native support (from the A100 and RTX 30 series on),
        fp16 on older ones, and fp32 on all other devices.
    """
    if dtype != "auto":
        return dtype
    device = torch.device(device)
    if device.type != "cuda":
        return "fp32"
    with torch.cuda.device(device):
        return "bf16" if torch.cuda.is_bf16_supported(including_emulation=False) else "fp16"


def cpu_has_bf16() -> bool:
    """Return True if oneDNN computes or emulates bf16 here. If not, its matmuls are 20 to 80 times slower than fp32."""
    return torch.backends.mkldnn.is_available() and _compat.is_mkldnn_bf16_supported()


def is_bf16_faster_on_cpu() -> bool:
    """Return True if oneDNN does not only emulate bf16, but has this CPU's own instructions for it."""
    return cpu_has_bf16() and _compat.is_avx512_bf16_supported()
