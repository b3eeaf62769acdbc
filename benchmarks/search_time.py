"""The computed time of `sdxl-taste` with drafts and cheaper passes, against its former search by late previews.

    python -m benchmarks.search_time

Every row comes from the formulas of `raftdiff plan`, at the same rates and with the same candidates, winners, updates
and evaluations. Each adds one change to the row above. Nothing runs on a GPU, and calibration is taken to choose one
winner by drafts of 6 steps.
"""

from __future__ import annotations

from dataclasses import replace

from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.loading import load_preset
from raftdiff.config.schema import PruningStage
from raftdiff.planning.cache import load_profile
from raftdiff.planning.estimate import ResourceEstimate
from raftdiff.planning.gpus import DEFAULT_GPU, find_gpu
from raftdiff.planning.profile import ProfileSettings
from raftdiff.planning.static_plan import build_static_plan, estimate_speed

from .common import parse_args, print_table

STAGES = ("calibrate", "audit", "sample", "score", "train", "evaluate")
PREVIEWS = [PruningStage(after=10, keep=4), PruningStage(after=15, keep=1)]
DRAFTS = [PruningStage(after=6, keep=1, draft=True)]
TINY_DRAFTS = [PruningStage(after=6, keep=1, draft=True, tiny_vae=True)]


def compute_minutes(
    gpu: str, pruning: list[PruningStage], *, merges_lora: bool = False, calibrates: bool = False
) -> dict[str, float]:
    """Return the minutes of each stage. A run that calibrates also audits."""
    config = load_preset("sdxl-taste")
    changes = {"pruning": pruning, "audit_every": config.sampling.audit_every if calibrates else None}
    changes |= {"samples_per_prompt": 8, "num_inference_steps": 30}  # which the schedules are made for
    config = config.model_copy(update={"sampling": config.sampling.model_copy(update=changes)})
    algorithm = build_algorithm(config)
    profile = load_profile(replace(ProfileSettings.from_run(config, algorithm), merges_lora=merges_lora))
    assert profile is not None
    resources = ResourceEstimate(config=config, algorithm=algorithm, profile=profile)
    plan = build_static_plan(config, algorithm)
    plan = replace(plan, calibrates=calibrates, speed=estimate_speed(find_gpu(gpu), resources, plan.passes))
    return {stage: seconds / 60 for stage, seconds in plan.seconds.items()}


def main() -> None:
    gpu = parse_args(__doc__ or "", gpu=DEFAULT_GPU).gpu
    baseline = compute_minutes(gpu, PREVIEWS)
    cases = {
        "previews after steps 10 and 15": baseline,
        "drafts of 6 steps instead": compute_minutes(gpu, DRAFTS),
        "calibration and audits": compute_minutes(gpu, DRAFTS, calibrates=True),
        "merged LoRA": compute_minutes(gpu, DRAFTS, merges_lora=True, calibrates=True),
        "tiny VAE": compute_minutes(gpu, TINY_DRAFTS, merges_lora=True, calibrates=True),
        "without calibration and audits": compute_minutes(gpu, TINY_DRAFTS, merges_lora=True),
    }
    rows = []
    for name, minutes in cases.items():
        total = sum(minutes.values())
        cells = [f"{minutes.get(stage, 0):.0f}" for stage in STAGES]
        rows.append([name, *cells, f"{total:.0f}", f"{total / sum(baseline.values()):.2f}"])
    print_table(f"Minutes of sdxl-taste on an {gpu}, computed", ["", *STAGES, "total", "ratio"], rows)


if __name__ == "__main__":
    main()
