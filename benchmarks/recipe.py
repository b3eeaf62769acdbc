"""Do the default settings improve a model, with every algorithm and in every modality?

Each run states only its model, prompts, rewards or data, and how it samples. `TABLE` lists the cases and their
algorithms. Other cases change the guidance scale or the LoRA of the toy model, take its distilled student or a public
CIFAR-10 model, or replace the reward with noise. `counting` is a hard task, and also prints its curve. `sentiment`,
`rings` and `photos` download models. Every run resumes from its folder in `--output`.

    python -m benchmarks.recipe
    python -m benchmarks.recipe --cases translation --algorithms raft --seeds 0
    python -m benchmarks.recipe --cases guidance-1.5 guidance-7.5 student photos
    python -m benchmarks.recipe --cases student student-large-steps student-high-noise --algorithms raft
    python -m benchmarks.recipe --cases counting --algorithms raft
    python -m benchmarks.recipe --cases counting --algorithms policy-gradient nft --seeds 1 --budget 95000
    python -m benchmarks.recipe --cases counting-examples --algorithms sft --seeds 1
    python -m benchmarks.recipe --cases rank-4 rank-64 alpha-4 alpha-64 noise --seeds 0
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import mean
from typing import Any

import torch

from raftdiff.config.loading import PRESETS_DIR, load_preset, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Sample
from raftdiff.reporting.result import Result
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.workflows.compare import load_compare_config

from . import datasets, subject
from .common import parse_args, print_table, run_or_resume
from .few_steps import STUDENT_STEPS, find_student

TABLE = {
    "guidance-5": ["raft", "reward-gradient", "dpo", "rest", "rwr", "policy-gradient", "nft", "ram"],
    "votes": ["dpo"],
    "rings": ["sft"],
    "translation": ["raft", "dpo", "rest", "rwr", "policy-gradient", "ppo"],
    "translation-pairs": ["dpo"],
    "translation-examples": ["sft"],
    "sentiment": ["raft", "dpo", "rest", "ppo"],
}
"""The algorithms of each case. Every algorithm has a row for each modality that it supports."""
OTHER_ALGORITHMS = ["raft", "reward-gradient"]  # of the other cases
ADAPTERS = {"rank-4": {"rank": 4}, "rank-64": {"rank": 64}, "alpha-4": {"alpha": 4}, "alpha-64": {"alpha": 64}}
STUDENT_CASES = {
    "student": {},
    "student-large-steps": {"target_drift": 0.1},
    "student-high-noise": {"target_drift": 0.1, "timesteps": "high-noise"},
}
COLUMNS = ["case", "algorithm", "gain, by seed", "mean", "judge", "diversity", "exported rounds", "passes"]
FULLY_RIGHT = "fully-right"
# In their own units. Other cases report the combined reward.
GAIN_METRICS = {"votes": "shapes-rating", "rings": "ring", "counting": FULLY_RIGHT, "counting-examples": FULLY_RIGHT}
ROUNDS_PER_POINT = 4  # of the curve
TOY_CLIP = {"name": "clip", "options": {"model": "shapes"}}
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
    """Return the toy model with the demo's prompts and rewards. It takes as many samples as the presets."""
    demo = load_preset("demo")
    return {
        "model": "shapes",
        "prompts": demo.prompts.source,
        "rewards": [reward.model_dump() for reward in demo.rewards],
        "sampling": {
            "num_inference_steps": 10,
            "guidance_scale": guidance_scale,
            "samples_per_prompt": 4,
            "batch_size": 64,
        },
        "evaluation": {"prompts": demo.evaluation.prompts, "every": 4, "held_out_rewards": ["shapes-oracle"]},
    }


def describe_counting(case: str, output: Path) -> dict[str, Any]:
    """Return the toy model with prompts for two or three objects. The oracle's fraction of checks is the reward."""
    fully_right = {"name": "shapes-oracle", "label": FULLY_RIGHT, "weight": 0, "options": {"strict": True}}
    settings = describe_toy_model(5.0) | {
        "rounds": 24,
        "prompts": datasets.COUNTING_PROMPTS,
        "rewards": ["shapes-oracle", fully_right],
        "evaluation": {
            "prompts": datasets.HELD_OUT_COUNTING_PROMPTS,
            "seeds_per_prompt": 4,
            "every": 12,
            "held_out_rewards": [TOY_CLIP],
        },
    }
    if case == "counting-examples":
        settings["rounds"] = 2
        settings["data"] = str(datasets.find_dataset(output / case, datasets.write_renderings))
    return settings


def describe_photos() -> dict[str, Any]:
    """Return the model and the rewards of `raftdiff demo photos`."""
    demo = load_compare_config(str(PRESETS_DIR / "demos" / "photos.yaml")).base
    classifier = demo["evaluation"]["held_out_rewards"][0]
    # An unconditional model has a single prompt. It gets the samples of 4 training and 8 evaluation prompts.
    return {
        "model": demo["model"],
        "prompts": demo["prompts"],
        "rewards": demo["rewards"],
        "sampling": {"num_inference_steps": 10, "samples_per_prompt": 32},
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


def describe_case(case: str, algorithm: str, output: Path) -> dict[str, Any]:
    """Return the settings of a case."""
    if case == "votes":
        return describe_votes(output)
    if case == "rings":
        return describe_rings(output)
    if case in ("translation", "translation-pairs", "translation-examples"):
        return describe_translation(case, output)
    if case == "sentiment":
        return describe_sentiment()
    if case == "photos":
        return describe_photos()
    if case.startswith(("guidance-", "counting")):
        if case.startswith("counting"):
            settings = describe_counting(case, output)
        else:
            settings = describe_toy_model(float(case.removeprefix("guidance-")))
        if algorithm == "policy-gradient":  # it needs a sampler with stochastic steps
            settings["model"] = {"path": "shapes", "scheduler": "DDIMScheduler"}
        return settings
    settings = describe_toy_model(5.0)
    if case in STUDENT_CASES:
        settings["model"] = str(find_student(output / "few-steps"))
        settings["sampling"] |= {"num_inference_steps": STUDENT_STEPS, "guidance_scale": 1.0}
        settings["training"] = STUDENT_CASES[case]
    elif case == "noise":
        settings["evaluation"]["held_out_rewards"] += settings["rewards"]
        settings["rewards"] = [NoiseReward.name]
    elif case in ADAPTERS:
        settings["adapter"] = ADAPTERS[case]
    else:
        cases = [*TABLE, "guidance-SCALE", "photos", "noise", "counting", "counting-examples"]
        cases += [*STUDENT_CASES, *ADAPTERS]
        raise SystemExit(f"unknown case {case}; choose from {', '.join(cases)}")
    return settings


def configure(case: str, algorithm: str, seed: int, output: Path, budget: int | None = None) -> RunConfig:
    """Return the configuration of one run, which ends early after `budget` passes."""
    name = f"{case}-{algorithm}-{seed}"
    settings = {"name": name, "output": str(output / "recipe"), "seed": seed, "algorithm": algorithm, "tracker": "none"}
    return parse_config(settings | describe_case(case, algorithm, output) | {"budget": budget}, where=name)


def train(config: RunConfig) -> Result:
    """Run or resume a case, with the rewards that are not registered."""
    rewards = [NoiseReward(), subject.RingReward(), subject.AdherenceReward()]
    return run_or_resume(config, rewards={reward.name: reward for reward in rewards})


def compute_gain(case: str, result: Result) -> float:
    """Return the gain of the exported round. After training on noise, this is the gain in the demo's reward."""
    gains = result.aligned[0].gains
    if case != "noise":
        return gains[GAIN_METRICS.get(case, "reward")].mean
    base = result.base[0].per_sample
    return sum(
        reward.weight * gains[reward.name].mean / float(torch.tensor(base[reward.name]).std())
        for reward in load_preset("demo").rewards
    )


def summarize(case: str, results: Sequence[Result]) -> list[str]:
    """Return the cells of a table row for the seeds of one case and algorithm."""
    gains = [compute_gain(case, result) for result in results]
    judge = results[0].config.evaluation.held_out_rewards[0].reported_name
    judge_gain = mean(result.aligned[0].gains[judge].mean for result in results)
    diversity = mean(
        result.aligned[0].metrics["diversity"].mean / result.base[0].metrics["diversity"].mean for result in results
    )
    passes = mean(sum(cost.passes for report in result.reports for cost in report.costs) for result in results)
    return [
        ", ".join(f"{gain:+.2f}" for gain in gains),
        f"{mean(gains):+.2f}",
        f"{judge_gain:+.3f}",
        f"{diversity:.0%}",
        ", ".join(f"{result.exported.round} ({result.verdict.kind})" for result in results),
        f"{passes:,.0f}",
    ]


def print_curve(algorithm: str, results: Sequence[Result]) -> None:
    """Print the fraction of fully right images over the course of training, for each seed."""
    last_round = min(result.reports[-1].round for result in results)
    rows = []
    for round in [*range(0, last_round, ROUNDS_PER_POINT), last_round]:
        histories = [result.reports[: round + 1] for result in results]
        training = []
        held_out = []
        for reports in histories:
            if recent := [report.rewards[FULLY_RIGHT] for report in reports[1:][-ROUNDS_PER_POINT:]]:
                training.append(f"{mean(recent):.0%}")
            held_out += [f"{evaluation.metrics[FULLY_RIGHT].mean:.0%}" for evaluation in reports[-1].evaluations]
        num_images = sum(report.requested for report in histories[0])
        passes = mean(count_training_passes(reports) for reports in histories)
        rows.append([f"{num_images:,}", f"{passes:,.0f}", ", ".join(training), ", ".join(held_out)])
    columns = ["images", "passes", f"samples of the last {ROUNDS_PER_POINT} rounds", "held-out prompts"]
    print_table(f"\nFully right images with {algorithm}", columns, rows)


def main() -> None:
    args = parse_args(__doc__ or "", cases=list(TABLE), algorithms=["all"], seeds=[0, 1, 2], budget=0)
    rows = []
    for case in args.cases:
        for algorithm in TABLE.get(case, OTHER_ALGORITHMS) if args.algorithms == ["all"] else args.algorithms:
            try:
                results = [
                    train(configure(case, algorithm, seed, Path(args.output), args.budget or None))
                    for seed in args.seeds
                ]
            except ConfigError as error:
                rows.append([case, algorithm, f"rejected: {error}"])
            else:
                rows.append([case, algorithm, *summarize(case, results)])
                if case == "counting":
                    print_curve(algorithm, results)
    print_table("\nGains of the exported LoRA on held-out prompts. The judge is not trained on", COLUMNS, rows)


if __name__ == "__main__":
    main()
