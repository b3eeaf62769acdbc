"""Does output preservation keep a new subject out of the prompts without its trigger, at the same likeness?

The toy model learns the rings of `benchmarks.rings`, whose trigger is `ring`, with each `preservation_weight`.

    python -m benchmarks.preservation
    python -m benchmarks.preservation --seeds 0 --weights 1
"""

from __future__ import annotations

from pathlib import Path

from raftdiff.config.loading import parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.verdict.evaluation import CHANGE_WITHOUT_TRIGGER

from . import rings
from .common import parse_args, print_table, run_or_resume
from .datasets import find_dataset

METRICS = [CHANGE_WITHOUT_TRIGGER, "ring", "held-out-examples", "reference-similarity", "adherence"]


def configure(weight: float, seed: int, output: Path) -> RunConfig:
    """Return a run of `sft` on the rings. It is evaluated on other pairs of colors."""
    settings = {
        "name": f"rings-preservation-{weight:g}-{seed}",
        "output": str(output / "preservation"),
        "seed": seed,
        "model": "shapes",
        "algorithm": {"name": "sft", "options": {"preservation_weight": weight}},
        "references": {"path": str(find_dataset(output / "rings", rings.draw_rings)), "trigger": "ring"},
        "prompts": [rings.CAPTION.format(*pair) for pair in rings.TRAINING_PAIRS],
        "sampling": {"num_inference_steps": 10, "guidance_scale": 3.0, "batch_size": 36, "samples_per_prompt": 4},
        "evaluation": {
            "prompts": [rings.CAPTION.format(*pair) for pair in rings.HELD_OUT_PAIRS],
            "seeds_per_prompt": 3,
            "held_out_rewards": ["adherence", "ring"],
        },
        "tracker": "none",
    }
    return parse_config(settings, where="preservation")


def main() -> None:
    args = parse_args(__doc__ or "", seeds=[0, 1, 2], weights=[0.0, 0.25, 1.0])
    rewards = {"ring": rings.RingReward(), "adherence": rings.AdherenceReward()}
    rows = []
    for seed in args.seeds:
        for weight in args.weights:
            result = run_or_resume(configure(weight, seed, Path(args.output)), rewards)
            for report in result.reports:
                round = f"{report.round} (exported)" if report is result.exported else str(report.round)
                means = [f"{report.evaluations[0].metrics[name].mean:.3f}" for name in METRICS]
                rows.append([str(seed), f"{weight:g}", round, *means])
    print_table("\nMeans on held-out prompts", ["seed", "weight", "round", *METRICS], rows)


if __name__ == "__main__":
    main()
