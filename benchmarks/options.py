"""The rows of `python -m benchmarks.recipe --cases options`: one short run for each option that no preset uses."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from diffusers import StableDiffusionImg2ImgPipeline
from PIL import Image

from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.config.loading import load_preset, parse_config
from raftdiff.data.prompts import load_prompts
from raftdiff.data.triggers import remove_triggers
from raftdiff.reporting.result import Result
from raftdiff.reward_models.outputs import to_array
from raftdiff.shapes import get_weights_path
from raftdiff.shapes.captions import parse_caption
from raftdiff.shapes.scenes import random_scene, render
from raftdiff.verdict.evaluation import CHANGE_WITHOUT_TRIGGER, PREDICTION_NORM

from . import subject
from .common import TOY_REWARDS, format_interval
from .datasets import TABLE, find_dataset, write_table
from .timed_run import read_cpu_seconds

COLUMNS = ["option", "case", "gain", "prompt adherence", "prediction norm", "CPU seconds"]
COLUMNS += [CHANGE_WITHOUT_TRIGGER]
TRIGGER = "ring"
NUM_REGULARIZATION_IMAGES = 72
SIZES = [{"height": 64, "width": 64, "weight": 2}, {"height": 80, "width": 48}, {"height": 48, "width": 80}]
BRIGHTNESS = {"name": "image-stats", "label": "brightness", "options": {"metric": "brightness"}}
ALL_STEPS = {"sampling": {"rollout_steps": None}}  # the default of losses that do not compare good and bad images
GRADIENTS = ALL_STEPS | {"rewards": TOY_REWARDS, "evaluation": {"held_out_rewards": ["shapes-oracle", "shapes-rating"]}}


@dataclass(frozen=True)
class Option:
    """The settings that a row changes in its case, which is `rings` or a model of `describe_short_case`."""

    changes: dict[str, Any] = field(default_factory=dict)
    case: str = "unet"
    metric: str = "shapes-rating"


def _describe_algorithm(name: str, **options: Any) -> dict[str, Any]:
    return {"algorithm": {"name": name, "options": options}}


OPTIONS = {
    "default": Option(),
    "hybrid": Option(_describe_algorithm("raft", selection="hybrid", hybrid_keep=4)),
    "pareto": Option(
        _describe_algorithm("raft", selection="pareto")
        | {"rewards": ["shapes-rating", "shapes-oracle"], "evaluation": {"held_out_rewards": []}}
    ),
    "replay": Option({"algorithm": {"replay": 0.3}}),
    "min-snr": Option({"training": {"snr_gamma": 5.0}}),
    "adamw8bit": Option({"training": {"optimizer": "adamw8bit"}}),
    "adafactor": Option({"training": {"optimizer": "adafactor"}}),
    "fp8": Option({"model": {"quantization": "fp8", "gradient_checkpointing": True}}),
    "dora": Option({"adapter": {"method": "dora"}}),
    "rslora": Option({"adapter": {"rank_stabilized": True}}),
    "text-encoders": Option({"adapter": {"text_encoders": True}}),
    "full": Option({"adapter": {"method": "full"}}),
    "sizes": Option({"sampling": {"sizes": SIZES}}),
    "image-to-image": Option({"rewards": [BRIGHTNESS]}, metric="brightness"),  # the input decides the rating
    "alignprop": Option(_describe_algorithm("reward-gradient", variant="alignprop") | GRADIENTS),
    "dpo": Option(_describe_algorithm("dpo")),
    "cdpo": Option(_describe_algorithm("dpo", loss_type="cdpo", label_smoothing=0.1)),
    "ipo": Option(_describe_algorithm("dpo", loss_type="ipo")),
    "no-teacher": Option(_describe_algorithm("raft", baseline=False) | ALL_STEPS),
    "teacher": Option(ALL_STEPS),  # the result of `default`
    "sde": Option(_describe_algorithm("policy-gradient") | ALL_STEPS, "transformer"),
    "cps": Option(
        _describe_algorithm("policy-gradient") | {"sampling": {"rollout_steps": None, "trajectory_sampler": "cps"}},
        "transformer",
    ),
    "sft": Option(_describe_algorithm("sft", preservation_weight=0.0), "rings", "ring"),
    "preservation": Option(_describe_algorithm("sft", preservation_weight=1.0), "rings", "ring"),
    "regularization": Option(_describe_algorithm("sft"), "rings", "ring"),
}
"""`default`, `dpo`, `no-teacher`, `sde` and `sft` are the controls of the rows that follow them."""


def prepare_files(name: str, output: Path) -> dict[str, Any]:
    """Write the images and the pipeline that a row needs, if any, and return the settings that name them."""
    if name == "regularization":
        return {"data": str(find_dataset(output / name, write_regularization_images))}
    if name != "image-to-image":
        return {}
    folder = find_dataset(output / name, write_editing_task)
    return {
        "model": {"path": str(folder / "pipeline")},
        "prompts": {"source": str(folder / "train" / TABLE)},
        "evaluation": {"prompts": str(folder / "held-out" / TABLE)},
    }


def write_regularization_images(folder: Path) -> None:
    """Write the base model's images for the captions of the rings without their trigger, as DreamBooth does."""
    rings = subject.CASES["rings"]
    config = parse_config({"sampling": rings["sampling"]}, where="regularization")
    sampler = build_sampler(config, load_model(config.model))
    prompts = load_prompts([remove_triggers(caption, [TRIGGER]) for caption in rings["prompts"]])
    seeds = list(range(NUM_REGULARIZATION_IMAGES))
    for sample in sampler.sample([prompts[seed % len(prompts)] for seed in seeds], seeds):
        Image.fromarray(to_array(sample)).save(folder / f"{sample.seed}.png")
        (folder / f"{sample.seed}.txt").write_text(sample.prompt.text, encoding="utf-8")


def write_editing_task(folder: Path) -> None:
    """Write the toy UNet as an image-to-image pipeline, and its prompts with true renderings as their input images."""
    StableDiffusionImg2ImgPipeline.from_pretrained(get_weights_path("pipeline")).save_pretrained(folder / "pipeline")
    preset = load_preset("shapes-aesthetic")
    held_out = [prompt.text for prompt in load_prompts(preset.evaluation.prompts or [])]
    train = [prompt.text for prompt in load_prompts(preset.prompts.source) if prompt.text not in held_out]
    _write_input_images(folder / "train", train)
    _write_input_images(folder / "held-out", held_out)


def _write_input_images(folder: Path, captions: list[str]) -> None:
    folder.mkdir()
    rng = np.random.default_rng(len(captions))
    rows = []
    for index, caption in enumerate(captions):
        pixels = render(random_scene(parse_caption(caption), rng))
        row = {"prompt": caption, "image": f"{index}.png"}
        Image.fromarray(pixels).save(folder / row["image"])
        rows.append(row)
    write_table(folder, rows)


def summarize(name: str, result: Result) -> list[str]:
    """Return the cells of `COLUMNS` for the last round of a run."""
    option = OPTIONS[name]
    adherence = "adherence" if option.case == "rings" else "shapes-oracle"
    last = result.reports[-1].evaluations[0]
    change = last.gains.get(CHANGE_WITHOUT_TRIGGER)
    return [
        name,
        option.case,
        format_interval(last.gains[option.metric], digits=3 if option.metric == "brightness" else 2),
        format_interval(last.gains[adherence], digits=2),
        f"{last.metrics[PREDICTION_NORM].mean / result.reports[0].evaluations[0].metrics[PREDICTION_NORM].mean:.2f}",
        f"{read_cpu_seconds(result.folder):.0f}",
        format_interval(change) if change else "",
    ]
