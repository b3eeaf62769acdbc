"""Run commands one after the other, until one fails. Each has its own process, forked after the imports.

    python -m tools.simulated_gpu.dry_run.launcher GPU RESULTS.jsonl COMMAND...

A command is the arguments of raftdiff as one string, a script or a notebook. The launcher is started in the
environment of a simulated GPU.
"""

from __future__ import annotations

import multiprocessing
import shlex
import sys
from pathlib import Path

from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.startup import freeze_imported_objects

from .notebook import run_notebook


def main() -> int:
    gpu_name, results_path, *commands = sys.argv[1:]
    with freeze_imported_objects(), block_hub_kernels():
        import open_clip  # noqa: F401
        import torch

        import raftdiff.cli.runs  # noqa: F401

        from .worker import measure_command

    # Importing xformers initializes CUDA. Unlike a real driver, the simulated one is plain memory and survives a fork.
    torch.cuda._is_in_bad_fork = lambda: False
    fork = multiprocessing.get_context("fork")

    def run_command(command: str) -> bool:
        program = Path(shlex.split(command)[0])
        if program.suffix == ".ipynb":
            return run_notebook(program, run_command)
        print(f"$ {command}", flush=True)
        process = fork.Process(target=measure_command, args=(shlex.split(command), gpu_name, Path(results_path)))
        process.start()
        process.join()
        if process.exitcode:
            print(f"`{command}` ended with code {process.exitcode}")
        return process.exitcode == 0

    return 0 if all(run_command(command) for command in commands) else 1


if __name__ == "__main__":
    sys.exit(main())
