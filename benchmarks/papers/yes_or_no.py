"""AI feedback on images, from a vision-language model that can answer yes/no questions but cannot compare images.

    python -m benchmarks.papers.yes_or_no

SmolVLM-256M is asked one question for each principle about each image from the toy model. The differences of its
log-odds label the pairs, a preference model learns each principle, and RAFT trains on both. The judges are exact: they
measure in the pixels what the questions ask for.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from PIL import Image

from raftdiff import CompareConfig, RunConfig, compare_methods, create_display
from raftdiff.principles import Principle
from raftdiff.reward_models.function import FunctionReward

from .experiment import learn_preferences, print_results, run_experiment

PRINCIPLES = {"dark": "a black background", "large": "a very large shape"}
JUDGE_MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
PROMPTS = [
    f"a {color} {shape}".replace("a orange", "an orange")
    for shape in ("circle", "square", "triangle", "cross")
    for color in ("red", "green", "blue", "yellow", "purple", "orange")
]
HELD_OUT_PROMPTS = PROMPTS[::5] + PROMPTS[2:3]
TRAIN_PROMPTS = [prompt for prompt in PROMPTS if prompt not in HELD_OUT_PROMPTS]
FOREGROUND_THRESHOLD = 0.2  # difference from the background in any channel, on a scale of 0 to 1


def _estimate_background(pixels_HWC: np.ndarray) -> np.ndarray:
    """Return the median color of the border, [3]."""
    border_NC = np.concatenate([pixels_HWC[0], pixels_HWC[-1], pixels_HWC[:, 0], pixels_HWC[:, -1]])
    return np.median(border_NC, axis=0)


def measure_darkness(images: Sequence[Image.Image], prompts: Sequence[str]) -> list[float]:
    """Return the darkness of each image's background, from 0 for white to 1 for black."""
    scores = []
    for image in images:
        pixels_HWC = np.asarray(image) / 255
        scores.append(1 - _estimate_background(pixels_HWC).mean())
    return scores


def measure_area(images: Sequence[Image.Image], prompts: Sequence[str]) -> list[float]:
    """Return the fraction of each image's pixels that differ from its background."""
    scores = []
    for image in images:
        pixels_HWC = np.asarray(image) / 255
        distance_HW = np.abs(pixels_HWC - _estimate_background(pixels_HWC)).max(axis=2)
        scores.append((distance_HW > FOREGROUND_THRESHOLD).mean())
    return scores


PIXEL_REWARDS = {"darkness": FunctionReward(measure_darkness, "darkness"), "area": FunctionReward(measure_area, "area")}


def train_rewards(folder: Path) -> Path:
    """Train a preference model for each principle on images from the base model.

    Args:
        folder: the folder of the experiment.

    Returns:
        The folder that contains the preference models.
    """
    config = RunConfig(
        name="samples",
        output=str(folder),
        rounds=1,
        prompts={"source": TRAIN_PROMPTS, "per_round": None},
        sampling={"samples_per_prompt": 4, "num_inference_steps": 10, "guidance_scale": 1.5},
        training={"steps": 1},
        evaluation={"seeds_per_prompt": 2, "other_prompts": []},  # only the samples of this run are used
        tracker="none",
    )
    principles = [
        Principle(name=name, modality="image", direction="more", wording=wording)
        for name, wording in PRINCIPLES.items()
    ]
    return learn_preferences(config, principles, "yes-no", {"model": JUDGE_MODEL})


def build_config(output: str, seeds: Sequence[int], models_dir: Path) -> CompareConfig:
    """Configure RAFT, and random selection as a control.

    Args:
        output: the parent folder of the experiment.
        seeds: the training seeds.
        models_dir: the folder with a preference model for each principle.

    Returns:
        The configuration of the comparison.
    """
    rewards = [
        {"name": "preference", "label": name, "options": {"path": str(models_dir / name)}} for name in PRINCIPLES
    ]
    base = {
        "rounds": 2,
        "prompts": {"source": TRAIN_PROMPTS, "per_round": None},
        "rewards": rewards,
        "sampling": {"samples_per_prompt": 8, "batch_size": 48, "num_inference_steps": 10, "guidance_scale": 1.5},
        "training": {"target_drift": 0.1, "timesteps": "balanced"},  # the model is not distilled
        "evaluation": {
            "prompts": HELD_OUT_PROMPTS,
            "seeds_per_prompt": 8,
            "every": 2,
            "held_out_rewards": [*PIXEL_REWARDS, "shapes-oracle"],
        },
        "tracker": "none",
    }
    methods = {"raft": {}, "random": {"algorithm": {"options": {"selection": "random"}}}}
    return CompareConfig(name="yes-or-no", output=output, budget=None, seeds=seeds, base=base, methods=methods)


def main(output: str, seeds: Sequence[int]) -> None:
    """Run the experiment under `output`, once for each training seed, and print the results."""
    models_dir = train_rewards(Path(output) / "yes-or-no")
    config = build_config(output, seeds, models_dir)
    comparison = compare_methods(config, rewards=PIXEL_REWARDS, make_display=create_display)
    print_results(comparison.methods, comparison.report_path)


if __name__ == "__main__":
    run_experiment(main, __doc__)
