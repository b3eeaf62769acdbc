"""How much CPU time does the host spend outside the networks, at 1024 pixels, side by side with an older version?

The run has the shape of `sdxl-taste`, with tiny networks: see benchmarks/timed_host.py. Each version runs in a new
process. A GPU waits for the main thread, and other threads work beside it.

    python -m benchmarks.host_time --against 0.6.0
    python -m benchmarks.host_time --prompts 4 --held-out-prompts 4
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from .common import build_parser, print_table, print_verdict
from .time_to_gain import REPOSITORY, install_old_version

MAX_RATIO = 0.25
THREADS = ("main thread", "all threads")
ROWS = {
    "round": ["round"],
    "its report": ["report"],
    "round with its report": ["round", "report"],
    "evaluation": ["evaluation"],
}


def time_version(root: Path, num_prompts: int, num_held_out_prompts: int) -> dict[str, Any]:
    """Run the version in the folder `root`. Return its CPU seconds, its scores and a hash of its last LoRA."""
    script = Path(__file__).with_name("timed_host.py")
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(root), "CUDA_VISIBLE_DEVICES": ""}
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, str(script), str(num_prompts), str(num_held_out_prompts)]
        subprocess.run(command, cwd=folder, env=environment, check=True)
        lines = Path(folder, "runs", "run", "metrics.jsonl").read_text(encoding="utf-8").splitlines()
        return {
            "seconds": json.loads(Path(folder, "seconds.json").read_text(encoding="utf-8")),
            "scores": [(report["rewards"], report["evaluations"]) for report in map(json.loads, lines)],
            "weights": hashlib.sha256(Path(folder, "weights.bin").read_bytes()).hexdigest(),
        }


def sum_seconds(result: dict[str, Any], row: str, threads: str) -> float:
    return float(sum(result["seconds"][part][threads] for part in ROWS[row]))


def main() -> None:
    parser = build_parser(__doc__ or "", prompts=16, held_out_prompts=24)
    parser.add_argument("--against", choices=["0.6.0"], help="also run this version, and compare with it")
    args = parser.parse_args()
    roots = {"current": REPOSITORY}
    if args.against:
        roots[args.against] = install_old_version(args.against, Path(args.output).absolute() / "host-time")
    results = {version: time_version(root, args.prompts, args.held_out_prompts) for version, root in roots.items()}

    rows = []
    ratios = {}
    for row in ROWS:
        for threads in THREADS:
            seconds = [sum_seconds(result, row, threads) for result in results.values()]
            ratios[row, threads] = seconds[0] / seconds[-1]
            rows.append([row, threads, *(f"{value:.2f} s" for value in seconds), f"{ratios[row, threads]:.2f}"])
    title = (
        f"CPU time outside the networks, for {4 * args.prompts} images and {2 * args.held_out_prompts} held-out ones"
    )
    print_table(title, ["work", "on", *results, "ratio"], rows)
    if args.against:
        current, old = results.values()
        for name in ("scores", "weights"):
            print(f"the {name} are {'identical' if current[name] == old[name] else 'different'}")
        for threads in THREADS:
            ratio = ratios["round with its report", threads]
            print_verdict(f"{threads}: at most {MAX_RATIO} of the time", ratio <= MAX_RATIO, f"{ratio:.2f}")


if __name__ == "__main__":
    main()
