"""Take each preset for a large model through two short rounds, a resume and an export on a simulated GPU."""

from __future__ import annotations

import argparse
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from .checks import (
    NOTEBOOK,
    README_EXAMPLE,
    SDXL_GRADIENTS,
    find_problems,
    get_target_gpu,
    overall_peak,
    planned_peak,
    run_scenario,
)
from .hub import write_hub
from .results import save_row
from .runner import CommandError, Runner, large_presets
from .usage import Usage


def check_scenario(name: str, *, scratch: Path, gpu: str | None, verbose: bool, save: bool) -> bool:
    """Run a scenario and print its result. Returns whether it passed."""
    runner = Runner(folder=scratch / name, hf_home=scratch, gpu=gpu or get_target_gpu(name))
    runner.folder.mkdir()
    start = time.perf_counter()
    try:
        measurements = run_scenario(name, runner)
    except CommandError as error:
        print(f"FAILED {name}:\n{error}", flush=True)
        return False

    problems = find_problems(measurements)
    peak = overall_peak(measurements)
    planned = planned_peak(measurements)
    lines = [
        f"{'FAILED' if problems else 'passed'} {name} on the {runner.gpu} in {time.perf_counter() - start:.0f} s: "
        f"GPU {peak.gpu / 1e9:.1f} GB (planned {planned.gpu / 1e9:.1f}), "
        f"host {peak.host / 1e9:.1f} GB (planned {planned.host / 1e9:.1f})",
        *(f"  {problem}" for problem in problems),
    ]
    if verbose:
        lines.append(runner.log_path.read_text(encoding="utf-8"))
    if problems or verbose:
        for number, measurement in enumerate(measurements, start=1):
            lines += [f"  command {number}, {stage}: {_format(usage)}" for stage, usage in measurement.peaks.items()]
    print("\n".join(lines), flush=True)
    if save and not problems and name in large_presets():
        figures = {"gpu_gb": round(peak.gpu / 1e9, 1), "host_gb": round(peak.host / 1e9, 1)}
        save_row("presets", name, figures | {"smallest_gpu": runner.gpu})
    return not problems


def _format(usage: Usage) -> str:
    return f"GPU {usage.gpu / 1e9:.1f} GB, host {usage.host / 1e9:.1f} GB"


def main() -> int:
    scenarios = [README_EXAMPLE, NOTEBOOK, SDXL_GRADIENTS, *large_presets()]
    parser = argparse.ArgumentParser(prog="python -m tools.simulated_gpu.dry_run", description=__doc__)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"default: {' '.join(scenarios)}")
    target = parser.add_mutually_exclusive_group()
    target.add_argument("--save", action="store_true", help="keep the presets' peaks for the table of docs/gpu.md")
    target.add_argument("--gpu", help="a GPU that `raftdiff plan` knows (default: the one that each must fit)")
    parser.add_argument("--jobs", type=int, default=2, help="scenarios at once; each takes up to 6 GB of RAM")
    parser.add_argument("--verbose", action="store_true", help="print the commands' output and the peak of each stage")
    args = parser.parse_args()
    if unknown := set(args.scenarios) - set(scenarios):
        parser.error(f"there is no scenario {min(unknown)}; choose from {', '.join(scenarios)}")

    print("Dry run on simulated GPUs", flush=True)
    with TemporaryDirectory(prefix="raftdiff-dry-run-") as scratch, ThreadPoolExecutor(args.jobs) as pool:
        write_hub(Path(scratch) / "hub")
        check = partial(check_scenario, scratch=Path(scratch), gpu=args.gpu, verbose=args.verbose, save=args.save)
        results = list(pool.map(check, args.scenarios or scenarios))
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
