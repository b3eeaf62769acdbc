"""How fast does a public model of CIFAR-10 learn to draw one class?

Each run is `raftdiff demo photos` with another class, on one thread, and resumes from its folder in `--output`. Its
curve is SigLIP's score on the fresh images of each round, and on 32 held-out seeds at the end. Times are CPU time
without evaluations. A ViT that no run trains on also classifies the held-out images.
A second table compares them with the base model's own images of the class, among the `--pool-images` that it draws.
The method `dpo-stored` generates no images, and trains on pairs of those.

    python -m benchmarks.photos --classes car ship --seeds 0 1 --images 256
    python -m benchmarks.photos --classes car --methods random --images 384
    python -m benchmarks.photos --classes car ship horse --set training.epochs=2
"""

from __future__ import annotations

import math
from argparse import Namespace
from collections.abc import Sequence
from functools import cache, partial
from itertools import accumulate, product
from pathlib import Path
from typing import Any

import torch
from torchvision.utils import save_image
from transformers import AutoImageProcessor, AutoModelForImageClassification

from raftdiff.config.comparison import load_compare_config, merge_settings
from raftdiff.config.loading import PRESETS_DIR, parse_config
from raftdiff.config.photo_classes import CAPTIONS, IMAGENET_IDS, SIGLIP, VIT
from raftdiff.core.types import Sample
from raftdiff.reward_models.content.classes import ZeroShotReward
from raftdiff.storage.samples import open_evaluation_store
from raftdiff.workflows.photo_demo import prefer_bf16_on_cpu
from raftdiff.workflows.report import rewrite_report
from tools.docs.photo_outcomes import COLUMNS, OUTCOME_FILE, OWN_COLUMNS, Outcome, format_own_rows, format_rows, plot

from .common import apply_assignments, build_parser, print_table, run_or_resume
from .cpu_time import read_round_seconds
from .datasets import TABLE, find_dataset
from .photo_pool import Classified, compare_with_own_images, load_pool, write_pairs

ROUND_IMAGES = 32
REST_IMPROVE_STEPS = 4  # the rounds that share their images
STORED_PAIRS = "dpo-stored"
METHODS: dict[str, dict[str, Any]] = {
    "raft": {},
    "rest": {"algorithm": "rest"},
    "dpo": {"algorithm": "dpo"},
    STORED_PAIRS: {"algorithm": {"name": "dpo", "options": {"source": "offline"}}, "rounds": 4},
    "random": {"algorithm": {"options": {"selection": "random"}}},
}


def describe_run(class_name: str, num_images: int, method: str = "raft") -> dict[str, Any]:
    """Return the settings of the demo for a class. Only its last round is evaluated, and only by SigLIP."""
    rounds = math.ceil(num_images / ROUND_IMAGES) * (REST_IMPROVE_STEPS if method == "rest" else 1)
    changes = {
        "rounds": rounds,
        "prompts": {"source": [CAPTIONS[class_name]]},
        "evaluation": {"every": rounds, "held_out_rewards": [], "max_final_seeds": 0},
    }
    demo = load_compare_config(PRESETS_DIR / "demos" / "photos.yaml")
    return merge_settings(demo.base, demo.methods["raft"], changes, METHODS[method])


def train(method: str, class_name: str, seed: int, pool: Classified, args: Namespace, recipe: str) -> Path:
    """Run or resume one run, and return its folder."""
    output = Path(args.output).absolute() / "photos"
    name = "-".join([recipe, method, class_name, *args.set, str(seed)]).replace("=", "-")
    settings = describe_run(class_name, args.images, method) | {"name": name, "output": str(output), "seed": seed}
    if method == STORED_PAIRS:
        write = partial(write_pairs, pool=pool, class_name=class_name)
        settings["data"] = str(find_dataset(output / f"pairs-{class_name}-{args.pool_images}", write) / TABLE)
    folder = output / name
    settings = prefer_bf16_on_cpu(settings, folder)
    if not (folder / "lora").exists():
        run_or_resume(parse_config(apply_assignments(settings, args.set), where=name))
    return folder


def measure(method: str, class_name: str, seed: int, args: Namespace, recipe: str = "current") -> Outcome:
    """Train a run whose name begins with `recipe`, and write its outcome and its images, below the base model's."""
    pool_folder = Path(args.output).absolute() / "photos" / "pool"
    pool = load_pool(describe_run(class_name, ROUND_IMAGES), classify, args.pool_images, pool_folder)
    folder = train(method, class_name, seed, pool, args, recipe)
    result = rewrite_report(folder)
    seconds = read_round_seconds(folder)
    images, minutes, scores = [], [], []
    num_images = len(pool.images) if method == STORED_PAIRS else 0
    elapsed = accumulate((seconds[report.round] / 60 for report in result.reports[1:]), initial=0.0)
    for report in result.reports[1:]:
        minutes_before = next(elapsed)
        if report.requested and not report.phase.improve:  # its images are those of the model before it
            images.append(num_images)
            minutes.append(minutes_before)
            scores.append(report.rewards["siglip"])
            num_images += report.requested
    evaluation = result.reports[-1].evaluations[0]
    base = result.reports[0].evaluations[0]
    store = open_evaluation_store(folder, guidance_scale=1.0)
    base_samples, samples = (list(store.read_samples(round)) for round in (0, result.reports[-1].round))
    base_classified, classified = classify(base_samples), classify(samples)
    before, after = base_classified.images, classified.images
    save_image(torch.cat([before, after]) / 255, folder.parent / f"{folder.name}.png", nrow=16, padding=1, pad_value=1)
    outcome = Outcome(
        method=method,
        class_name=class_name,
        seed=seed,
        images=[*images, num_images],
        minutes=[*minutes, next(elapsed)],
        scores=[*scores, evaluation.metrics["siglip"].mean],
        held_out_scores=(base.metrics["siglip"].mean, evaluation.metrics["siglip"].mean),
        siglip_counts=(count_classes(base_classified.prob_NC), count_classes(classified.prob_NC)),
        vit_counts=(count_classes(classify_with_vit(base_samples)), count_classes(classify_with_vit(samples))),
        color_change=(after - before).mean((0, 2, 3)).tolist(),
        contrast_ratio=float(after.std((2, 3)).mean() / before.std((2, 3)).mean()),
        diversity_ratio=evaluation.metrics["diversity"].mean / base.metrics["diversity"].mean,
        verdict=result.verdict.kind,
        own_images=compare_with_own_images(classified, pool, list(CAPTIONS).index(class_name)),
    )
    (folder / OUTCOME_FILE).write_text(outcome.model_dump_json(), encoding="utf-8")
    return outcome


@cache
def load_classifiers() -> tuple[ZeroShotReward, Any, Any]:
    """Load SigLIP with the ten classes, the ViT and its image processor."""
    siglip = ZeroShotReward(model=SIGLIP, classes=list(CAPTIONS.values()))
    return siglip, AutoModelForImageClassification.from_pretrained(VIT), AutoImageProcessor.from_pretrained(VIT)


@torch.no_grad()
def classify(samples: Sequence[Sample]) -> Classified:
    """Classify the images with SigLIP."""
    siglip, _, _ = load_classifiers()
    images = torch.stack([sample.image for sample in samples if sample.image is not None]).float()
    return Classified(images, siglip.classify(samples))


@torch.no_grad()
def classify_with_vit(samples: Sequence[Sample]) -> torch.Tensor:
    """Return the ViT's probability of each class, [N, C]."""
    _, vit, processor = load_classifiers()
    imagenet_NI = vit(**processor([sample.image for sample in samples], return_tensors="pt")).logits.softmax(1)
    return torch.stack([imagenet_NI[:, ids].sum(1) for ids in IMAGENET_IDS.values()], dim=1)


def count_classes(prob_NC: torch.Tensor) -> dict[str, int]:
    """Count the images that are most likely of each class."""
    return dict(zip(CAPTIONS, prob_NC.argmax(1).bincount(minlength=len(CAPTIONS)).tolist(), strict=True))


def main() -> None:
    parser = build_parser(__doc__ or "", seeds=[0], images=384, pool_images=480)
    parser.add_argument("--classes", nargs="+", choices=list(CAPTIONS), default=["car", "ship", "bird"])
    parser.add_argument("--methods", nargs="+", choices=list(METHODS), default=["raft"])
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="settings instead of the defaults")
    args = parser.parse_args()
    output = Path(args.output).absolute() / "photos"
    torch.set_num_threads(1)
    runs = product(args.classes, args.methods, args.seeds)
    outcomes = [measure(method, class_name, seed, args) for class_name, method, seed in runs]
    print_table("\nThe base model and the last round, on 32 held-out seeds", COLUMNS, format_rows(outcomes))
    title = "\nThe run's images of its class, relative to the base model's own"
    print_table(title, OWN_COLUMNS, format_own_rows(outcomes))
    plot(outcomes, output / "curves.png")
    print(f"\nThe curves are in {output / 'curves.png'}, and the images of each run beside it, below the base model's")


if __name__ == "__main__":
    main()
