"""How long does `sdxl-taste` take on an RTX 4090, side by side with an older version? All figures are computed.

Each version's own `plan` counts its run.

    python -m benchmarks.planned_time
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from .common import parse_args, print_table
from .time_to_gain import REPOSITORY, install_old_version

ROUND_STAGES = ("sample", "score", "train", "curvature", "drift", "agreement", "log-ratio")
PLAN = """
import json
from raftdiff.config.loading import load_preset
from raftdiff.planning.planner import plan_run

plan = plan_run(load_preset("sdxl-taste"), gpu="RTX 4090")
small = plan_run(load_preset("sdxl-taste"), gpu="RTX 3060")
others = {"total": plan.total_seconds, "rounds": plan.config.rounds, "peak": small.speed.peak_bytes}
print(json.dumps(plan.seconds | others))
"""


def run_plan(root: Path) -> dict[str, float]:
    """Return the figures of the version in the folder `root`."""
    environment = os.environ | {"PYTHONPATH": str(root)}
    output = subprocess.run([sys.executable, "-P", "-c", PLAN], env=environment, check=True, stdout=subprocess.PIPE)
    plan = json.loads(output.stdout)
    seconds = {f"{stage} in a round, s": plan.get(stage, 0) / plan["rounds"] for stage in ROUND_STAGES}
    return seconds | {
        "a round, s": sum(seconds.values()),
        "the whole run, min": plan["total"] / 60,
        "peak on an RTX 3060, GB": plan["peak"] / 1e9,
    }


def main() -> None:
    args = parse_args(__doc__ or "", against="0.7.0")
    current = run_plan(REPOSITORY)
    old = run_plan(install_old_version(args.against, Path(args.output).absolute()))
    rows = []
    for name, value in current.items():
        rows.append([name, f"{value:.1f}", f"{old[name]:.1f}", f"{value / old[name]:.3f}" if old[name] else ""])
    print_table("sdxl-taste on an RTX 4090 (computed)", ["", "current", args.against, "ratio"], rows)


if __name__ == "__main__":
    main()
