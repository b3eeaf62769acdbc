"""Simulate the figures in the tables of docs/gpu.md, and write them to docs/results/dry-run.json.

    .venv/bin/python -m tools.simulated_gpu.dry_run.tables && .venv/bin/python -m tools.docs.make_plans

It takes about 35 runs, and over half an hour on two cores. With names of presets or models, it updates only those.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import dump_config, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.planning.estimate import estimate_resources
from raftdiff.planning.gpus import find_gpu
from tools.simulated_gpu.environment import ROOT

from .checks import find_problems, get_target_gpu, overall_peak, run_scenario
from .hub import write_hub
from .runner import CommandError, Measurement, Runner, large_presets, shorten

RESULTS = ROOT / "docs" / "results" / "dry-run.json"
GPUS = ("RTX 3060", "RTX 4080", "RTX 4090", "L40S")  # with 12, 16, 24 and 48 GB
IMAGE_SIDES = {
    "stable-diffusion-v1-5/stable-diffusion-v1-5": 512,
    "stabilityai/stable-diffusion-xl-base-1.0": 1024,
    "stabilityai/stable-diffusion-3.5-medium": 1024,
    "black-forest-labs/FLUX.1-dev": 1024,
    "Tongyi-MAI/Z-Image": 1024,
    "Qwen/Qwen-Image": 1024,
}
"""The models that are tried on every GPU, with the size of their images in pixels."""
# The optimizer's state exists only from the second step on.
TWO_STEPS = ("--rounds=1", "--training.steps=2", "--training.epochs=16")


def train_briefly(config: RunConfig, gpu: str, scratch: Path) -> Measurement | None:
    """Train for two steps on a simulated GPU. Returns None if the run does not fit, even with smaller batches.

    Raises:
        CommandError: The run failed for another reason.
    """
    runner = Runner(folder=Path(mkdtemp(dir=scratch)), hf_home=scratch, gpu=gpu)
    (runner.folder / "run.yaml").write_text(dump_config(config), encoding="utf-8")
    try:
        return runner.run(["train", "run.yaml", *shorten(config, runner.folder), *TWO_STEPS])[0]
    except CommandError as error:
        if not error.is_out_of_memory:
            raise
        return None


def simulate_preset(name: str, scratch: Path) -> dict[str, Any]:
    """Return the peaks of a preset's dry run, on the GPU that it must fit."""
    gpu = get_target_gpu(name)
    measurements = run_scenario(name, Runner(folder=Path(mkdtemp(dir=scratch)), hf_home=scratch, gpu=gpu))
    problems = find_problems(measurements)
    assert not problems, f"{name} on an {gpu}: {'; '.join(problems)}"
    peak = overall_peak(measurements)
    result = {"gpu_gb": round(peak.gpu / 1e9, 1), "host_gb": round(peak.host / 1e9, 1), "smallest_gpu": gpu}
    print(name, result, flush=True)
    return result


def low_memory_config(path: str, quantization: str | None = None, batch_size: int = 1) -> RunConfig:
    """Return a run with gradient checkpointing and offloaded components."""
    side = IMAGE_SIDES[path]
    model = {"path": path, "height": side, "width": side, "quantization": quantization}
    settings = {
        "model": model | {"gradient_checkpointing": True, "offload": "components"},
        "prompts": "packaged:train",
        "rewards": ["clip"],
        "sampling": {"batch_size": batch_size, "samples_per_prompt": 4, "num_inference_steps": 4},
        "training": {"batch_size": batch_size, "micro_batch_size": batch_size, "epochs": 16},
    }
    return resolve(parse_config(settings, where=path))


def planned_peaks(path: str) -> Iterator[tuple[str | None, int, float]]:
    """Yield each quantization and batch size with its planned peak in bytes, the most precise and largest first."""
    config = low_memory_config(path)
    unquantized = estimate_resources(config, build_algorithm(config))
    assert unquantized is not None
    for quantization in (None, "int8", "nf4"):
        estimate = replace(unquantized, config=low_memory_config(path, quantization))
        for batch_size in (8, 4, 2, 1):
            yield quantization, batch_size, max(estimate.memory(0, batch_size).values())


def simulate_model(path: str, candidates: list[tuple[str | None, int, float]], scratch: Path) -> dict[str, Any]:
    """For each GPU, find the first candidate that is planned to fit and then never runs out of memory."""
    results: dict[str, Any] = dict.fromkeys(GPUS)
    passed: dict[tuple[str | None, int], dict[str, Any]] = {}  # what fits a GPU also fits the larger ones
    for gpu in GPUS:
        for quantization, batch_size, planned_bytes in candidates:
            if planned_bytes > find_gpu(gpu).memory:
                continue
            if (quantization, batch_size) not in passed:
                measurement = train_briefly(low_memory_config(path, quantization, batch_size), gpu, scratch)
                if measurement is None or measurement.num_out_of_memory:
                    print(path, gpu, quantization, batch_size, "runs out of memory", flush=True)
                    continue
                passed[quantization, batch_size] = {
                    "weights": quantization or "bf16",
                    "batch_size": batch_size,
                    "host_gb": round(measurement.peak.host / 1e9, 1),
                }
            results[gpu] = passed[quantization, batch_size]
            break
        print(path, gpu, results[gpu], flush=True)
    return {"pixels": IMAGE_SIDES[path], "gpus": results}


def main() -> None:
    available = [*large_presets(), *IMAGE_SIDES]
    parser = argparse.ArgumentParser(prog="python -m tools.simulated_gpu.dry_run.tables", description=__doc__)
    parser.add_argument("names", nargs="*", default=available, metavar="NAME", help="presets and models (default: all)")
    parser.add_argument("--jobs", type=int, default=2, help="runs at once")
    args = parser.parse_args()
    if unknown := set(args.names) - set(available):
        parser.error(f"there is no preset or model {min(unknown)}; choose from {', '.join(available)}")
    paths = [name for name in args.names if name in IMAGE_SIDES]
    preset_names = [name for name in args.names if name not in IMAGE_SIDES]

    results = json.loads(RESULTS.read_text(encoding="utf-8"))
    with TemporaryDirectory(prefix="raftdiff-dry-run-") as folder, ThreadPoolExecutor(args.jobs) as pool:
        scratch = Path(folder)
        write_hub(scratch / "hub")
        candidates = [list(planned_peaks(path)) for path in paths]  # planning is not thread-safe
        models = pool.map(partial(simulate_model, scratch=scratch), paths, candidates)
        presets = pool.map(partial(simulate_preset, scratch=scratch), preset_names)
        results["models"].update(zip(paths, models, strict=True))
        results["presets"].update(zip(preset_names, presets, strict=True))
    RESULTS.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
    print(f"wrote {RESULTS}")


if __name__ == "__main__":
    main()
