"""Does a stage of reward gradients after supervised training learn a new subject better than more of that training?

The toy model learns rings, which it has never seen, from 20 captioned drawings. The CIFAR-10 model learns a gift box
from 20 views of a public-domain picture that comes with matplotlib. Four examples of each are held out.

Each seed first trains with `sft`. Two runs continue that LoRA for the same time: one with reward gradients on the
DINOv2 similarity to the examples, and one with `sft`. The judge is the SigLIP similarity to the held-out examples. For
the rings, the pixels also show whether the shape is right, and whether the colors follow the prompt.

    python -m benchmarks.subject
    python -m benchmarks.subject --cases rings --seeds 0
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import numpy as np
from matplotlib import cbook
from PIL import Image, ImageDraw
from scipy import ndimage

from raftdiff.config.comparison import merge_settings
from raftdiff.config.loading import parse_config
from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Evaluation, Sample
from raftdiff.reporting.result import Result
from raftdiff.reward_models.outputs import to_array
from raftdiff.shapes.captions import BACKGROUNDS, COLORS
from raftdiff.shapes.oracle import PALETTE_STEP, analyze_image
from raftdiff.storage.reference_matches import MatchStore

from .common import compare_runs, format_interval, parse_args, print_table, run_or_resume
from .datasets import find_dataset

NUM_EXAMPLES = 20
HOLE = 0.5  # the inner radius of a ring, relative to the outer one
CAPTION = "a {} ring on a {} background"
PAIRS = list(product(COLORS, BACKGROUNDS))
HELD_OUT_PAIRS = [pair for index, pair in enumerate(PAIRS) if (index + index // len(BACKGROUNDS)) % 5 < 2]
TRAINING_PAIRS = [pair for pair in PAIRS if pair not in HELD_OUT_PAIRS]

CASES: dict[str, dict[str, Any]] = {
    "rings": {
        "model": "shapes",
        "prompts": [CAPTION.format(*pair) for pair in TRAINING_PAIRS],
        "sampling": {"num_inference_steps": 10, "guidance_scale": 3.0, "batch_size": 36, "samples_per_prompt": 4},
        "evaluation": {
            "prompts": [CAPTION.format(*pair) for pair in HELD_OUT_PAIRS],
            "seeds_per_prompt": 3,
            "held_out_rewards": ["ring", "adherence"],
        },
    },
    "gift": {
        "model": {"path": "google/ddpm-cifar10-32", "scheduler": "DPMSolverMultistepScheduler"},
        "prompts": ["a photo"],  # neither the model nor a reward reads it
        "sampling": {"num_inference_steps": 10, "samples_per_prompt": 24, "batch_size": 8},
        "evaluation": {"seeds_per_prompt": 16},
    },
}
# These small models need higher rates than the default, and a LoRA on their convolutions too.
FIRST_STAGE: dict[str, dict[str, Any]] = {
    "rings": {"steps": 300, "batch_size": 8, "learning_rate": 2e-3},
    "gift": {"steps": 64, "batch_size": 4, "learning_rate": 1e-3, "caption_dropout": 0.0},
}


class RingReward(SampleReward):
    """The intersection over union of an image's largest object with a ring of the same bounding box, 0 to 1."""

    name = "ring"

    def score_sample(self, sample: Sample) -> float:
        """Score 0 if the image is empty. A disk scores 0.75."""
        pixels = to_array(sample).astype(float)
        is_object = np.linalg.norm(pixels - np.median(pixels, axis=(0, 1)), axis=-1) > PALETTE_STEP
        labels, num_objects = ndimage.label(is_object)
        if not num_objects:
            return 0.0
        label = np.bincount(labels[is_object]).argmax()
        patch = labels[ndimage.find_objects(labels)[label - 1]] == label
        y, x = np.meshgrid(*[(np.arange(size) + 0.5) / size * 2 - 1 for size in patch.shape], indexing="ij")
        ring = (np.hypot(x, y) >= HOLE) & (np.hypot(x, y) <= 1)
        return float((patch & ring).sum() / (patch | ring).sum())


class AdherenceReward(SampleReward):
    """The fraction of the prompt's two colors that an image has."""

    name = "adherence"

    def score_sample(self, sample: Sample) -> float:
        """Check the largest object and the background."""
        [(color, background)] = re.findall(CAPTION.format(r"(\w+)", r"(\w+)"), sample.prompt.text)
        analysis = analyze_image(to_array(sample))
        has_color = bool(analysis.objects) and analysis.objects[0].color == color
        return (has_color + (analysis.background == background)) / 2


def draw_rings(folder: Path) -> None:
    """Write rings of different colors and sizes near the center, each with its caption."""
    rng = np.random.default_rng(0)
    for index in range(NUM_EXAMPLES):
        color, background = TRAINING_PAIRS[index % len(TRAINING_PAIRS)]
        radius = rng.uniform(56, 84)
        x, y = rng.uniform(112, 144, size=2)
        image = Image.new("RGB", (256, 256), BACKGROUNDS[background])
        box = (x - radius, y - radius, x + radius, y + radius)
        ImageDraw.Draw(image).ellipse(box, outline=COLORS[color], width=round(radius * (1 - HOLE)))
        image.reduce(4).save(folder / f"{index:02d}.png")
        (folder / f"{index:02d}.txt").write_text(CAPTION.format(color, background), encoding="utf-8")


def draw_gifts(folder: Path) -> None:
    """Write the gift box at different sizes, angles and positions, on smooth backgrounds of random colors."""
    rng = np.random.default_rng(0)
    gift = Image.open(str(cbook.get_sample_data("Minduka_Present_Blue_Pack.png", asfileobj=False))).convert("RGBA")
    for index in range(NUM_EXAMPLES):
        corners = rng.integers(60, 230, size=3) + rng.integers(-25, 25, size=(2, 2, 3))
        image = Image.fromarray(corners.astype(np.uint8)).resize((128, 128), Image.Resampling.BICUBIC)
        size = int(rng.integers(84, 116))
        view = gift.resize((size, size)).rotate(rng.uniform(-25, 25), Image.Resampling.BICUBIC)
        left, top = rng.integers(0, 128 - size, size=2).tolist()
        image.paste(view, (left, top), view)
        image.reduce(4).save(folder / f"{index:02d}.png")


def train(case: str, method: str, seed: int, output: Path, changes: dict[str, Any]) -> Result:
    """Run or resume a method."""
    examples = find_dataset(output / case, {"rings": draw_rings, "gift": draw_gifts}[case])
    shared = {
        "name": f"{case}-{method}-{seed}",
        "output": str(output),
        "seed": seed,
        "references": str(examples),
        "rewards": [{"name": "reference-similarity", "options": {"diversity": True}}],
        "training": {"ema_decay": 0.95},
        "evaluation": {"every": 2, "early_stopping": False},
        "tracker": "none",
    }
    config = parse_config(merge_settings(CASES[case], shared, changes), where=method)
    return run_or_resume(config, rewards={"ring": RingReward(), "adherence": AdherenceReward()})


class Outcome(NamedTuple):
    """A model at the end of a stage."""

    evaluation: Evaluation
    seconds: float
    """Of the stage's training."""
    near_copies: int


def read_outcome(result: Result, round: int) -> Outcome:
    """Describe a run after one of its rounds."""
    reports = result.reports[: round + 1]
    seconds = sum(cost.seconds for report in reports for cost in report.costs if cost.stage == "train")
    matches = MatchStore(result.config.folder).read_matches(round)
    return Outcome(reports[-1].evaluations[0], seconds, sum(match.is_near_copy for match in matches.values()))


def train_methods(case: str, seed: int, output: Path) -> dict[str, Outcome]:
    """Run the first stage, and both second stages for the same time."""
    sft = {"algorithm": "sft", "rounds": 1, "training": FIRST_STAGE[case]}
    first = train(case, "first", seed, output, sft | {"adapter": {"targets": "all"}})
    outcomes = {"base model": read_outcome(first, 0), "sft": read_outcome(first, 1)}

    continued = {"adapter": {"init_from": str(first.lora_path), "reference": "base"}}
    # The cap is relative to the base model, which the first stage has already left far behind.
    gradients = {"algorithm": {"name": "reward-gradient", "options": {"reward_cap": None}}, "rounds": 2}
    second = read_outcome(train(case, "gradients", seed, output, continued | gradients), 2)
    steps = round(FIRST_STAGE[case]["steps"] * second.seconds / outcomes["sft"].seconds)
    longer = train(case, "longer", seed, output, merge_settings(sft, continued, {"training": {"steps": steps}}))
    return outcomes | {"then more sft": read_outcome(longer, 1), "then reward gradients": second}


def print_case(case: str, runs: Sequence[dict[str, Outcome]]) -> None:
    """Print the means of each method over the seeds, and the paired difference of the two second stages."""
    settings = CASES[case]["evaluation"]
    metrics = ["reference-similarity", "held-out-examples", *settings.get("held_out_rewards", []), "diversity"]
    evaluations = {method: [run[method].evaluation for run in runs] for method in runs[0]}
    rows = []
    for method, by_seed in evaluations.items():
        means = [f"{mean(evaluation.metrics[name].mean for evaluation in by_seed):.3f}" for name in metrics]
        num_images = sum(len(evaluation.per_sample["reward"]) for evaluation in by_seed)
        copies = f"{sum(run[method].near_copies for run in runs)} of {num_images}"
        rows.append([method, *means, copies, f"{mean(run[method].seconds for run in runs):.0f}"])

    group_size = settings["seeds_per_prompt"] if "prompts" in settings else 1
    second_stages = evaluations["then reward gradients"], evaluations["then more sft"]
    differences = [format_interval(compare_runs(*second_stages, name, group_size)) for name in metrics]
    rows.append(["gradients minus more sft", *differences])
    print_table(f"\n{case}", ["", *metrics, "near copies", "seconds"], rows)


def main() -> None:
    args = parse_args(__doc__ or "", cases=list(CASES), seeds=[0, 1, 2])
    for case in args.cases:
        print_case(case, [train_methods(case, seed, Path(args.output) / "subject") for seed in args.seeds])


if __name__ == "__main__":
    main()
