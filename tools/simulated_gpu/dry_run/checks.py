"""The scenarios of `make dry-run`, and the conditions under which they fail."""

from __future__ import annotations

import re
from collections.abc import Sequence

from raftdiff.config.loading import load_preset
from raftdiff.config.schema import TrainingConfig
from tools.simulated_gpu.environment import ROOT

from .notebook import NOTEBOOK_PATH
from .runner import Measurement, Runner, shorten
from .usage import Usage

README_EXAMPLE = "readme"
README_SHORTCUTS = {
    "reward=": (
        'rounds=2, sampling={"samples_per_prompt": 4}, '
        'evaluation={"seeds_per_prompt": 2, "other_prompts": ["a feather"]}, reward='
    ),
    '"packaged:train"': '["a lighthouse at dawn", "a fox in the snow", "a bowl of oranges"]',
    '"packaged:held-out"': '["a sailing boat on a lake", "an old market street"]',
}
NOTEBOOK = "notebook"
SDXL_GRADIENTS = "sdxl-gradients"
MAX_HOST_BYTES = 11e9  # without memory-mapped files
# Encoded prompts are cached in host memory, up to a limit that short rounds do not reach.
MAX_GROWTH = Usage(gpu=10_000_000, host=100_000_000)


def get_target_gpu(name: str) -> str:
    """Return the GPU that a scenario must fit: 12 GB for SD 1.5, SDXL and Anima, and 16 GB for the others."""
    if name == NOTEBOOK:
        return "T4"
    if name == SDXL_GRADIENTS:
        return "RTX 4080"
    return "RTX 3060" if name.startswith((README_EXAMPLE, "sd15-", "sdxl-", "anima")) else "RTX 4080"


def run_scenario(name: str, runner: Runner) -> list[Measurement]:
    """Run a preset, `sdxl-taste` with reward gradients, the notebook for a T4, or README's Python example.

    Raises:
        CommandError: One of its commands failed.
    """
    if name == README_EXAMPLE:
        return _run_readme_example(runner)
    if name == NOTEBOOK:
        return runner.run([str(NOTEBOOK_PATH)])
    if name == SDXL_GRADIENTS:
        return _run_sdxl_with_gradients(runner)
    run_folder = f"runs/{name}"
    options = shorten(load_preset(name), runner.folder)
    return runner.run(
        ["train", "--preset", name, "--rounds=2", "--training.steps=1", *options],
        ["resume", run_folder, "--rounds=3"],
        ["export", run_folder, "--format=kohya"],
    )


def _run_sdxl_with_gradients(runner: Runner) -> list[Measurement]:
    """Train `sdxl-taste` with the options that docs/gpu.md gives for reward gradients on a small GPU."""
    config = load_preset("sdxl-taste").model_copy(update={"training": TrainingConfig(micro_batch_size=1)})
    options = ["--algorithm=reward-gradient", "--model.vae_tiling=true", "--training.micro_batch_size=1"]
    options += shorten(config, runner.folder)
    return runner.run(["train", "--preset=sdxl-taste", "--rounds=2", "--training.steps=1", *options])


def _run_readme_example(runner: Runner) -> list[Measurement]:
    """Run README's Python example for two rounds of few prompts."""
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    (python_code,) = re.findall(r"```python\n([^`]*)```", readme)
    for full, short in README_SHORTCUTS.items():
        assert full in python_code, f"README's Python example no longer has {full}"
        python_code = python_code.replace(full, short)
    (runner.folder / "example.py").write_text(python_code, encoding="utf-8")
    return runner.run(["example.py"], ["plan", "runs/align/config.yaml"])


def overall_peak(measurements: Sequence[Measurement]) -> Usage:
    """Return the peak usage of several commands."""
    return Usage.max(measurement.peak for measurement in measurements)


def planned_peak(measurements: Sequence[Measurement]) -> Usage:
    """Return the peak that the first of these commands to make a plan has planned."""
    return next(measurement.planned for measurement in measurements if measurement.planned is not None)


def find_problems(measurements: Sequence[Measurement]) -> list[str]:
    """Describe what is wrong with the memory usage of a scenario, one line each."""
    problems = []
    if count := sum(measurement.num_out_of_memory for measurement in measurements):
        problems.append(f"ran out of GPU memory {count} times")

    peak = overall_peak(measurements)
    if peak.host > MAX_HOST_BYTES:
        problems.append(f"host memory peaks at {peak.host / 1e9:.1f} GB, above the limit of {MAX_HOST_BYTES / 1e9:g}")
    planned = planned_peak(measurements)
    first_round, *_, last_round = measurements[0].after_training
    for memory, label in (("gpu", "GPU memory"), ("host", "host memory")):
        peak_bytes = getattr(peak, memory)
        planned_bytes = getattr(planned, memory)
        if peak_bytes > planned_bytes:
            problems.append(
                f"{label} peaks at {peak_bytes / 1e9:.2f} GB, but `plan` estimates {planned_bytes / 1e9:.2f}"
            )
        growth = getattr(last_round, memory) - getattr(first_round, memory)
        if growth > getattr(MAX_GROWTH, memory):
            problems.append(f"{label} grows by {growth / 1e6:.0f} MB between rounds")
    return problems
