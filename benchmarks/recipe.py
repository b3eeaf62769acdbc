"""Do the default settings improve the toy models?

Each run states only its model, prompts, rewards or data, and how it samples. A case such as `transformer-counting` is
one of `TOY_MODELS` with one of `TASKS`, in the rounds of the presets. `votes` trains on stored pairs, and `student`
trains a distilled model. Every run resumes from its folder in `--output`.

    python -m benchmarks.recipe --cases transformer-rating transformer-noise --seeds 0
    python -m benchmarks.recipe --cases unet-easy transformer-easy --algorithms raft rest
    python -m benchmarks.recipe --cases unet-counting --images 6144 --round-images 32
    python -m benchmarks.recipe --cases unet-left --set training.optimizer=adamw
"""

from __future__ import annotations

import json
import math
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import numpy as np
import torch

from raftdiff.config.comparison import load_compare_config, merge_settings
from raftdiff.config.loading import PRESETS_DIR, load_preset, parse_config
from raftdiff.config.schema import AUTO, RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Sample
from raftdiff.reporting.result import Result
from raftdiff.runtime.cost_tracker import count_training_passes

from . import datasets, tastes
from .common import TOY_CLIP, TOY_REWARDS, apply_assignments, build_parser, print_table, run_or_resume
from .cpu_time import read_cpu_seconds
from .models import describe_model
from .student import STUDENT_STEPS

TOY_MODELS = ("unet", "transformer")
TASKS = {"left": 0, "rating": 0, "noise": 0, "easy": 512, "counting": 0}
"""The number of training images of each task, or 0 to train until the run has converged."""
CASES = [*(f"{model}-{task}" for task in TASKS for model in TOY_MODELS), "votes", "student"]
ALGORITHMS = {
    "unet-easy": ["raft", "reward-gradient", "dpo", "rest", "policy-gradient", "nft"],
    "transformer-easy": ["raft", "reward-gradient", "dpo", "rest"],
    "votes": ["dpo"],
    "student": ["raft", "reward-gradient"],
}
"""What `--algorithms all` stands for. The other cases take RAFT."""
NUM_ROUNDS = 4  # of the cases that are not a model with a task
ROUND_IMAGES = 64
SMALL_ROUND_IMAGES = 32
COUNTING_PROMPTS = "shapes:count/240"
HELD_OUT_COUNTING_PROMPTS = "shapes:count/96/5"
BEST_OF = 8  # the held-out seeds of a taste
COLUMNS = ["case", "algorithm", "gain, by seed", "mean", "in stds", "judge", "right", f"base, best of {BEST_OF}"]
COLUMNS += ["diversity", "rounds", "verdicts", "passes", "CPU seconds", "rounds near the target drift"]
FULLY_RIGHT = "fully-right"
# By case or task, in their own units. Other cases report the combined reward.
GAIN_METRICS = {
    "left": "left",
    "rating": "shapes-rating",
    "easy": "shapes-rating",
    "counting": FULLY_RIGHT,
    "votes": "shapes-rating",
}
TASTES = {"left": {"name": f"{tastes.__file__}:left", "label": "left"}, "rating": {"name": "shapes-rating"}}
STRICT_ORACLE = {"name": "shapes-oracle", "label": FULLY_RIGHT, "weight": 0, "options": {"strict": True}}
WITHOUT_OTHER_PROMPTS: dict[str, Any] = {"evaluation": {"other_prompts": []}}  # no table reads them
OFFLINE_DPO = {"name": "dpo", "options": {"source": "offline"}}


class NoiseReward(DifferentiableReward):
    """A reward whose values and gradients are pseudo-random, and say nothing about an image."""

    name = "noise"

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Draw a standard normal value from the seed of each sample. See `Reward.score`."""
        generators = [torch.Generator().manual_seed(sample.seed + 1) for sample in samples]
        return torch.stack([torch.randn((), generator=generator) for generator in generators])

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Project the images on new random directions. See `DifferentiableReward.score_with_gradients`."""
        return ((images - 0.5) * torch.randn_like(images)).flatten(1).mean(1)


def describe_toy_model() -> dict[str, Any]:
    """Return the toy model with prompts for single objects. It takes as many samples as the presets."""
    preset = load_preset("shapes-aesthetic")
    return {
        "model": "shapes",
        "rounds": NUM_ROUNDS,
        "prompts": {"source": preset.prompts.source, "per_round": 32},
        "rewards": TOY_REWARDS,
        "sampling": {
            "num_inference_steps": 10,
            "guidance_scale": 5.0,
            "samples_per_prompt": 4,
            "batch_size": 64,
        },
        "evaluation": {
            "prompts": preset.evaluation.prompts,
            "every": 4,
            "num_interim_prompts": None,
            "held_out_rewards": ["shapes-oracle"],
        },
    }


def describe_task(task: str) -> dict[str, Any]:
    """Return the prompts, rewards and sampling of a task. The toy models are evaluated as the presets are."""
    settings = describe_toy_model()
    if task in TASTES or task == "noise":  # the only reward. Nothing but the recipe keeps the prompts
        evaluation = {"held_out_rewards": [TOY_CLIP, STRICT_ORACLE], "seeds_per_prompt": BEST_OF, "max_final_seeds": 0}
        changes = {"prompts": {"source": "shapes:open/144/77"}, "rewards": [TASTES.get(task, NoiseReward.name)]}
        return merge_settings(settings, changes, {"evaluation": evaluation})
    settings["sampling"]["num_inference_steps"] = 20
    settings["evaluation"]["held_out_rewards"].append("shapes-rating")
    if task == "counting":  # prompts for two or three objects, and the oracle's fraction of checks as the reward
        settings["prompts"] = {"source": COUNTING_PROMPTS}
        settings["rewards"] = ["shapes-oracle", STRICT_ORACLE]
        prompts = HELD_OUT_COUNTING_PROMPTS
        settings["evaluation"] = {
            "prompts": prompts,
            "seeds_per_prompt": 4,
            "num_interim_prompts": None,
            "held_out_rewards": [TOY_CLIP],
        }
    return settings


def describe_cell(model: str, task: str, output: Path, images: int = 0, round_images: int = 0) -> dict[str, Any]:
    """Return a model with a task, by default in the presets' rounds. Of a given number, only the last is evaluated."""
    settings = describe_task(task) | {"model": describe_model(model, output)}
    round_images = round_images or ROUND_IMAGES
    settings["prompts"]["per_round"] = round_images // settings["sampling"]["samples_per_prompt"]
    settings["rounds"] = math.ceil((images or TASKS[task]) / round_images) or AUTO
    settings["evaluation"]["every"] = settings["rounds"]
    return settings


def describe_short_case(model: str, output: Path) -> dict[str, Any]:
    """Return a run of about half a minute on one core, in which RAFT raises the true rating of a toy model."""
    images = 96 if model == "transformer" else 192  # with more, the transformer trades the oracle for the rating
    settings = describe_cell(model, "easy", output, images=images, round_images=SMALL_ROUND_IMAGES)
    changes = {
        "rewards": ["shapes-rating"],  # CLIP varies too much to show a gain so soon
        "sampling": {"num_inference_steps": 10, "rollout_steps": 6},
        "evaluation": {"seeds_per_prompt": 1, "held_out_rewards": ["shapes-oracle"]},
    }
    return merge_settings(settings, changes, WITHOUT_OTHER_PROMPTS)


def configure_short_case(model: str, output: Path) -> RunConfig:
    """Return the configuration of `describe_short_case`."""
    name = f"short-{model}"
    return parse_config(describe_short_case(model, output) | {"name": name, "output": str(output)}, where=name)


def describe_photos() -> dict[str, Any]:
    """Return the model and the rewards of `raftdiff demo photos`."""
    demo = load_compare_config(str(PRESETS_DIR / "demos" / "photos.yaml")).base
    classifier = demo["evaluation"]["held_out_rewards"][1]
    # An unconditional model has a single prompt. It gets the samples of 4 training and 8 evaluation prompts.
    return {
        "model": demo["model"],
        "prompts": demo["prompts"],
        "rewards": demo["rewards"],
        "sampling": {"num_inference_steps": 10, "samples_per_prompt": 32, "batch_size": 8},
        "evaluation": {"seeds_per_prompt": 16, "held_out_rewards": [classifier]},
    }


def describe_votes(output: Path) -> dict[str, Any]:
    """Return the toy model with votes and without a reward. The true rating only judges the result."""
    toy_model = describe_toy_model()
    return toy_model | {
        "algorithm": OFFLINE_DPO,
        "data": str(datasets.find_dataset(output / "votes", datasets.write_votes) / datasets.TABLE),
        "prompts": toy_model["evaluation"]["prompts"],
        "rewards": [],
        "evaluation": {"held_out_rewards": ["shapes-oracle", "shapes-rating"]},
    }


def describe_case(case: str, algorithm: str, output: Path, images: int = 0, round_images: int = 0) -> dict[str, Any]:
    """Return the settings of a case. The numbers of images apply to those of a model and a task."""
    if case == "votes":
        return describe_votes(output)
    if case == "student":
        settings = describe_toy_model() | {"model": describe_model(case, output)}
        settings["sampling"] |= {"num_inference_steps": STUDENT_STEPS, "guidance_scale": 1.0}
        return settings
    model, task = case.split("-")
    settings = describe_cell(model, task, output, images, round_images)
    if algorithm == "policy-gradient" and model == "unet":  # it needs a sampler with stochastic steps
        settings["model"]["scheduler"] = "DDIMScheduler"
    return settings


def configure(case: str, algorithm: str, seed: int, output: Path) -> RunConfig:
    """Return the configuration of one run."""
    name = f"{case}-{algorithm}-{seed}"
    return parse_config(_name_run(name, algorithm, seed, output) | describe_case(case, algorithm, output), where=name)


def _name_run(name: str, algorithm: str, seed: int, output: Path) -> dict[str, Any]:
    return {"name": name, "output": str(output / "recipe"), "seed": seed, "algorithm": algorithm, "tracker": "none"}


def measure(case: str, algorithm: str, seed: int, args: Namespace) -> Result:
    """Run or resume a case with the options of the command line."""
    output = Path(args.output).absolute()
    size = f"{args.images}x{args.round_images}"
    name = "-".join([case, algorithm, "current", size, *args.set, str(seed)]).replace("=", "-")
    settings = _name_run(name, algorithm, seed, output)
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
