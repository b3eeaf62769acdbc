"""The specifications of known GPUs, and a short benchmark of this machine's GPU."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, replace

import psutil

from raftdiff.core.errors import ConfigError
from raftdiff.core.suggestions import suggest_name


@dataclass(frozen=True, kw_only=True)
class GpuSpec:
    """The memory and the peak rates of a GPU."""

    name: str
    """As a sentence names it, such as `an RTX 4090`."""
    memory: float
    """Bytes. Of this machine's GPU, only those that are free."""
    flops_per_s: float
    """Throughput of dense 16-bit matrix multiplications."""
    bytes_per_s: float
    """Memory bandwidth."""
    efficiency: float
    """The fraction of both rates that a pipeline reaches."""
    source: str
    """Where the rates come from."""
    host_memory: float = math.inf
    """Bytes of RAM of its machine, if that is known."""
    has_bf16: bool = True
    """Whether it computes in bf16 without emulation. Otherwise the dtype `auto` is fp16."""

    @property
    def fp32_flops_per_s(self) -> float:
        """Throughput in fp32: half with TF32, which came with bf16, and otherwise an eighth, as on a T4."""
        return self.flops_per_s / (2 if self.has_bf16 else 8)


GPU_SPECS = {  # from NVIDIA's data sheets: GB, TFLOP/s with fp32 accumulation, GB/s
    "RTX 3060": (12, 25.5, 360),
    "RTX 3090": (24, 71, 936),
    "RTX 4070 Ti SUPER": (16, 88, 672),
    "RTX 4080": (16, 97.5, 717),
    "RTX 4090": (24, 165, 1008),
    "RTX 5090": (32, 209, 1792),
    "RTX A6000": (48, 155, 768),
    "T4": (16, 65, 320),
    "L40S": (48, 362, 864),
    "A100": (80, 312, 2039),
    "H100": (80, 989, 3350),
    "H200": (141, 989, 4800),
    "B200": (180, 2250, 7700),
}
GEFORCE_GPUS = ("RTX 3060", "RTX 3090", "RTX 4070 Ti SUPER", "RTX 4080", "RTX 4090", "RTX 5090")
GPUS_WITHOUT_BF16 = ("T4",)
SUSTAINED_EFFICIENCY = 0.95
"""For rates that a GPU sustains: measured ones, and those of GeForce GPUs, which run fp32 accumulation at half rate.
Published times of SDXL and FLUX.1 on an RTX 4090 give 0.89 to 1.04 (docs/gpu.md#how-times-are-computed)."""
FITTED_EFFICIENCIES = dict.fromkeys(GEFORCE_GPUS, SUSTAINED_EFFICIENCY) | {"T4": 0.28}
"""A T4 is limited to 70 W and has no FlashAttention. Its value is fitted to a published time of SD 1.5."""
PEAK_EFFICIENCY = 0.7
"""For the data sheets of the other GPUs. It matches the passes of an H200 (docs/gpu.md#measured-on-an-h200)."""
DEFAULT_GPU = "RTX 4090"
MATRIX_SIZES = (256, 1024, 4096)
MIN_BENCHMARK_BYTES = 1e9
MIN_MATMUL_S = 2e-3  # a matmul that takes this long is large enough to measure, so slow devices stop early


def find_gpu(name: str) -> GpuSpec:
    """Look up a GPU in `GPU_SPECS`.

    Args:
        name: such as `RTX 4090` or `rtx4090`. Case and spaces are ignored.

    Raises:
        ConfigError: the GPU is unknown.
    """
    names = {spec_name.replace(" ", "").lower(): spec_name for spec_name in GPU_SPECS}
    canonical_name = names.get(name.replace(" ", "").lower())
    if canonical_name is None:
        raise ConfigError(
            f"--gpu {name!r} is not known{suggest_name(name, GPU_SPECS)} (choose from {', '.join(GPU_SPECS)})"
        )
    gigabytes, teraflops, gigabytes_per_s = GPU_SPECS[canonical_name]
    article = "a" if canonical_name in ("T4", "B200") else "an"
    return GpuSpec(
        name=f"{article} {canonical_name}",
        memory=gigabytes * 1e9,
        flops_per_s=teraflops * 1e12,
        bytes_per_s=gigabytes_per_s * 1e9,
        efficiency=FITTED_EFFICIENCIES.get(canonical_name, PEAK_EFFICIENCY),
        source="the data sheet of the GPU",
        has_bf16=canonical_name not in GPUS_WITHOUT_BF16,
    )


def match_gpu_name(device_name: str) -> str | None:
    """Return the key of `GPU_SPECS` within a CUDA device name, or None.

    Example:
        >>> match_gpu_name("NVIDIA A100-SXM4-80GB"), match_gpu_name("NVIDIA RTX A1000")
        ('A100', None)
    """
    return next((name for name in GPU_SPECS if re.search(rf"\b{name}\b", device_name)), None)


def detect_local_gpu(device: str, *, loaded_bytes: float = 0) -> GpuSpec | None:
    """Benchmark this machine's GPU with a few matrix multiplications and copies.

    Args:
        device: `model.device`. Unless it names one of this machine's GPUs, the current one is measured.
        loaded_bytes: as in `get_available_memory`.

    Returns:
        Its specification, or None without a CUDA device.
    """
    import torch

    if not torch.cuda.is_available():
        return None
    gpus = [f"cuda:{index}" for index in range(torch.cuda.device_count())]
    with torch.cuda.device(device if device in gpus else torch.cuda.current_device()):
        return _measure_current_gpu(loaded_bytes)


def _measure_current_gpu(loaded_bytes: float) -> GpuSpec:
    import torch
    from torch.utils.benchmark import Timer

    from raftdiff.runtime.devices.gpu_memory import get_available_memory
    from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype

    name = f"this {torch.cuda.get_device_name()}"
    memory = get_available_memory(torch.device("cuda"), loaded_bytes=loaded_bytes)
    host_memory = psutil.virtual_memory().total
    # A short matmul shows neither a T4's power limit nor its slow attention. A full GPU has no room for one.
    if match_gpu_name(name) == "T4" or memory < MIN_BENCHMARK_BYTES:
        return replace(find_gpu("T4"), name=name, memory=memory, host_memory=host_memory)

    generator = torch.Generator("cuda")  # the caller's random state stays as it is
    dtype = DTYPES[resolve_dtype("auto", "cuda")]
    for size in MATRIX_SIZES:
        matrix = torch.randn(size, size, device="cuda", dtype=dtype, generator=generator)
        matmul_s = Timer("matrix @ matrix", globals={"matrix": matrix}).timeit(10).median
        if matmul_s > MIN_MATMUL_S:
            break
    copy_s = Timer("matrix.clone()", globals={"matrix": matrix}).timeit(10).median
    return GpuSpec(
        name=name,
        memory=memory,
        flops_per_s=2 * len(matrix) ** 3 / matmul_s,
        bytes_per_s=2 * matrix.nbytes / copy_s,
        efficiency=SUSTAINED_EFFICIENCY,
        source="a short benchmark of the GPU",
        host_memory=host_memory,
        has_bf16=dtype == torch.bfloat16,
    )
