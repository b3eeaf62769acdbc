"""Does output preservation keep a new subject out of the prompts without its trigger, at the same likeness?

The toy model learns the rings of `benchmarks.recipe`, whose trigger is `ring`, with each `preservation_weight`.

    python -m benchmarks.preservation
    python -m benchmarks.preservation --seeds 0 --weights 1
"""

from __future__ import annotations

from pathlib import Path

from raftdiff.config.overrides import override_config
from raftdiff.verdict.evaluation import CHANGE_WITHOUT_TRIGGER

from . import recipe
from .common import parse_args, print_table

METRICS = [CHANGE_WITHOUT_TRIGGER, "ring", "held-out-examples", "reference-similarity", "adherence"]


def main() -> None:
    args = parse_args(__doc__ or "", seeds=[0, 1, 2], weights=[0.0, 0.25, 1.0])
    rows = []
    for seed in args.seeds:
        for weight in args.weights:
            config = recipe.configure("rings", "sft", seed, Path(args.output))
            algorithm = {"options": {"preservation_weight": weight}}
            config = override_config(config, algorithm=algorithm, references={"trigger": "ring"})
            result = recipe.train(config.model_copy(update={"name": f"rings-preservation-{weight:g}-{seed}"}))
            for report in result.reports:
                round = f"{report.round} (exported)" if report is result.exported else str(report.round)
                means = [f"{report.evaluations[0].metrics[name].mean:.3f}" for name in METRICS]
                rows.append([str(seed), f"{weight:g}", round, *means])
    print_table("\nMeans on held-out prompts", ["seed", "weight", "round", *METRICS], rows)


if __name__ == "__main__":
    main()
