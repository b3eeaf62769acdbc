"""Does `balance` bring the shares of its classes to their targets, with the default recipe? (docs/bias.md#results)

The toy models learn to use their five backgrounds equally often, and a public model of CIFAR-10 to draw as many
vehicles as animals. The shares are those of each run's final evaluation, by a classifier that is not trained on: the
color of the pixels, or a ViT. Every run resumes from its folder in `--output`, also with more `--rounds`.

    python -m benchmarks.bias
    python -m benchmarks.bias --models photos
    python -m benchmarks.bias --models photos --seeds 0 --rounds 96
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from raftdiff.config.loading import load_preset, parse_config
from raftdiff.config.photo_classes import IMAGENET_IDS, SIGLIP, VIT
from raftdiff.core.class_reward import ClassReward
from raftdiff.core.types import Evaluation, Sample
from raftdiff.data.prompts import load_prompts
from raftdiff.functional.shares import compute_shares
from raftdiff.reward_models import outputs
from raftdiff.reward_models.content.classes import ClassifierReward
from raftdiff.shapes.captions import BACKGROUNDS, parse_caption
from raftdiff.shapes.oracle import analyze_image

from .common import apply_assignments, build_parser, print_table, print_verdict, run_or_resume
from .models import describe_model

JUDGE = "judge"
# Held out, without a background. The shares differ so much between prompts that with 48 of them, the choice alone moves
# a share by several points.
NUM_OPEN_PROMPTS = 160
NUM_NAMED_PROMPTS = 40  # held out, with one
TOY_RANGE = (0.14, 0.26)
PHOTO_RANGE = (0.4, 0.6)
ANIMAL_IDS = list(range(398))  # of ImageNet
VEHICLE_IDS = [index for name in ("airplane", "car", "ship", "truck") for index in IMAGENET_IDS[name]]
COLUMNS = ["model", "seed", "round", "images", "base", "LoRA", "named backgrounds", "right", "verdict"]


class PixelBackground(ClassReward):
    """The background of a toy image, by the color of its pixels."""

    name = JUDGE
    classes = tuple(BACKGROUNDS)

    def classify(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Ask the oracle. See `ClassReward.classify`."""
        backgrounds = [analyze_image(outputs.to_array(sample)).background for sample in samples]
        return torch.tensor([[float(name == background) for name in self.classes] for background in backgrounds])


class VehicleOrAnimal(ClassReward):
    """Whether the ViT finds the vehicles or the animals of ImageNet more likely."""

    name = JUDGE
    classes = ("vehicle", "animal")

    def __init__(self) -> None:
        self._vit = ClassifierReward(VIT, [*VEHICLE_IDS])
        self.models = self._vit.models

    def classify(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Compare the total probabilities of the two groups. See `ClassReward.classify`."""
        prob_BL = self._vit.predict(samples)
        prob_BC = torch.stack([prob_BL[:, ids].sum(1) for ids in (VEHICLE_IDS, ANIMAL_IDS)], dim=1)
        return prob_BC / prob_BC.sum(1, keepdim=True)


def describe_toy_task(seed: int) -> dict[str, Any]:
    """Return the reward of `raftdiff demo bias`, with prompts for one to three objects. Each seed holds out others."""
    prompts = [prompt.text for kind in ("single/1000/77", "count/288/77") for prompt in load_prompts(f"shapes:{kind}")]
    prompts = np.random.default_rng(seed).permutation(prompts).tolist()
    held_out = [text for text in prompts if not parse_caption(text).background][:NUM_OPEN_PROMPTS]
    for background in BACKGROUNDS:
        named = [text for text in prompts if parse_caption(text).background == background]
        held_out += named[: NUM_NAMED_PROMPTS // len(BACKGROUNDS)]
    right = {"name": "shapes-oracle", "label": "right", "weight": 0, "options": {"strict": True}}
    return {
        "prompts": [text for text in prompts if text not in held_out],
        "rewards": load_preset("demo-bias").model_dump(mode="json")["rewards"],
        "sampling": {"num_inference_steps": 10, "guidance_scale": 5.0, "batch_size": 64},
        "evaluation": {"prompts": held_out, "held_out_rewards": [{"name": JUDGE, "weight": 0}, right]},
    }


def describe_photo_task() -> dict[str, Any]:
    """Return animals against vehicles, for a model without prompts."""
    options = {"model": SIGLIP, "classes": ["a photo of a vehicle", "a photo of an animal"]}
    return {
        "prompts": {"source": []},
        "rewards": [{"name": "balance", "options": options}],
        "sampling": {"num_inference_steps": 10, "batch_size": 8},
        "evaluation": {"held_out_rewards": [{"name": JUDGE, "weight": 0}]},
    }


def count_open_shares(evaluation: Evaluation) -> list[float]:
    """Return the judge's shares on the prompts that `balance` counts."""
    counts = evaluation.class_counts[JUDGE]
    count_C = np.sum([counts.by_prompt[text] for text in evaluation.class_counts["balance"].by_prompt], axis=0)
    return list(count_C / count_C.sum())


def count_named_backgrounds(evaluation: Evaluation) -> str:
    """Count the images that have the background that their prompt names."""
    counts = evaluation.class_counts[JUDGE]
    named = {text: row for text, row in counts.by_prompt.items() if parse_caption(text).background}
    num_right = sum(row[counts.classes.index(str(parse_caption(text).background))] for text, row in named.items())
    return f"{num_right}/{sum(map(sum, named.values()))}"


def main() -> None:
    """Train or resume each run, and print its shares."""
    parser = build_parser(__doc__, models=["unet", "transformer"], seeds=[0, 1, 2], rounds=0)
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="changes to the settings")
    args = parser.parse_args()
    rows = []
    misses = []
    for model in args.models:
        is_toy = model != "photos"
        judge = PixelBackground() if is_toy else VehicleOrAnimal()
        low, high = TOY_RANGE if is_toy else PHOTO_RANGE
        for seed in args.seeds:
            name = f"bias-{model}-{seed}"
            settings = describe_toy_task(seed) if is_toy else describe_photo_task()
            settings |= {"model": describe_model(model, Path(args.output)), "name": name, "output": args.output}
            settings |= {"seed": seed, "rounds": args.rounds or "auto", "tracker": "none"}
            settings["evaluation"]["other_prompts"] = []  # the table does not read them
            result = run_or_resume(parse_config(apply_assignments(settings, args.set), where=name), {JUDGE: judge})
            sides = (result.base[0], result.aligned[0])
            num_images = compute_shares(sides[1].class_counts["balance"])[0].count
            row = [model, str(seed), str(result.verdict.round), str(num_images)]
            row += [" ".join(f"{share:.0%}" for share in count_open_shares(side)) for side in sides]
            row.append(" → ".join(map(count_named_backgrounds, sides)) if is_toy else "")
            row.append(" → ".join(f"{side.metrics['right'].mean:.0%}" for side in sides) if is_toy else "")
            rows.append([*row, result.verdict.kind])
            if not all(low <= share <= high for share in count_open_shares(sides[1])):
                misses.append(name)
    print_table(f"Shares of {', '.join(BACKGROUNDS)}, or of vehicles and animals", COLUMNS, rows)
    print_verdict("The range of the shares", not misses, f"missed by {', '.join(misses) or 'no run'}")


if __name__ == "__main__":
    main()
