"""Run a Python module on simulated GPUs, as in `python -m tools.simulated_gpu pytest -m gpu`."""

from __future__ import annotations

import argparse
import os
import sys

from .environment import Machine, build_environment


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.simulated_gpu", description=__doc__)
    parser.add_argument("--gpu-count", type=int, default=Machine.gpu_count, choices=range(1, 9))
    parser.add_argument("--gpu-memory-gib", type=float, default=Machine.gpu_memory_gib)
    parser.add_argument("--capability", type=float, default=Machine.capability, help="7.5 is a T4, without bf16")
    parser.add_argument("--max-pinned-gb", type=float, default=Machine.max_pinned_gb, help="WSL limits pinned memory")
    parser.add_argument("module", help="such as pytest or raftdiff")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    args = parser.parse_args()

    machine = Machine(
        gpu_count=args.gpu_count,
        gpu_memory_gib=args.gpu_memory_gib,
        capability=args.capability,
        max_pinned_gb=args.max_pinned_gb,
    )
    os.execve(sys.executable, [sys.executable, "-m", args.module, *args.arguments], build_environment(machine))


if __name__ == "__main__":
    main()
