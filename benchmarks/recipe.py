"""Do the default settings improve the toy models?

A case such as `transformer-counting` is a toy model with a task, in the rounds of the presets. `votes` trains on stored
pairs, and `student` trains a distilled model. Every run resumes from its folder in `--output`.

    python -m benchmarks.recipe --cases transformer-rating transformer-noise --seeds 0
    python -m benchmarks.recipe --cases unet-easy transformer-easy --algorithms raft rest
    python -m benchmarks.recipe --cases unet-counting --images 6144 --round-images 32
    python -m benchmarks.recipe --cases unet-left --set training.optimizer=adamw
"""

from __future__ import annotations

import json
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, stdev

import numpy as np

from raftdiff.config.comparison import merge_settings
from raftdiff.config.loading import parse_config
from raftdiff.core.errors import ConfigError
from raftdiff.reporting.result import Result
from raftdiff.runtime.cost_tracker import count_training_passes

from .cases import BEST_OF, CASES, FULLY_RIGHT, WITHOUT_OTHER_PROMPTS, NoiseReward, describe_case, name_run
from .common import apply_assignments, build_parser, print_table, run_or_resume
from .cpu_time import read_cpu_seconds

ALGORITHMS = {
    "unet-easy": ["raft", "reward-gradient", "dpo", "rest", "policy-gradient", "nft"],
    "transformer-easy": ["raft", "reward-gradient", "dpo", "rest"],
    "votes": ["dpo"],
    "student": ["raft", "reward-gradient"],
}
"""What `--algorithms all` stands for. The other cases take RAFT."""
COLUMNS = ["case", "algorithm", "gain, by seed", "mean", "in stds", "judge", "right", f"base, best of {BEST_OF}"]
COLUMNS += ["diversity", "rounds", "verdicts", "passes", "CPU seconds", "rounds near the target drift"]
# By case or task, in their own units. Other cases report the combined reward.
GAIN_METRICS = {
    "left": "left",
    "rating": "shapes-rating",
    "easy": "shapes-rating",
    "counting": FULLY_RIGHT,
    "votes": "shapes-rating",
}


def measure(case: str, algorithm: str, seed: int, args: Namespace, recipe: str = "current") -> Result:
    """Run or resume a case with the options of the command line. The name of its folder includes `recipe`."""
    output = Path(args.output).absolute()
    size = f"{args.images}x{args.round_images}"
    name = "-".join([case, algorithm, recipe, size, *args.set, str(seed)]).replace("=", "-")
    settings = name_run(name, algorithm, seed, output)
    settings |= describe_case(case, algorithm, output, args.images, args.round_images)
    settings = apply_assignments(merge_settings(settings, WITHOUT_OTHER_PROMPTS), args.set)
    return run_or_resume(parse_config(settings, where=name), rewards={NoiseReward.name: NoiseReward()})


def get_gain_metric(case: str) -> str:
    """Return the name of the metric whose gain a case reports."""
    return GAIN_METRICS.get(case.rpartition("-")[2], "reward")


def list_drift_ratios(result: Result) -> list[float]:
    """Return the drift of each round over its target, which grows with the square of the step's scale."""
    training = result.config.training
    ratios = []
    for report in result.reports[1:]:
        if {"drift", "step_scale"} <= report.training.keys() and training.target_drift:
            ratios.append(report.training["drift"] / (training.target_drift * report.training["step_scale"] ** 2))
    return ratios


def summarize(case: str, results: Sequence[Result]) -> list[str]:
    """Return the cells of a table row for the seeds of one case and algorithm."""
    metric = get_gain_metric(case)
    gains = [result.aligned[0].gains[metric].mean for result in results]
    base_std = mean(stdev(result.base[0].per_sample[metric]) for result in results)
    judge = results[0].config.evaluation.held_out_rewards[0].reported_name
    judge_gain = mean(result.aligned[0].gains[judge].mean for result in results)
    diversity = mean(
        result.aligned[0].metrics["diversity"].mean / result.base[0].metrics["diversity"].mean for result in results
    )
    ratios = [ratio for result in results for ratio in list_drift_ratios(result)]
    return [
        ", ".join(f"{gain:+.2f}" for gain in gains),
        f"{mean(gains):+.2f}",
        f"{mean(gains) / base_std:+.2f}",
        f"{judge_gain:+.3f}",
        *(format_right_images(metric, results) if FULLY_RIGHT in results[0].base[0].metrics else ["", ""]),
        f"{diversity:.0%}",
        ", ".join(str(result.reports[-1].round) for result in results),
        ", ".join(result.verdict.kind for result in results),
        f"{mean(count_training_passes(result.reports) for result in results):,.0f}",
        f"{mean(read_cpu_seconds(result.folder) for result in results):.0f}",
        f"{sum(0.5 <= ratio <= 2 for ratio in ratios)} of {len(ratios)}",
    ]


def format_right_images(metric: str, results: Sequence[Result]) -> list[str]:
    """Format the fully right images of the base model and the last round, and what the base's best of N would give."""
    rights = []
    best_gains = []
    best_rights = []
    for result in results:
        base, last = (result.reports[index].evaluations[0] for index in (0, -1))
        rights.append(f"{base.metrics[FULLY_RIGHT].mean:.0%} → {last.metrics[FULLY_RIGHT].mean:.0%}")
        if result.config.evaluation.seeds_per_prompt == BEST_OF:
            value_PK, right_PK = (np.reshape(base.per_sample[name], (-1, BEST_OF)) for name in (metric, FULLY_RIGHT))
            best_gains.append(value_PK.max(1).mean() - value_PK.mean())
            best_rights.append(right_PK[np.arange(len(right_PK)), value_PK.argmax(1)].mean())
    return [", ".join(rights), f"{np.mean(best_gains):+.2f}, {np.mean(best_rights):.0%} right" if best_gains else ""]


def save_row(row: Sequence[str], folder: Path) -> None:
    """Save a row of the table for `tools.docs.make_recipe_tables`."""
    cells = dict(zip(COLUMNS, row, strict=True))
    (folder / f"{cells['case']}-{cells['algorithm']}.row.json").write_text(json.dumps(cells), encoding="utf-8")


def main() -> None:
    parser = build_parser(__doc__ or "", algorithms=["all"], seeds=[0, 1, 2])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--images", type=int, default=0, help="training images of a task, instead of its own number")
    parser.add_argument("--round-images", type=int, default=0, help="images in a round, instead of the presets'")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="settings instead of the defaults")
    args = parser.parse_args()
    rows = []
    for case in args.cases:
        for algorithm in ALGORITHMS.get(case, ["raft"]) if args.algorithms == ["all"] else args.algorithms:
            try:
                results = [measure(case, algorithm, seed, args) for seed in args.seeds]
            except ConfigError as error:
                rows.append([case, algorithm, f"rejected: {error}"])
                continue
            rows.append([case, algorithm, *summarize(case, results)])
            if not (args.set or args.images or args.round_images):
                save_row(rows[-1], results[0].folder.parent)
    title = "Gains of the exported LoRA on held-out prompts. The judge is not trained on. Costs are without evaluations"
    print_table(f"\n{title}", COLUMNS, rows)


if __name__ == "__main__":
    main()
