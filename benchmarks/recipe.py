"""Do the default settings improve a model, with every algorithm, in every modality, and on every kind of model?

Each run states only its model, prompts, rewards or data, and how it samples. A case such as `transformer-counting` is
one of `benchmarks.models.MODELS` and one of `TASKS`, in the rounds of the presets. `TABLE` lists the cases that run by
default, and their algorithms. Other cases change the guidance scale or the LoRA of the toy model, take its distilled
student, or replace the reward with noise. `sentiment`, `rings` and the photos download models. Every run resumes from
its folder in `--output`. The case `options` has a table of its own, with the rows of `benchmarks.options`.

    python -m benchmarks.recipe
    python -m benchmarks.recipe --cases unet-left transformer-left unet-rating transformer-rating --against 0.8.0
    python -m benchmarks.recipe --cases unet-easy transformer-easy unet-counting --algorithms raft
    python -m benchmarks.recipe --cases unet-easy transformer-easy --algorithms raft --seeds 0 --version 0.4.0
    python -m benchmarks.recipe --cases unet-counting --images 6144 --round-images 32
    python -m benchmarks.recipe --cases photos-detail --set training.loss_weighting=velocity
    python -m benchmarks.recipe --cases translation --algorithms raft --seeds 0
    python -m benchmarks.recipe --cases guidance-1.5 guidance-7.5 student
    python -m benchmarks.recipe --cases counting-examples --algorithms sft --seeds 1
    python -m benchmarks.recipe --cases rank-4 rank-64 alpha-4 alpha-64 noise --seeds 0
    python -m benchmarks.recipe --cases options --seeds 0
    python -m benchmarks.recipe --cases options --options default dora
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from argparse import Namespace
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import mean, stdev
from typing import Any

import numpy as np
import torch
import yaml

from raftdiff.config.comparison import load_compare_config, merge_settings
from raftdiff.config.loading import PRESETS_DIR, load_preset, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Sample
from raftdiff.reporting.result import Result
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.workflows.evaluate import evaluate_lora
from raftdiff.workflows.export import export_merged
from raftdiff.workflows.report import rewrite_report
from tools.shapes.flow import FLOW_DIR

from . import datasets, options, subject, tastes, timed_run
from .common import TOY_CLIP, TOY_REWARDS, apply_assignments, build_parser, print_table, run_or_resume
from .few_steps import STUDENT_STEPS, find_student
from .models import MODELS, describe_model
from .time_to_gain import OLD_COMMITS, install_old_version

TASKS = {"left": 3072, "rating": 3072, "noise": 3072, "easy": 512, "counting": 1536, "detail": 64, "car": 96}
"""The number of training images of each task. The last two are for the photos, and the others for the toy models."""
TABLE = {
    "unet-left": ["raft"],
    "transformer-left": ["raft"],
    "unet-rating": ["raft"],
    "transformer-rating": ["raft"],
    "transformer-noise": ["raft"],
    "unet-easy": ["raft", "reward-gradient", "dpo", "rest", "policy-gradient", "nft"],
    "transformer-easy": ["raft", "reward-gradient", "dpo", "rest"],
    "transformer-bf16-easy": ["raft"],
    "transformer-nf4-easy": ["raft"],
    "unet-counting": ["raft"],
    "transformer-counting": ["raft"],
    "photos-detail": ["raft"],
    "votes": ["dpo"],
    "rings": ["sft"],
    "translation": ["raft", "dpo", "rest", "policy-gradient", "ppo"],
    "translation-pairs": ["dpo"],
    "translation-examples": ["sft"],
    "sentiment": ["raft", "dpo", "rest", "ppo"],
}
"""The algorithms of each case. Every algorithm has a row for each modality that it supports."""
SHORT_CASES = ("unet", "transformer")
"""The models of `configure_short_case`."""
OTHER_ALGORITHMS = ["raft", "reward-gradient"]  # of the other cases
NUM_ROUNDS = 4  # of the cases that are not a model with a task
ROUND_IMAGES = 64
LARGE_ROUND_VERSIONS = ("0.4.0", "0.5.0")  # which also had no final evaluation
OLD_ROUND_IMAGES = 128  # in their presets
TASTE_EVALUATION_IMAGES = 192  # between evaluations, to find when a run reaches the gain of an older version
SMALL_ROUND_IMAGES = 32
ADAPTERS = {"rank-4": {"rank": 4}, "rank-64": {"rank": 64}, "alpha-4": {"alpha": 4}, "alpha-64": {"alpha": 64}}
STUDENT_CASES = {
    "student": {},
    "student-large-steps": {"target_drift": 0.1},
    "student-high-noise": {"target_drift": 0.1, "timesteps": "high-noise"},
}
BEST_OF = 8  # the held-out seeds of a taste
COLUMNS = ["case", "algorithm", "gain, by seed", "mean", "in stds", "judge", "right", f"base, best of {BEST_OF}"]
COLUMNS += ["diversity", "verdicts", "passes", "CPU seconds", "rounds near the target drift"]
VERSION_COLUMNS = ["older gain, by seed", "passes to that gain, over its own"]
FULLY_RIGHT = "fully-right"
# By case or task, in their own units. Other cases report the combined reward.
GAIN_METRICS = {
    "left": "left",
    "rating": "shapes-rating",
    "easy": "shapes-rating",
    "counting": FULLY_RIGHT,
    "detail": "jpeg",
    "votes": "shapes-rating",
    "rings": "ring",
    "counting-examples": FULLY_RIGHT,
}
TASTES = {"left": {"name": f"{tastes.__file__}:left", "label": "left"}, "rating": {"name": "shapes-rating"}}
STRICT_ORACLE = {"name": "shapes-oracle", "label": FULLY_RIGHT, "weight": 0, "options": {"strict": True}}
SHARPNESS = {"name": "image-stats", "label": "sharpness", "options": {"metric": "sharpness"}}
WITHOUT_OTHER_PROMPTS: dict[str, Any] = {"evaluation": {"other_prompts": []}}  # no table reads them
OFFLINE_DPO = {"name": "dpo", "options": {"source": "offline"}}
SST2 = {"model": "distilbert/distilbert-base-uncased-finetuned-sst-2-english", "label": "POSITIVE"}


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


def describe_toy_model(guidance_scale: float) -> dict[str, Any]:
    """Return the toy model with prompts for single objects. It takes as many samples as the presets."""
    preset = load_preset("shapes-aesthetic")
    return {
        "model": "shapes",
        "rounds": NUM_ROUNDS,
        "prompts": {"source": preset.prompts.source, "per_round": 32},
        "rewards": TOY_REWARDS,
        "sampling": {
            "num_inference_steps": 10,
            "guidance_scale": guidance_scale,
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
    if task == "car":
        photos = describe_photos()
        photos["evaluation"]["held_out_rewards"].insert(0, SHARPNESS)
        return merge_settings(photos, {"sampling": {"num_inference_steps": 16}})
    if task == "detail":  # an image with more fine detail has a larger file
        return {
            "prompts": {"source": []},
            "rewards": [{"name": "jpeg", "options": {"sign": 1}}],
            "sampling": {"num_inference_steps": 16, "batch_size": 8},
            "evaluation": {"seeds_per_prompt": 16, "held_out_rewards": [SHARPNESS]},
        }
    settings = describe_toy_model(5.0)
    if task in TASTES or task == "noise":  # the only reward. Nothing but the recipe keeps the prompts
        evaluation = {"held_out_rewards": [TOY_CLIP, STRICT_ORACLE], "seeds_per_prompt": BEST_OF, "max_final_seeds": 0}
        changes = {"prompts": {"source": "shapes:open/144/77"}, "rewards": [TASTES.get(task, NoiseReward.name)]}
        return merge_settings(settings, changes, {"evaluation": evaluation})
    settings["sampling"]["num_inference_steps"] = 20
    settings["evaluation"]["held_out_rewards"].append("shapes-rating")
    if task == "counting":  # prompts for two or three objects, and the oracle's fraction of checks as the reward
        settings["prompts"] = {"source": datasets.COUNTING_PROMPTS}
        settings["rewards"] = ["shapes-oracle", STRICT_ORACLE]
        prompts = datasets.HELD_OUT_COUNTING_PROMPTS
        settings["evaluation"] = {
            "prompts": prompts,
            "seeds_per_prompt": 4,
            "num_interim_prompts": None,
            "held_out_rewards": [TOY_CLIP],
        }
    return settings


def describe_cell(model: str, task: str, output: Path, images: int = 0, round_images: int = 0) -> dict[str, Any]:
    """Return a model with a task, by default in the rounds of the presets. Only the last round is evaluated."""
    settings = describe_task(task) | {"model": describe_model(model, output)}
    sampling = settings["sampling"]
    if model == "photos":  # it has a single prompt
        round_images = round_images or SMALL_ROUND_IMAGES
        sampling["samples_per_prompt"] = round_images
    else:
        round_images = round_images or ROUND_IMAGES
        settings["prompts"]["per_round"] = round_images // sampling["samples_per_prompt"]
    settings["rounds"] = math.ceil((images or TASKS[task]) / round_images)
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
    toy_model = describe_toy_model(5.0)
    return toy_model | {
        "algorithm": OFFLINE_DPO,
        "data": str(datasets.find_dataset(output / "votes", datasets.write_votes) / datasets.TABLE),
        "prompts": toy_model["evaluation"]["prompts"],
        "rewards": [],
        "evaluation": {"held_out_rewards": ["shapes-oracle", "shapes-rating"]},
    }


def describe_rings(output: Path) -> dict[str, Any]:
    """Return the toy model with the example images of `benchmarks.subject`."""
    rings = subject.CASES["rings"]
    return rings | {
        "references": str(datasets.find_dataset(output / "rings", subject.draw_rings)),
        "evaluation": rings["evaluation"] | {"held_out_rewards": ["adherence", "ring"]},
    }


def describe_translation(case: str, output: Path) -> dict[str, Any]:
    """Return the toy language model with its exact reward, and with data in the cases that have any."""
    judge = {"name": "shapes-translation", "label": "translation-strict", "options": {"strict": True}}
    settings: dict[str, Any] = {
        "model": {"modality": "text", "path": "shapes"},
        "prompts": "shapes-text:translation/400",
        "rewards": ["shapes-translation"],
        "sampling": {"max_new_tokens": 32, "batch_size": 128},
        "evaluation": {"prompts": "shapes-text:translation/96/12", "held_out_rewards": [judge]},
    }
    if case == "translation-pairs":
        settings["algorithm"] = OFFLINE_DPO
        settings["data"] = str(datasets.find_dataset(output / case, datasets.write_translation_pairs) / datasets.TABLE)
    elif case == "translation-examples":
        settings["data"] = str(datasets.find_dataset(output / case, datasets.write_translations) / datasets.TABLE)
    return settings


def describe_sentiment() -> dict[str, Any]:
    """Return DistilGPT-2 with a sentiment lexicon as the reward, and a classifier as the judge."""
    judge = {"name": "reward-model", "label": "sst-2", "options": SST2}
    return {
        "model": {"modality": "text", "path": "distilbert/distilgpt2"},
        "prompts": "shapes-text:continuation/256/1",
        "rewards": ["sentiment"],
        "sampling": {"max_new_tokens": 12, "batch_size": 64},
        "evaluation": {"prompts": "shapes-text:continuation/48/2", "held_out_rewards": [judge]},
    }


def describe_case(case: str, algorithm: str, output: Path, images: int = 0, round_images: int = 0) -> dict[str, Any]:
    """Return the settings of a case. The numbers of images apply to those of a model and a task."""
    model, _, task = case.rpartition("-")
    if model in MODELS and task in TASKS:
        settings = describe_cell(model, task, output, images, round_images)
        if algorithm == "policy-gradient" and model == "unet":  # it needs a sampler with stochastic steps
            settings["model"]["scheduler"] = "DDIMScheduler"
        return settings
    if case == "counting-examples":
        data = datasets.find_dataset(output / case, datasets.write_renderings)
        return describe_task("counting") | {"rounds": 2, "data": str(data)}
    if case == "votes":
        return describe_votes(output)
    if case == "rings":
        return describe_rings(output)
    if case in ("translation", "translation-pairs", "translation-examples"):
        return describe_translation(case, output)
    if case == "sentiment":
        return describe_sentiment()
    if case.startswith("guidance-"):
        settings = describe_toy_model(float(case.removeprefix("guidance-")))
        settings["sampling"]["num_inference_steps"] = 20  # in fewer, it would count as distilled at a low scale
        return settings
    settings = describe_toy_model(5.0)
    if case in STUDENT_CASES:
        settings["model"] = str(find_student(output / "few-steps"))
        settings["sampling"] |= {"num_inference_steps": STUDENT_STEPS, "guidance_scale": 1.0}
        settings["training"] = STUDENT_CASES[case]
    elif case == "noise":
        settings["evaluation"]["held_out_rewards"] += TOY_REWARDS
        settings["rewards"] = [NoiseReward.name]
    elif case in ADAPTERS:
        settings["adapter"] = ADAPTERS[case]
    else:
        cases = [*TABLE, "MODEL-TASK", "guidance-SCALE", "noise", "counting-examples", "options"]
        cases += [*STUDENT_CASES, *ADAPTERS]
        raise SystemExit(f"unknown case {case}; choose from {', '.join(cases)}")
    return settings


def configure(case: str, algorithm: str, seed: int, output: Path) -> RunConfig:
    """Return the configuration of one run."""
    name = f"{case}-{algorithm}-{seed}"
    return parse_config(_name_run(name, algorithm, seed, output) | describe_case(case, algorithm, output), where=name)


def _name_run(name: str, algorithm: str, seed: int, output: Path) -> dict[str, Any]:
    return {"name": name, "output": str(output / "recipe"), "seed": seed, "algorithm": algorithm, "tracker": "none"}


def train(config: RunConfig) -> Result:
    """Run or resume a case, with the rewards that are not registered."""
    rewards = [NoiseReward(), subject.RingReward(), subject.AdherenceReward()]
    return run_or_resume(config, rewards={reward.name: reward for reward in rewards})


def train_old_version(version: str, settings: dict[str, Any], output: Path) -> Result:
    """Run or resume a case with an older version in another process, and read its folder with this version."""
    folder = Path(settings["output"], settings["name"])
    if not (folder / "lora").exists():
        environment = os.environ | {"PYTHONPATH": str(install_old_version(version, output))}
        file = output / f"{settings['name']}.yaml"
        file.write_text(yaml.safe_dump(settings), encoding="utf-8")
        subprocess.run([sys.executable, "-P", timed_run.__file__, file], env=environment, check=True)
    return rewrite_report(folder)


def measure(case: str, algorithm: str, seed: int, version: str, args: Namespace) -> Result:
    """Run or resume a case with the options of the command line."""
    output = Path(args.output).absolute()
    variant = [version, f"{args.images}x{args.round_images}"]
    name = "-".join([case, algorithm, *variant, *args.set, str(seed)]).replace("=", "-")
    is_old = version in LARGE_ROUND_VERSIONS
    round_images = args.round_images or (OLD_ROUND_IMAGES if is_old and not case.startswith("photos") else 0)
    settings = _name_run(name, algorithm, seed, output)
    settings |= describe_case(case, algorithm, output, args.images, round_images)
    if case.rpartition("-")[2] in TASTES and args.against and not is_old:
        settings["evaluation"]["every"] = math.ceil(TASTE_EVALUATION_IMAGES / (round_images or ROUND_IMAGES))
    if is_old:
        settings["evaluation"].pop("num_interim_prompts", None)  # they always take all prompts
    settings = merge_settings(settings, {} if is_old else WITHOUT_OTHER_PROMPTS)
    settings = apply_assignments(settings, args.set)
    if version in OLD_COMMITS:
        result = train_old_version(version, settings, output)
    else:
        result = train(parse_config(settings, where=name))
    if "nf4" not in case:
        return result
    unquantized = evaluate_lora(result.folder, model=FLOW_DIR)
    held_out = replace(result.final["held-out"], base=tuple(unquantized.base), aligned=tuple(unquantized.aligned))
    return replace(result, final={"held-out": held_out}, verdict=unquantized.verdict)


def measure_option(name: str, seed: int, output: Path) -> Result:
    """Run or resume a row of `benchmarks.options`. Only its last round is evaluated."""
    option = options.OPTIONS[name]
    if option.case == "rings":
        settings = describe_rings(output) | {"rounds": NUM_ROUNDS}
        settings["references"] = {"path": settings["references"], "trigger": options.TRIGGER, "eval_fraction": 0}
    else:
        settings = describe_short_case(option.case, output)
    settings = _name_run(f"options-{name}-{seed}", "raft", seed, output) | settings
    settings = merge_settings(settings, option.changes, options.prepare_files(name, output))
    settings["evaluation"] |= {"every": settings["rounds"], "early_stopping": False, "max_final_seeds": 0}
    if name == "teacher":
        settings["algorithm"] = {"teacher": str(export_merged(measure_option("default", seed, output).folder))}
    return train(parse_config(settings, where=name))


def print_options(names: Sequence[str], seed: int, output: Path) -> None:
    """Run or resume rows of `benchmarks.options`, and print their table."""
    rows = [options.summarize(name, measure_option(name, seed, output)) for name in names]
    print_table(f"\nGains of the last round on held-out prompts, with seed {seed}", options.COLUMNS, rows)


def get_gain_metric(case: str) -> str:
    """Return the name of the metric whose gain a case reports."""
    return GAIN_METRICS.get(case) or GAIN_METRICS.get(case.rpartition("-")[2], "reward")


def compute_gain(case: str, result: Result) -> float:
    """Return the gain of the exported round. After training on noise, this is the gain in `TOY_REWARDS`."""
    gains = result.aligned[0].gains
    if case != "noise":
        return gains[get_gain_metric(case)].mean
    base = result.base[0].per_sample
    return sum(reward["weight"] * gains[reward["name"]].mean / stdev(base[reward["name"]]) for reward in TOY_REWARDS)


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
    gains = [compute_gain(case, result) for result in results]
    metric = get_gain_metric(case)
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
        ", ".join(result.verdict.kind for result in results),
        f"{mean(count_training_passes(result.reports) for result in results):,.0f}",
        f"{mean(timed_run.read_cpu_seconds(result.folder) for result in results):.0f}",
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


def count_passes_to_gain(case: str, result: Result, gain: float) -> float:
    """Return the training passes after which a run first had a gain, interpolated between its evaluations, or inf."""
    last_passes = 0
    last_gain = 0.0
    for report in result.reports[1:]:
        if not report.evaluations:
            continue
        passes = count_training_passes(result.reports[: report.round + 1])
        reached = report.evaluations[0].gains[get_gain_metric(case)].mean
        if reached >= gain:
            return float(np.interp(gain, [last_gain, reached], [last_passes, passes]))
        last_passes = passes
        last_gain = reached
    return math.inf


def compare_versions(case: str, results: Sequence[Result], old_results: Sequence[Result]) -> list[str]:
    """Return the cells of `VERSION_COLUMNS`."""
    old_gains = [compute_gain(case, result) for result in old_results]
    old_passes = mean(count_training_passes(result.reports) for result in old_results)
    # Paired, because a run's seed also decides the images that it is evaluated on.
    passes = mean(count_passes_to_gain(case, result, gain) for result, gain in zip(results, old_gains, strict=True))
    return [", ".join(f"{gain:+.2f}" for gain in old_gains), f"{passes / old_passes:.2f}"]


def main() -> None:
    parser = build_parser(__doc__ or "", cases=list(TABLE), algorithms=["all"], seeds=[0, 1, 2])
    parser.add_argument("--images", type=int, default=0, help="training images of a task, instead of its own number")
    parser.add_argument("--round-images", type=int, default=0, help="images in a round, instead of the presets'")
    parser.add_argument("--version", choices=["current", *OLD_COMMITS], default="current", help="of raftdiff")
    parser.add_argument("--against", choices=list(OLD_COMMITS), help="also run this version, and compare with it")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="settings instead of the defaults")
    names = list(options.OPTIONS)
    parser.add_argument("--options", nargs="+", choices=names, default=names, metavar="NAME", help="rows of `options`")
    args = parser.parse_args()
    rows = []
    for case in args.cases:
        if case == "options":
            for seed in args.seeds:
                print_options(args.options, seed, Path(args.output).absolute())
            continue
        for algorithm in TABLE.get(case, OTHER_ALGORITHMS) if args.algorithms == ["all"] else args.algorithms:
            try:
                results = [measure(case, algorithm, seed, args.version, args) for seed in args.seeds]
            except ConfigError as error:
                rows.append([case, algorithm, f"rejected: {error}"])
                continue
            rows.append([case, algorithm, *summarize(case, results)])
            if args.version == "current" and not (args.set or args.images or args.round_images):
                save_row(rows[-1], results[0].folder.parent)
            if args.against:
                old_results = [measure(case, algorithm, seed, args.against, args) for seed in args.seeds]
                rows[-1] += compare_versions(case, results, old_results)
    if not rows:
        return
    title = "Gains of the exported LoRA on held-out prompts. The judge is not trained on. Costs are without evaluations"
    print_table(f"\n{title}", COLUMNS + VERSION_COLUMNS if args.against else COLUMNS, rows)


if __name__ == "__main__":
    main()
