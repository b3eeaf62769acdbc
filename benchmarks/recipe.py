"""Do the default settings improve a model, at the guidance scales that people use?

Each run states only its model, prompts, rewards, steps and guidance. The cases are the toy model at three guidance
scales, its distilled student, and a public CIFAR-10 model, which is downloaded. The variations of the toy model change
the LoRA's rank or alpha, replace the reward with noise, or take the short rounds of the presets. Every run
resumes from its folder in `--output`.

    python -m benchmarks.recipe
    python -m benchmarks.recipe --cases guidance-5 --algorithms raft --seeds 0
    python -m benchmarks.recipe --cases rank-4 rank-64 alpha-4 alpha-64 noise --seeds 0
    python -m benchmarks.recipe --cases short
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any

import torch

from raftdiff.config.loading import PRESETS_DIR, load_preset, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Sample
from raftdiff.reporting.result import Result
from raftdiff.workflows.compare import load_compare_config

from .common import parse_args, print_table, run_or_resume
from .few_steps import STUDENT_STEPS, find_student

CASES = ["guidance-1.5", "guidance-5", "guidance-7.5", "student", "photos"]
ADAPTERS = {"rank-4": {"rank": 4}, "rank-64": {"rank": 64}, "alpha-4": {"alpha": 4}, "alpha-64": {"alpha": 64}}
COLUMNS = ["case", "algorithm", "reward, by seed", "mean", "judge", "diversity", "exported rounds", "passes"]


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
    """Return the toy model with the demo's prompts and rewards. The batch size of sampling changes only the speed."""
    demo = load_preset("demo")
    return {
        "model": "shapes",
        "prompts": demo.prompts.source,
        "rewards": [reward.model_dump() for reward in demo.rewards],
        "sampling": {"num_inference_steps": 10, "guidance_scale": guidance_scale, "batch_size": 64},
        "evaluation": {"prompts": demo.evaluation.prompts, "held_out_rewards": ["shapes-oracle"]},
    }


def describe_photos(algorithm: str) -> dict[str, Any]:
    """Return the model and the rewards of `raftdiff demo photos`."""
    demo = load_compare_config(str(PRESETS_DIR / "demos" / "photos.yaml")).base
    classifier = demo["evaluation"]["held_out_rewards"][0]
    # An unconditional model has a single prompt. It gets the samples of 4 training and 8 evaluation prompts.
    return {
        "model": demo["model"],
        "prompts": demo["prompts"],
        "rewards": demo["rewards"],
        "algorithm": {"name": algorithm, "options": {"keep": 4} if algorithm == "raft" else {}},
        "sampling": {"num_inference_steps": 10, "samples_per_prompt": 32},
        "evaluation": {"seeds_per_prompt": 16, "held_out_rewards": [classifier]},
    }


def describe_case(case: str, algorithm: str, output: Path) -> dict[str, Any]:
    """Return the settings of a case."""
    if case == "photos":
        return describe_photos(algorithm)
    if case.startswith("guidance-"):
        return describe_toy_model(float(case.removeprefix("guidance-")))
    settings = describe_toy_model(5.0)
    if case == "student":
        settings["model"] = str(find_student(output / "few-steps"))
        settings["sampling"] |= {"num_inference_steps": STUDENT_STEPS, "guidance_scale": 1.0}
    elif case == "noise":
        settings["evaluation"]["held_out_rewards"] += settings["rewards"]
        settings["rewards"] = [NoiseReward.name]
    elif case == "short":
        preset = load_preset("sdxl-taste")
        settings["prompts"] = {"source": settings["prompts"], "per_round": preset.prompts.per_round}
        settings["sampling"]["samples_per_prompt"] = preset.sampling.samples_per_prompt
        settings["evaluation"]["every"] = preset.evaluation.every
    elif case in ADAPTERS:
        settings["adapter"] = ADAPTERS[case]
    else:
        cases = ["guidance-SCALE", "student", "photos", "noise", "short", *ADAPTERS]
        raise SystemExit(f"unknown case {case}; choose from {', '.join(cases)}")
    return settings


def configure(case: str, algorithm: str, seed: int, output: Path) -> RunConfig:
    """Return the configuration of one run."""
    name = f"{case}-{algorithm}-{seed}"
    settings = {"name": name, "output": str(output / "recipe"), "seed": seed, "algorithm": algorithm, "tracker": "none"}
    return parse_config(settings | describe_case(case, algorithm, output), where=name)


def compute_gain(result: Result) -> float:
    """Return the gain of the exported round in the reward. After training on noise, this is the demo's reward."""
    gains = result.aligned[0].gains
    if result.config.trained_rewards != [NoiseReward.name]:
        return gains["reward"].mean
    base = result.base[0].per_sample
    return sum(
        reward.weight * gains[reward.name].mean / float(torch.tensor(base[reward.name]).std())
        for reward in load_preset("demo").rewards
    )


def summarize(results: Sequence[Result]) -> list[str]:
    """Return the cells of a table row for the seeds of one case and algorithm."""
    gains = [compute_gain(result) for result in results]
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


def main() -> None:
    args = parse_args(__doc__ or "", cases=CASES, algorithms=["raft", "reward-gradient"], seeds=[0, 1, 2])
    rows = []
    for case, algorithm in product(args.cases, args.algorithms):
        configs = [configure(case, algorithm, seed, Path(args.output)) for seed in args.seeds]
        results = [run_or_resume(config, rewards={NoiseReward.name: NoiseReward()}) for config in configs]
        rows.append([case, algorithm, *summarize(results)])
    print_table("\nGains of the exported LoRA on held-out prompts. The judge is not trained on", COLUMNS, rows)


if __name__ == "__main__":
    main()
