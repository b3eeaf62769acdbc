"""GPUs that a run can be planned for, and the one of this machine."""

from __future__ import annotations

import math
from dataclasses import dataclass

import psutil

from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import suggest_name


@dataclass(frozen=True, kw_only=True)
class GpuSpec:
    """A GPU, with its rates for dense products in bf16 and for reading and writing its memory."""

    name: str
    memory: float
    """Bytes."""
    flops_per_s: float
    bytes_per_s: float
    source: str
    host_memory: float = math.inf
    """Bytes of RAM of its machine, if that is known."""


GPU_SPECS = {  # from the makers' data sheets: GB, TFLOP/s with sums in fp32, GB/s
    "RTX 3060": (12, 25.5, 360),
    "RTX 3090": (24, 71, 936),
    "RTX 4070 Ti SUPER": (16, 88, 672),
    "RTX 4080": (16, 97.5, 717),
    "RTX 4090": (24, 165, 1008),
    "RTX 5090": (32, 209, 1792),
    "RTX A6000": (48, 155, 768),
    "L40S": (48, 362, 864),
    "A100": (80, 312, 2039),
    "H100": (80, 989, 3350),
}
DEFAULT_GPU = "RTX 4090"
MATRIX_SIZES = (256, 1024, 4096)
MIN_PRODUCT_S = 2e-3  # a product that takes this long is large enough to measure, so slow devices stop early


def find_gpu(name: str) -> GpuSpec:
    """Return the card of this name, `rtx4090` for example. Raises ConfigError if it is not in CARDS."""
    plain = {known.replace(" ", "").lower(): known for known in GPU_SPECS}
    found = plain.get(name.replace(" ", "").lower())
    if found is None:
        raise ConfigError(
            f"--gpu {name!r} is not known{suggest_name(name, GPU_SPECS)} (choose from {', '.join(GPU_SPECS)})"
        )
    gigabytes, operations, moved = GPU_SPECS[found]
    return GpuSpec(
        name=f"an {found}",
        memory=gigabytes * 1e9,
        flops_per_s=operations * 1e12,
        bytes_per_s=moved * 1e9,
        source="the data sheet of the card",
    )


def detect_local_gpu(device: str) -> GpuSpec | None:
    """Return the GPU of this machine, or None if it has none. Takes a moment to measure.

    Args:
        device: `model.device`. Unless it names one of this machine's GPUs, the current one is measured.
    """
    import torch

    if not torch.cuda.is_available():
        return None
    gpus = [f"cuda:{index}" for index in range(torch.cuda.device_count())]
    with torch.cuda.device(device if device in gpus else torch.cuda.current_device()):
        return _measure_current_gpu()


def _measure_current_gpu() -> GpuSpec:
    import torch
    from torch.utils.benchmark import Timer

    from raftdiff.runtime.precision import DTYPES, resolve_dtype

    generator = torch.Generator("cuda")  # the caller's random state stays as it is
    dtype = DTYPES[resolve_dtype("auto", "cuda")]
    for size in MATRIX_SIZES:
        a = torch.randn(size, size, device="cuda", dtype=dtype, generator=generator)
        product = Timer("a @ a", globals={"a": a}).timeit(10).median
        if product > MIN_PRODUCT_S:
            break
    copy = Timer("a.clone()", globals={"a": a}).timeit(10).median
    return GpuSpec(
        name=f"this {torch.cuda.get_device_name()}",
        memory=torch.cuda.get_device_properties(a.device).total_memory,
        flops_per_s=2 * len(a) ** 3 / product,
        bytes_per_s=2 * a.nbytes / copy,
        source="matrix products and copies measured on the card",
        host_memory=psutil.virtual_memory().total,
    )
