"""Does a mix of two LoRAs trade two goals as well as runs on their weighted sum?

The goals conflict: objects on the left, and the true rating, which prefers the center. Each toy model trains one LoRA
for each goal, and three on weighted sums. All are evaluated on the same prompts and seeds, and plotted.

    python -m benchmarks.mixing --plot docs/images/mixing.png
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np
from matplotlib.axes import Axes

from raftdiff.config.loading import load_preset, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Interval
from raftdiff.reporting.strengths import MixComparison
from raftdiff.verdict.mixes import Mix
from raftdiff.workflows.evaluate import evaluate_lora

from .cases import TASTES, TOY_MODELS
from .common import console, parse_args, run_or_resume
from .models import describe_model

GOALS = {"left": "further left (widths of the image)", "shapes-rating": "higher rating (points of 10)"}
LEFT_WEIGHTS = (1.0, 0.0, 0.5, 0.75, 0.25)  # of the runs. The rating has the rest
NUM_ROUNDS = 6
SHORT_EVALUATION = {"num_interim_prompts": 6, "seeds_per_prompt": 1, "max_final_seeds": 0}  # `measure` judges the runs


def configure(model: str, left_weight: float, output: Path) -> RunConfig:
    """Return a run on one goal, or on a weighted sum of both."""
    name = f"{model}-left-{left_weight:g}"
    weights = {"left": left_weight, "rating": 1 - left_weight}
    held_out = load_preset("shapes-aesthetic").evaluation.prompts
    settings = {
        "name": name,
        "output": str(output / "mixing"),
        "tracker": "none",
        "model": describe_model(model, output),
        "rounds": NUM_ROUNDS,
        "rewards": [TASTES[goal] | {"weight": weight} for goal, weight in weights.items() if weight],
        "prompts": {"source": "shapes:open/144/11", "per_round": 12},
        "sampling": {"num_inference_steps": 6, "guidance_scale": 3.0, "samples_per_prompt": 4, "batch_size": 64},
        "evaluation": {"prompts": held_out, "other_prompts": [], "every": NUM_ROUNDS, **SHORT_EVALUATION},
    }
    return parse_config(settings, where=name)


def draw_curve(axes: Axes, comparison: MixComparison, mixes: Sequence[Mix], label: str, style: str) -> None:
    """Plot the gains of some mixes in both goals, with their intervals."""
    xs, ys = ([comparison.results[mix].pair.aligned[0].gains[goal] for mix in mixes] for goal in GOALS)

    def get_errors(gains: Sequence[Interval]) -> list[float]:
        return [gain.high - gain.mean for gain in gains]

    means = [[gain.mean for gain in gains] for gains in (xs, ys)]
    axes.errorbar(*means, xerr=get_errors(xs), yerr=get_errors(ys), fmt=style, label=label, elinewidth=0.5)


def measure(model: str, output: Path, seeds: int, axes: Axes) -> None:
    """Train or resume the runs of a model, and print and plot their gains."""
    runs = {weight: run_or_resume(configure(model, weight, output)) for weight in LEFT_WEIGHTS}
    num_images = sum(report.requested for report in runs[1].reports)
    options = {"seeds_per_prompt": seeds, "allow_code": True}
    mixes = evaluate_lora([runs[1].folder, runs[0].folder], output=output / "mixing" / f"{model}-mixes", **options)
    summed = [runs[weight].folder for weight in sorted(runs) if 0 < weight < 1]
    alone = np.eye(len(summed)).tolist()
    sums = evaluate_lora(summed, strength=alone, output=output / "mixing" / f"{model}-sums", **options)
    console.print(f"{model}\n{mixes}\n{sums}", soft_wrap=True)

    convex = [mix for mix in mixes.results if sum(mix) == 1]
    stronger = [mix for mix in mixes.results if mix not in convex]
    draw_curve(axes, mixes, convex, f"mixes of 2 LoRAs: {2 * num_images:,} images", "o-C0")
    draw_curve(axes, mixes, stronger, "both at 0.75 and at 1: no further images", "^C0")
    draw_curve(axes, sums, list(sums.results), f"3 runs on weighted sums: {3 * num_images:,} images", "s--C1")
    axes.plot(0, 0, "k+", markersize=10, label="base model")
    x_label, y_label = GOALS.values()
    axes.set(title=f"toy {model}", xlabel=x_label, ylabel=y_label)


def main() -> None:
    args = parse_args(__doc__, models=list(TOY_MODELS), seeds=1, plot="mixing.png")
    figure, [row] = plt.subplots(1, len(args.models), figsize=(9, 4.2), layout="constrained", squeeze=False)
    for model, axes in zip(args.models, row, strict=True):
        measure(model, Path(args.output).absolute(), args.seeds, axes)
    figure.legend(*row[0].get_legend_handles_labels(), loc="outside lower center", ncols=2)
    figure.savefig(args.plot, dpi=100)


if __name__ == "__main__":
    main()
