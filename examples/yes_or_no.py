"""AI feedback on images, from a vision-language model that answers yes or no well and compares badly.

    python examples/yes_or_no.py

SmolVLM-256M is asked one question for each principle about each image of the embedded model. The differences of its
log-odds label the pairs, a preference model learns each principle, and RAFT trains on both. The judges are exact: they
measure in the pixels what the questions ask for.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from PIL import Image

from raftdiff.cli.main import run_command, run_script
from raftdiff.reward_models.function import FunctionReward
from raftdiff.runtime.terminal import Console
from raftdiff.workflows.compare import CompareConfig, run_comparison

PRINCIPLES = {"dark": "a black background", "large": "a very large shape"}
JUDGE = "HuggingFaceTB/SmolVLM-256M-Instruct"
KINDS = [
    f"a {color} {shape}".replace("a orange", "an orange")
    for shape in ("circle", "square", "triangle", "cross")
    for color in ("red", "green", "blue", "yellow", "purple", "orange")
]
HELD_OUT = KINDS[::5] + KINDS[2:3]
TRAIN = [prompt for prompt in KINDS if prompt not in HELD_OUT]


def background(image: Image.Image) -> np.ndarray:
    """The median color of the border, [3] from 0 to 1."""
    pixels = np.asarray(image) / 255
    return np.median(np.concatenate([pixels[0], pixels[-1], pixels[:, 0], pixels[:, -1]]), axis=0)


def darkness(images: Sequence[Image.Image], prompts: Sequence[str]) -> list[float]:
    return [1 - background(image).mean() for image in images]


def area(images: Sequence[Image.Image], prompts: Sequence[str]) -> list[float]:
    """The share of the pixels that differ from the background."""
    return [(np.abs(np.asarray(image) / 255 - background(image)).max(2) > 0.2).mean() for image in images]


MEASURES = {function.__name__: FunctionReward(function, function.__name__) for function in (darkness, area)}


def preference_models(folder: Path, console: Console) -> Path:
    """Sample images, label them and train the preference models, as far as that is not done. Returns their folder."""
    run, principles = folder / "samples", folder / "principles"
    principles.mkdir(parents=True, exist_ok=True)
    for name, wording in PRINCIPLES.items():
        principle = {"name": name, "modality": "image", "direction": "more", "wording": wording}
        (principles / f"{name}.yaml").write_text(json.dumps(principle))
    if not (run / "lora").exists():  # only its samples are of use: those of its first round are the base model's
        settings = {"name": run.name, "output": str(folder), "rounds": 1, "prompts": TRAIN, "tracker": "none"}
        settings |= {"sampling": {"samples_per_prompt": 4, "num_inference_steps": 10, "guidance_scale": 1.5}}
        (folder / "samples.yaml").write_text(json.dumps(settings | {"training": {"steps": 1}}))
        begun = (run / "config.yaml").exists()
        run_command(["resume", run] if begun else ["train", folder / "samples.yaml"], console)
    if not all((run / "preference" / name).exists() for name in PRINCIPLES):
        judge = ["--judge", "yes-no", "--option", f"model={JUDGE}"]
        run_command(["feedback", run, "--principles", principles, *judge, "--pairs-per-prompt", 6], console)
        run_command(["preference", "train", run], console)
    return run / "preference"


def settings(output: str, seeds: Sequence[int], models: Path) -> CompareConfig:
    base = {
        "rounds": 2,
        "adapter": {"targets": "all"},
        "prompts": TRAIN,
        "rewards": [{"name": "preference", "label": n, "options": {"path": str(models / n)}} for n in PRINCIPLES],
        "sampling": {"samples_per_prompt": 8, "batch_size": 48, "num_inference_steps": 10, "guidance_scale": 1.5},
        "training": {"learning_rate": 2e-3, "batch_size": 16, "steps": 24},
        "evaluation": {
            "prompts": HELD_OUT,
            "seeds_per_prompt": 8,
            "every": 2,
            "held_out_rewards": [*MEASURES, "shapes-oracle"],
        },
        "tracker": "none",
    }
    methods = {"raft": {}, "random": {"algorithm": {"options": {"selection": "random"}}}}
    return CompareConfig(name="yes-or-no", output=output, budget=None, seeds=seeds, base=base, methods=methods)


def main(args: argparse.Namespace, console: Console) -> None:
    config = settings(args.output, args.seeds, preference_models(Path(args.output) / "yes-or-no", console))
    run_comparison(config, console, rewards=MEASURES)


if __name__ == "__main__":
    run_script(main, __doc__)
