"""What is each part of the default recipe for images worth?

Switches off one part at a time, and trains on the cases of `benchmarks.recipe` and the classes of `benchmarks.photos`.
All runs have the same length, and are judged at their last round. Every run resumes from its folder in `--output`.
The toys alone mislead: without the corrections of color they do as well, while real weights turn green.

    python -m benchmarks.ablation
    python -m benchmarks.ablation --parts nothing saturation --tasks transformer-rating car --seeds 0
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Sequence
from statistics import mean

from raftdiff.config.photo_classes import CAPTIONS

from . import photos, recipe
from .cases import FULLY_RIGHT, TOY_CASES
from .common import build_parser, print_table
from .recipe_parts import SWITCHES

DEFAULT_TASKS = ["transformer-rating", "transformer-left", "transformer-counting", "car", "horse"]


def measure_toy(case: str, seeds: Sequence[int], args: Namespace, name: str) -> str:
    """Return the mean gain, and the mean change in points of right images if the case counts them."""
    last_rounds = [recipe.measure(case, "raft", seed, args, name).reports[-1].evaluations[0] for seed in seeds]
    gain = mean(evaluation.gains[recipe.get_gain_metric(case)].mean for evaluation in last_rounds)
    if FULLY_RIGHT not in last_rounds[0].gains:
        return f"{gain:+.2f}"
    return f"{gain:+.2f}, {100 * mean(evaluation.gains[FULLY_RIGHT].mean for evaluation in last_rounds):+.0f} right"


def measure_photos(class_name: str, seeds: Sequence[int], args: Namespace, name: str) -> str:
    """Return the mean fraction of images that the ViT assigns to the class, and the variety of their layouts."""
    outcomes = [photos.measure("raft", class_name, seed, args, name) for seed in seeds]
    counts = [outcome.vit_counts[1] for outcome in outcomes]
    fraction = mean(count[class_name] / sum(count.values()) for count in counts)
    layouts = [outcome.own_images.layout_ratio for outcome in outcomes if outcome.own_images]
    return f"{fraction:.0%}, layout {mean(layouts):.0%}" if layouts else f"{fraction:.0%}"


def measure_without(part: str, args: Namespace) -> list[str]:
    """Return the row of the table for a part."""
    switch = SWITCHES[part]
    options = Namespace(**vars(args), set=list(switch.settings), round_images=0)
    row = [part]
    with switch.replace_attributes():
        for task in args.tasks:
            measure = measure_photos if task in CAPTIONS else measure_toy
            row.append(measure(task, args.seeds, options, f"without-{part}"))
    return row


def main() -> None:
    parser = build_parser(__doc__ or "", seeds=[0, 1], images=1024, pool_images=480)
    parser.add_argument("--parts", nargs="+", choices=list(SWITCHES), default=list(SWITCHES))
    parser.add_argument("--tasks", nargs="+", choices=[*TOY_CASES, *CAPTIONS], default=DEFAULT_TASKS)
    args = parser.parse_args()
    rows = [measure_without(part, args) for part in args.parts]
    print_table(f"\nMeans of {len(args.seeds)} seeds after {args.images:,} images", ["without", *args.tasks], rows)


if __name__ == "__main__":
    main()
