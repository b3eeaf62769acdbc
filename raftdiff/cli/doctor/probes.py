"""Import packages, and try the parts of them that raftdiff needs.

A broken package can end the process that imports it, so `probe_packages` runs this module as a program.
"""

from __future__ import annotations

import importlib
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from raftdiff.core.errors import RaftdiffError
from raftdiff.runtime.devices.xformers_setup import prepare_xformers
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.startup import freeze_imported_objects

PACKAGES = (
    "torch",
    "torchvision",
    "diffusers",
    "transformers",
    "peft",
    "accelerate",
    "open-clip-torch",
    "xformers",
    "flash-attn",
    "bitsandbytes",
    "prodigyopt",
    "torchao",
    "gradio",
    "wandb",
)
PROBE_TIMEOUT_S = 300  # the first import after an installation compiles a lot
MAX_ERROR_LENGTH = 300


ProbeResult = dict[str, Any]
"""The JSON-serializable result of probing one package."""


def probe_packages(names: Sequence[str]) -> dict[str, ProbeResult]:
    """Import packages in another process. If a package ends that process, a new one continues with the next package.

    Returns:
        For each package `{"error": ...}`, or the result of its function in PROBES.
    """
    results: dict[str, ProbeResult] = {}
    while missing := [name for name in names if name not in results]:
        command = [sys.executable, "-m", "raftdiff.cli.doctor.probes", *missing]
        try:
            process = subprocess.run(
                command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, timeout=PROBE_TIMEOUT_S
            )
            output = process.stdout
            failure = f"the process ended with code {process.returncode}"
        except subprocess.TimeoutExpired as timeout:
            output = (timeout.stdout or b"").decode()
            failure = f"not finished after {PROBE_TIMEOUT_S} s"
        lines = [json.loads(line) for line in output.splitlines()]
        results |= dict(zip(missing, lines, strict=False))
        if len(lines) < len(missing):
            failed_package = missing[len(lines)]
            results[failed_package] = {"error": failure}
    return results


def get_import_name(package: str) -> str:
    """Return the name by which a package of PACKAGES is imported: `open_clip` for `open-clip-torch`."""
    return package.removesuffix("-torch").replace("-", "_")


@freeze_imported_objects()
@block_hub_kernels()
def _main(names: Sequence[str]) -> None:
    """Print one line of JSON for each package. Anything that the packages print goes to standard error."""
    with os.fdopen(os.dup(1), "w", encoding="utf-8") as out:
        os.dup2(2, 1)
        for name in names:
            try:
                importlib.import_module(get_import_name(name))
                result = PROBES[name]() if name in PROBES else {}
            except Exception as error:  # a package may raise anything
                cause = _find_root_cause(error)
                message = f"{type(cause).__name__}: {cause}"
                one_line = " ".join(message.split())
                result = {"error": one_line[:MAX_ERROR_LENGTH]}
            print(json.dumps(result), file=out, flush=True)


def _find_root_cause(error: BaseException) -> BaseException:
    """Return the error that started a chain. Packages that import lazily wrap it in their own errors."""
    while error.__cause__ is not None:
        error = error.__cause__
    return error


def _probe_torch() -> ProbeResult:
    import torch

    gpus = []
    for index in range(torch.cuda.device_count() if torch.cuda.is_available() else 0):
        free, total = torch.cuda.mem_get_info(index)
        with torch.cuda.device(index):
            bf16 = torch.cuda.is_bf16_supported(including_emulation=False)
        capability = ".".join(map(str, torch.cuda.get_device_capability(index)))
        name = torch.cuda.get_device_name(index)
        gpus.append({"name": name, "free": free, "total": total, "capability": capability, "bf16": bf16})
    return {
        "cuda": torch.version.cuda or torch.version.hip,
        "gpus": gpus,
        "mps": torch.backends.mps.is_available(),
        "attention": _list_attention_backends(gpus),
    }


def _list_attention_backends(gpus: Sequence[ProbeResult]) -> list[str]:
    """Try torch's attention backends on the first GPU, or on the CPU if there is none. Return those that work."""
    import torch
    from torch.nn.attention import SDPBackend, sdpa_kernel

    backends = {
        "flash": SDPBackend.FLASH_ATTENTION,
        "memory-efficient": SDPBackend.EFFICIENT_ATTENTION,
        "cudnn": SDPBackend.CUDNN_ATTENTION,
        "math": SDPBackend.MATH,
    }
    device = "cpu"
    dtype = torch.float32
    if gpus:
        device = "cuda"
        dtype = torch.bfloat16 if gpus[0]["bf16"] else torch.float16
    else:
        # These exist only for GPUs, and under Wine the attempt ends the process.
        del backends["memory-efficient"], backends["cudnn"]
    working = []
    for name, backend in backends.items():
        try:
            query = torch.ones(1, 2, 64, 64, device=device, dtype=dtype)
            with sdpa_kernel(backend):
                torch.nn.functional.scaled_dot_product_attention(query, query, query).sum().item()
            working.append(name)
        except RuntimeError:  # the device has no such backend, or no kernel for it
            continue
    return working


def _probe_torchvision() -> ProbeResult:
    import torch

    torch.ops.torchvision.nms(torch.tensor([[0.0, 0.0, 1.0, 1.0]]), torch.ones(1), 0.5)
    return {}


def _probe_xformers() -> ProbeResult:
    import torch

    from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype

    importlib.import_module("xformers.ops")  # if this fails, so does diffusers
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    try:
        prepare_xformers(device, DTYPES[resolve_dtype("auto", device)])
    except RaftdiffError as error:
        return {"attention_error": str(error)}
    return {"attention_error": None}


def _probe_hub() -> ProbeResult:
    from huggingface_hub import constants

    return {"offline": bool(constants.HF_HUB_OFFLINE), "cache": str(constants.HF_HUB_CACHE)}


PROBES = {
    "torch": _probe_torch,
    "torchvision": _probe_torchvision,
    "xformers": _probe_xformers,
    "huggingface_hub": _probe_hub,
}


if __name__ == "__main__":
    _main(sys.argv[1:])
