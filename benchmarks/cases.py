"""The settings of the runs on which the recipe is measured. They state only a model, prompts, rewards and sampling."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from raftdiff.config.comparison import load_compare_config, merge_settings
from raftdiff.config.loading import PRESETS_DIR, load_preset, parse_config
from raftdiff.config.schema import AUTO, RunConfig
from raftdiff.core.reward import DifferentiableReward
from raftdiff.core.types import Sample

from . import datasets, tastes
from .common import TOY_CLIP, TOY_REWARDS
from .models import describe_model
from .student import STUDENT_STEPS

TOY_MODELS = ("unet", "transformer")
TASKS = {"left": 0, "rating": 0, "noise": 0, "easy": 512, "counting": 0}
"""The number of training images of each task, or 0 to train until the run has converged."""
TOY_CASES = [f"{model}-{task}" for task in TASKS for model in TOY_MODELS]
CASES = [*TOY_CASES, "votes", "student"]
NUM_ROUNDS = 4  # of the cases that are not a model with a task
ROUND_IMAGES = 64
SMALL_ROUND_IMAGES = 32
COUNTING_PROMPTS = "shapes:count/240"
HELD_OUT_COUNTING_PROMPTS = "shapes:count/96/5"
BEST_OF = 8  # the held-out seeds of a taste
FULLY_RIGHT = "fully-right"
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
    return parse_config(name_run(name, algorithm, seed, output) | describe_case(case, algorithm, output), where=name)


def name_run(name: str, algorithm: str, seed: int, output: Path) -> dict[str, Any]:
    """Return the settings that tell the runs of a case apart."""
    return {"name": name, "output": str(output / "recipe"), "seed": seed, "algorithm": algorithm, "tracker": "none"}
