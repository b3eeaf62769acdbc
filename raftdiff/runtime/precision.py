"""The data types that the settings name, and which of them suits a device."""

from __future__ import annotations

import torch

from raftdiff.config.sections import AutoDtype, Dtype

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


def resolve_dtype(dtype: AutoDtype, device: torch.device | str) -> Dtype:
    """Return `dtype`, or for `auto` what is fast on the device.

    This is bf16 on NVIDIA GPUs that compute in it (from the A100 and RTX 30 series on), fp16 on older ones, and fp32 on
    all other devices.
    """
    if dtype != "auto":
        return dtype
    device = torch.device(device)
    if device.type != "cuda":
        return "fp32"
    with torch.cuda.device(device):
        return "bf16" if torch.cuda.is_bf16_supported(including_emulation=False) else "fp16"


def cpu_has_bf16() -> bool:
    """Whether this processor has instructions for bf16. Without them, matrix products take 20 to 80 times as long as in
    fp32."""
    return torch.backends.mkldnn.is_available() and bool(torch.ops.mkldnn._is_mkldnn_bf16_supported())
