"""What does the default LoRA cost on real weights, side by side with an older version?

Both versions train `raftdiff demo photos` for two rounds, at the same time and with one thread each, so that a machine
whose speed changes slows both. Then each times passes with its LoRA and without, in turns. All times are CPU time.

    python -m benchmarks.lora_cost
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import yaml

from raftdiff.config.comparison import merge_settings

from . import timed_passes, timed_run
from .common import parse_args, print_table
from .time_to_gain import REPOSITORY, install_old_version, read_settings

NUM_ROUNDS = 2  # the first has extra passes
EVALUATION = {"seeds_per_prompt": 4, "held_out_rewards": [], "max_final_seeds": 0}  # evaluations are not timed


def run_side_by_side(script: str, roots: dict[str, Path], output: Path) -> None:
    """Run a script on the settings of each version, in one process for each."""
    processes = []
    for version, root in roots.items():
        environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(root)}
        processes.append(subprocess.Popen([sys.executable, "-P", script, output / f"{version}.yaml"], env=environment))
    if any([process.wait() for process in processes]):
        raise SystemExit(f"{script} failed")


def main() -> None:
    args = parse_args(__doc__ or "", version="0.6.0")
    output = Path(args.output).absolute() / "lora-cost"
    output.mkdir(parents=True, exist_ok=True)
    roots = {args.version: install_old_version(args.version, output), "current": REPOSITORY}
    for version in roots:
        changes = {"name": version, "output": str(output), "rounds": NUM_ROUNDS, "evaluation": EVALUATION}
        settings = merge_settings(read_settings("photos", REPOSITORY), changes)
        (output / f"{version}.yaml").write_text(yaml.safe_dump(settings), encoding="utf-8")
    run_side_by_side(timed_run.__file__, roots, output)
    run_side_by_side(timed_passes.__file__, roots, output)

    rows = []
    old_seconds = timed_run.read_cpu_seconds(output / args.version)
    for version in roots:
        ratios = json.loads((output / version / timed_passes.RATIOS_FILE).read_text(encoding="utf-8"))
        seconds = timed_run.read_cpu_seconds(output / version)
        round_time = f"{seconds / NUM_ROUNDS:.0f} s ({seconds / old_seconds:.2f})"
        rows.append([version, *(f"{ratio:.2f}" for ratio in ratios.values()), round_time])
    print_table("\nA pass with the LoRA over a plain one, and a whole round", ["version", *ratios, "round"], rows)


if __name__ == "__main__":
    main()
