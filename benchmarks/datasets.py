"""Votes on the toy model's images, and the folders in which the benchmarks keep their data."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import numpy as np
from PIL import Image

from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.config.loading import load_preset, parse_config
from raftdiff.data.prompts import load_prompts
from raftdiff.reward_models.outputs import to_array
from raftdiff.shapes.oracle import rate_image
from raftdiff.storage.manifests import publish_folder

NUM_VOTES = 150
WRONG_VOTE_RATE = 0.15
TABLE = "metadata.jsonl"


def find_dataset(folder: Path, write: Callable[[Path], None]) -> Path:
    """Return the folder of a data set, which `write` fills unless it exists."""
    if not folder.exists():
        with publish_folder(folder, meta={}) as staging:
            write(staging)
    return folder


def write_votes(folder: Path) -> None:
    """Write pairs of the toy model's images for prompts with one object, decided by their true rating."""
    preset = load_preset("shapes-aesthetic")
    held_out_ids = {prompt.id for prompt in load_prompts(preset.evaluation.prompts or [])}
    candidates = [prompt for prompt in load_prompts(preset.prompts.source) if prompt.id not in held_out_ids]
    config = parse_config({"sampling": {"num_inference_steps": 10, "guidance_scale": 5.0}}, where="votes")
    sampler = build_sampler(config, load_model(config.model))
    rng = np.random.default_rng(0)
    rows = []
    for index in range(NUM_VOTES):
        prompt = candidates[rng.integers(len(candidates))]
        images = [to_array(sample) for sample in sampler.sample([prompt] * 2, [2 * index, 2 * index + 1])]
        is_wrong = rng.random() < WRONG_VOTE_RATE
        images.sort(key=rate_image, reverse=not is_wrong)
        row = {"text": prompt.text, "chosen": f"{index}-chosen.png", "rejected": f"{index}-rejected.png"}
        Image.fromarray(images[0]).save(folder / row["chosen"])
        Image.fromarray(images[1]).save(folder / row["rejected"])
        rows.append(row)
    write_table(folder, rows)


def write_table(folder: Path, rows: Iterable[Mapping[str, str]]) -> None:
    """Write the rows of a data set."""
    (folder / TABLE).write_text("".join(f"{json.dumps(row)}\n" for row in rows), encoding="utf-8")
