"""How long does `sdxl-taste` take on an RTX 4090, side by side with 0.6.0? All times are computed, not measured.

The current `plan` counts both versions, with the same images. For 0.6.0, it takes the kernels of that version's code
(benchmarks/traced_old_version.py), its measured time on the host, and the old policy's pass in every step.

    python -m benchmarks.planned_time
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from raftdiff import Plan, plan_run
from raftdiff.config.loading import load_preset
from raftdiff.planning.cache import load_profile
from raftdiff.planning.estimate import ResourceEstimate
from raftdiff.planning.gpus import find_gpu
from raftdiff.planning.host import HostCosts
from raftdiff.planning.profile import ModelProfile, ProfileSettings
from raftdiff.planning.static_plan import estimate_speed

from .common import build_parser, print_table, print_verdict
from .time_to_gain import install_old_version

GPU = "RTX 4090"
SMALL_GPU_BYTES = 12e9
MAX_RATIO = 0.75
MAX_MINUTES = 120

# The main thread's seconds in `python -m benchmarks.host_time --against 0.6.0`. A round of 64 images includes their
# decoding for each reward and for the agreement. An evaluation has 48.
MEGAPIXELS = 1024**2 / 1e6
OLD_ROUND_S = 22.1 / (64 * MEGAPIXELS)
OLD_EVALUATION_S = (31.5 / MEGAPIXELS - HostCosts().tracker) / 48
OLD_HOST = HostCosts(
    write=0.2, store=OLD_ROUND_S, read=0, resize=0, signature=OLD_EVALUATION_S - OLD_ROUND_S, report=13.4
)

CASES = {  # whether the LoRA is merged, and the factor on the host's time
    "as planned": ("merged", 1.0),
    "a host twice as fast": ("merged", 0.5),
    "no time on the host": ("merged", 0.0),
    "updates too small to merge": ("unmerged", 1.0),
}


def trace_old_version(root: Path) -> dict[str, Any]:
    """Return the `merged` and the `unmerged` profile of the version in the folder `root`, and its `passes`."""
    script = Path(__file__).with_name("traced_old_version.py")
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, str(script), "result.json"]
        subprocess.run(command, cwd=folder, env=os.environ | {"PYTHONPATH": str(root)}, check=True)
        return dict(json.loads(Path(folder, "result.json").read_text(encoding="utf-8")))


def count_minutes(
    plan: Plan, profile: ModelProfile, host: HostCosts, host_factor: float, *, skips_first_pass: bool
) -> dict[str, float]:
    """Return the minutes of each stage of a plan, with the costs of one version."""
    host = HostCosts(**{name: host_factor * seconds for name, seconds in asdict(host).items()})
    resources = ResourceEstimate(config=plan.config, algorithm=plan.algorithm, profile=profile, host=host)
    speed = estimate_speed(find_gpu(GPU), resources, plan.passes)
    if not skips_first_pass:  # then it saves nothing
        speed = replace(speed, pass_seconds={**speed.pass_seconds, "train": 0})
    plan = replace(plan, speed=speed)
    minutes = {stage: seconds / 60 for stage, seconds in (plan.seconds | plan.overhead_seconds).items()}
    return minutes | {"total": plan.total_seconds / 60}


def estimate_small_peak(plan: Plan, profile: ModelProfile) -> float:
    """Return the planned peak in bytes on a GPU with `SMALL_GPU_BYTES`."""
    resources = ResourceEstimate(config=plan.config, algorithm=plan.algorithm, profile=profile)
    return max(resources.memory(SMALL_GPU_BYTES).values())


def format_row(name: str, current: float, old: float) -> list[str]:
    return [name, f"{current:.1f}", f"{old:.1f}", f"{current / old:.3f}"]


def main() -> None:
    args = build_parser(__doc__ or "").parse_args()
    old_version = trace_old_version(install_old_version("0.6.0", Path(args.output).absolute() / "planned-time"))
    plan = plan_run(load_preset("sdxl-taste"), gpu=GPU)
    settings = ProfileSettings.from_run(plan.config, plan.algorithm)

    profiles = {}
    for merging in ("merged", "unmerged"):
        profile = load_profile(replace(settings, can_merge=merging == "merged"))
        assert profile is not None
        profiles[merging] = (profile, TypeAdapter(ModelProfile).validate_python(old_version[merging]))
    results = {}
    for case, (merging, host_factor) in CASES.items():
        profile, old_profile = profiles[merging]
        results[case] = (
            count_minutes(plan, profile, HostCosts(), host_factor, skips_first_pass=True),
            count_minutes(plan, old_profile, OLD_HOST, host_factor, skips_first_pass=False),
        )

    current, old = results["as planned"]
    columns = ["current", "0.6.0", "ratio"]
    rows = [format_row(stage, current[stage], old[stage]) for stage in current]
    print_table(f"Minutes of sdxl-taste on an {GPU} (computed)", ["stage", *columns], rows)
    rows = [format_row(case, *(minutes["total"] for minutes in versions)) for case, versions in results.items()]
    print_table("The total under other assumptions", ["case", *columns], rows)
    num_passes = plan.total_passes + sum(round_plan.skipped_passes for round_plan in plan.rounds)
    print(f"0.6.0 is counted with {num_passes:,} passes, and its own plan has {old_version['passes']:,}")

    ratio = current["total"] / old["total"]
    print_verdict(f"at most {MAX_RATIO} of the time", ratio <= MAX_RATIO, f"{ratio:.3f}")
    print_verdict(f"under {MAX_MINUTES} minutes", current["total"] < MAX_MINUTES, f"{current['total']:.1f}")
    peak, old_peak = (estimate_small_peak(plan, profile) for profile in profiles["merged"])
    print_verdict("no more memory on 12 GB", peak <= old_peak, f"{peak / 1e9:.2f} GB against {old_peak / 1e9:.2f}")


if __name__ == "__main__":
    main()
