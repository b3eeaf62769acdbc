"""Measure raftdiff on this GPU, and write gpu-check.json, which you can attach to an issue.

    python -m benchmarks.gpu_check                                       # all parts
    python -m benchmarks.gpu_check rounds:sdxl-taste bare:sdxl-taste
    python -m benchmarks.gpu_check rounds:sdxl-taste --cap-gb 12 --prompts.per_round=4

    rounds:PRESET     the first rounds of `raftdiff train`: time, utilization and memory by stage, beside the plan
    bare:PRESET       the same passes in plain diffusers, eager and compiled
    gradients:PRESET  the LoRA's gradient in 16 bits beside that in fp32, with sdpa, with xformers, and compiled
    learning:MODEL    whether the toy `unet` or `transformer` learns in 16 bits
    text:llama8b      generation and training of a language model, beside transformers

Large models have their full size and random weights, so nothing is downloaded. Each part has its own process and time
limit. Its figures are saved as they come, beside those of earlier commands. Options of the form --name=value that are
not listed below change the settings of the presets, as in `raftdiff train`.
"""

from __future__ import annotations

import argparse
import multiprocessing
import sys
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from raftdiff.core.errors import ConfigError, RaftdiffError
from raftdiff.runtime.processes.programs import run_program

from .part import PRESET_KINDS, TARGETS, Part
from .worker import measure_part

ALL_PARTS = [f"{kind}:{target}" for kind, targets in TARGETS.items() for target in targets]


def main() -> None:
    args, settings = _build_parser().parse_known_args()
    parts = [_parse_part(name, settings, args) for name in args.parts or ALL_PARTS]
    _ballast = None if args.cap_gb is None else _occupy_memory(args.cap_gb)
    failed = [part.name for part in parts if not run_part(part, args.limit_s, args.weights)]
    print(f"\nwrote {args.json}")
    if failed:
        raise RaftdiffError(f"these parts did not finish: {', '.join(failed)}")


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.gpu_check",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"default: {' '.join(ALL_PARTS)}")
    parser.add_argument("--json", type=Path, default=Path("gpu-check.json"), help="the report (default: %(default)s)")
    parser.add_argument("--timed-rounds", type=int, default=2, help="the first also compiles (default: %(default)s)")
    parser.add_argument("--cap-gb", type=float, help="leave only this much GPU memory free, as on a smaller GPU")
    parser.add_argument("--trace", type=Path, help="a folder for the profiler's trace of one more round")
    parser.add_argument("--limit-s", type=float, default=570, help="the time limit of a part (default: %(default)s)")
    parser.add_argument("--weights", type=Path, help="a folder in which to keep the random weights for later commands")
    return parser


def _parse_part(name: str, settings: list[str], args: argparse.Namespace) -> Part:
    """Describe a part, and check its name and settings before any part takes time."""
    kind, _, target = name.partition(":")
    if name not in ALL_PARTS and not (kind == "rounds" and target):
        raise ConfigError(f"there is no part {name!r}; choose rounds:PRESET, or from {', '.join(ALL_PARTS)}")
    part = Part(
        kind=kind,
        target=target,
        settings=tuple(settings) if kind in PRESET_KINDS else (),
        cap_gb=args.cap_gb,
        num_rounds=args.timed_rounds,
        trace_folder=args.trace,
        report_path=args.json,
    )
    if kind in PRESET_KINDS:
        part.load_config()
    return part


def _occupy_memory(cap_gb: float) -> object:
    """Return a tensor that takes all free GPU memory but `cap_gb`, which must also hold the part's CUDA context."""
    import torch

    free_bytes, _ = torch.cuda.mem_get_info()
    if cap_gb * 1e9 > free_bytes:
        raise ConfigError(f"--cap-gb: only {free_bytes / 1e9:.1f} GB are free")
    return torch.empty(free_bytes - round(cap_gb * 1e9), dtype=torch.uint8, device="cuda")


def run_part(part: Part, limit_s: float, weights_folder: Path | None) -> bool:
    """Measure a part in a new process, and return whether it has finished."""
    print(f"\n== {part.name}", flush=True)
    part.reset()
    with TemporaryDirectory(prefix="gpu-check-") as scratch:
        hf_home = (weights_folder or Path(scratch)) / "random-weights"
        part = replace(part, output=Path(scratch))
        process = multiprocessing.get_context("spawn").Process(target=measure_part, args=(part, hf_home))
        process.start()
        process.join(limit_s)
        failure = f"not finished after {limit_s:g} s" if process.is_alive() else f"exit code {process.exitcode}"
        process.kill()
        process.join()
    figures = part.read()
    if not figures["finished"]:
        failure = figures.get("failure", failure)
        part.save(failure=failure)
        print(f"{part.name} failed: {failure}", flush=True)
    return figures["finished"]


if __name__ == "__main__":
    sys.exit(run_program(main))
