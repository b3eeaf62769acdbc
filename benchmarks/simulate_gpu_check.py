"""Simulate the peak memory of the workloads of `make gpu-check`, which reports it beside its measurements.

Run both commands after changing a workload. They update docs/results/gpu-check-simulated.json for bf16 and fp16:

    python -m tools.simulated_gpu --gpu-memory-gib 80 benchmarks.simulate_gpu_check
    python -m tools.simulated_gpu --gpu-memory-gib 80 --capability 7.5 benchmarks.simulate_gpu_check
"""

from __future__ import annotations

import json
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from uuid import uuid4

import torch

from tools.simulated_gpu.dry_run import shape_kernels
from tools.simulated_gpu.dry_run.networks import NetworkInterceptor

from . import gpu_check


def simulate_model(model: str) -> dict[str, dict[str, float]]:
    """Return the `peak_gb` of each stage. This patches torch for the rest of the process."""
    shape_kernels.install()
    # The interceptor skips passes that repeat within a stage. A new name for each call makes it run all of them.
    NetworkInterceptor(current_stage=lambda: uuid4().hex).install()
    with shape_kernels.skip_weight_values():
        policy = gpu_check.make_policy(model, tiny=False)
    peaks = {}
    for stage, _, functions in gpu_check.prepare_stages(model, policy, tiny=False):
        _, peak_gb = gpu_check.measure_call(functions["ours"])
        peaks[stage] = {"peak_gb": round(peak_gb, 2)}
    print(model, peaks, flush=True)
    return peaks


def main() -> None:
    if not gpu_check.IS_SIMULATED:
        raise SystemExit(__doc__)
    torch.cuda._is_in_bad_fork = lambda: False  # unlike a real driver, the simulated one survives a fork
    results = json.loads(gpu_check.SIMULATED_PEAKS.read_text(encoding="utf-8"))
    for model in gpu_check.WORKLOADS:
        with ProcessPoolExecutor(1, mp_context=get_context("fork")) as pool:
            results[gpu_check.DTYPE][model] = pool.submit(simulate_model, model).result()
        gpu_check.SIMULATED_PEAKS.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
