"""Build the simulated CUDA runtime, and the environment in which a process sees its GPUs.

This module does not import torch: the runtime has to be loaded before torch is.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[2]
CACHE = ROOT / ".cache" / "simulated-gpu"
RUNTIME_SOURCE = Path(__file__).with_name("runtime.c")

# torch and bitsandbytes load these plugins when they are imported, so child processes see the GPUs as well.
ENTRY_POINTS = """\
[torch.backends]
simulated_gpu = tools.simulated_gpu.kernels:install

[bitsandbytes.backends]
simulated_gpu = tools.simulated_gpu.kernels:install_bitsandbytes
"""


@dataclass(frozen=True, kw_only=True)
class Machine:
    """The simulated hardware.

    Attributes:
        gpu_count: Number of GPUs, at most 8.
        gpu_memory_gib: Memory of each GPU in GiB. A GPU that is sold as "24 GB" has 24 GiB.
        capability: CUDA compute capability: 8.9 for an RTX 4090, 7.5 for a T4, which has no bf16.
        overhead_gb: Memory of each GPU that the driver and the workspaces of cuDNN and cuBLAS take, in GB.
        max_pinned_gb: Host memory that can be pinned, in GB. WSL limits it.
    """

    gpu_count: int = 2
    gpu_memory_gib: float = 24
    capability: float = 8.9
    overhead_gb: float = 1.0
    max_pinned_gb: float = 1e6


def build_environment(machine: Machine) -> dict[str, str]:
    """Return the environment variables of a Python process that runs on `machine`.

    Raises:
        SystemExit: The simulation cannot run on this system.
    """
    folder = _build_runtime()
    python_path = [str(folder), str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = dict(os.environ)
    environment.pop("CUDA_VISIBLE_DEVICES", None)
    return environment | {
        "LD_PRELOAD": str(folder / "libcuda.so.1"),
        "PYTHONPATH": os.pathsep.join(python_path),
        "TORCH_DISABLE_NATIVE_JIT": "1",  # torch would replace some of our kernels with Triton's
        "SIMULATED_GPU_COUNT": str(machine.gpu_count),
        "SIMULATED_GPU_BYTES": str(machine.gpu_memory_gib * 2**30),
        "SIMULATED_GPU_CAPABILITY": str(round(10 * machine.capability)),
        "SIMULATED_GPU_OVERHEAD_BYTES": str(machine.overhead_gb * 1e9),
        "SIMULATED_GPU_MAX_PINNED_BYTES": str(machine.max_pinned_gb * 1e9),
    }


def _build_runtime() -> Path:
    """Compile runtime.c against the headers of torch's CUDA build, once. Returns the folder of the library."""
    inputs = RUNTIME_SOURCE.read_text(encoding="utf-8") + ENTRY_POINTS + version("torch")
    folder = CACHE / f"runtime-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"
    if folder.exists():
        return folder

    torch_spec = find_spec("torch")
    assert torch_spec is not None and torch_spec.origin is not None
    site_packages = Path(torch_spec.origin).parents[1]
    include_folders = [*site_packages.glob("nvidia/cu*/include"), *site_packages.glob("triton/backends/nvidia/include")]
    if sys.platform != "linux" or not include_folders or not shutil.which("cc"):
        raise SystemExit("the simulated GPU needs Linux, a C compiler (cc) and the CUDA build of torch")

    CACHE.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=CACHE) as scratch:
        build = Path(scratch, "build")
        metadata = build / "simulated_gpu-0.dist-info"
        metadata.mkdir(parents=True)
        (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: simulated_gpu\nVersion: 0\n")
        (metadata / "entry_points.txt").write_text(ENTRY_POINTS)
        flags = ["-O1", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", *(f"-I{path}" for path in include_folders)]
        subprocess.run(["cc", *flags, RUNTIME_SOURCE, "-o", build / "libcuda.so.1"], check=True)
        try:
            build.rename(folder)
        except OSError:
            if not folder.exists():  # otherwise another process built it first
                raise
    return folder
