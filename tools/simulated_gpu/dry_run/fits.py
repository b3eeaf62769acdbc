"""Find what fits on each GPU for the table of models in docs/gpu.md, and save it in docs/results/dry-run.json.

    .venv/bin/python -m tools.simulated_gpu.dry_run.fits && .venv/bin/python -m tools.docs.make_plans

It takes about 20 runs. With names of models, it updates only those.
"""

from __future__ import annotations

import argparse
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

from .hub import write_hub
from .results import GPUS, save_row
from .runner import CommandError, Measurement, Runner, shorten

IMAGE_SIDES = {
    "stable-diffusion-v1-5/stable-diffusion-v1-5": 512,
    "stabilityai/stable-diffusion-xl-base-1.0": 1024,
    "stabilityai/stable-diffusion-3.5-medium": 1024,
    "black-forest-labs/FLUX.1-dev": 1024,
    "Tongyi-MAI/Z-Image": 1024,
    "Qwen/Qwen-Image": 1024,
}
"""The models that are tried on every GPU, with the size of their images in pixels."""
# A part of the optimizer's state exists only from the second round on.
TWO_ROUNDS = ("--rounds=2", "--training.steps=1")


def train_briefly(config: RunConfig, gpu: str, scratch: Path) -> Measurement | None:
    """Train for two rounds on a simulated GPU. Returns None if the run does not fit, even with smaller batches.

    Raises:
        CommandError: The run failed for another reason.
    """
    runner = Runner(folder=Path(mkdtemp(dir=scratch)), hf_home=scratch, gpu=gpu)
    (runner.folder / "run.yaml").write_text(dump_config(config), encoding="utf-8")
    try:
        return runner.run(["train", "run.yaml", *shorten(config, runner.folder), *TWO_ROUNDS])[0]
    except CommandError as error:
        if not error.is_out_of_memory:
            raise
        return None


def low_memory_config(path: str, quantization: str | None = None, batch_size: int = 1) -> RunConfig:
    """Return a run with gradient checkpointing and offloaded components."""
    side = IMAGE_SIDES[path]
    model = {"path": path, "height": side, "width": side, "quantization": quantization}
    settings = {
        "model": model | {"gradient_checkpointing": True, "offload": "components"},
        "prompts": "packaged:train",
        "rewards": ["clip"],
        "sampling": {"batch_size": batch_size, "samples_per_prompt": 4, "num_inference_steps": 4},
        # Without the timesteps, a model that takes so few steps would count as distilled, and train with AdamW.
        "training": {"batch_size": batch_size, "micro_batch_size": batch_size, "timesteps": "balanced"},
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


def simulate_model(path: str, candidates: list[tuple[str | None, int, float]], scratch: Path) -> None:
    """For each GPU, save the first candidate that is planned to fit and then never runs out of memory."""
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
    save_row("models", path, {"pixels": IMAGE_SIDES[path], "gpus": results})


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.simulated_gpu.dry_run.fits", description=__doc__)
    parser.add_argument("paths", nargs="*", default=list(IMAGE_SIDES), metavar="MODEL", help="default: all")
    parser.add_argument("--jobs", type=int, default=2, help="runs at once")
    args = parser.parse_args()
    if unknown := set(args.paths) - set(IMAGE_SIDES):
        parser.error(f"there is no model {min(unknown)}; choose from {', '.join(IMAGE_SIDES)}")

    with TemporaryDirectory(prefix="raftdiff-dry-run-") as folder, ThreadPoolExecutor(args.jobs) as pool:
        scratch = Path(folder)
        write_hub(scratch / "hub")
        candidates = [list(planned_peaks(path)) for path in args.paths]  # planning is not thread-safe
        list(pool.map(partial(simulate_model, scratch=scratch), args.paths, candidates))


if __name__ == "__main__":
    main()
