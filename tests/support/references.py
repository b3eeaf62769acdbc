"""Folders of example images, and encoders for them that need no download."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from transformers import BitImageProcessorPil, Dinov2Config, Dinov2Model

from raftdiff.assembly.checks import build_algorithm
from raftdiff.assembly.resolve import resolve_data
from raftdiff.assembly.triggers import resolve_triggers
from raftdiff.config.schema import RunConfig
from raftdiff.data.user_data import load_images

RED = (200, 50, 50)
BLUE = (50, 50, 200)
TOY_REFERENCE_REWARDS: dict[str, Any] = {
    "rewards": [{"name": "reference-similarity", "options": {"model": "shapes"}}],
    "evaluation": {
        "held_out_rewards": [
            {"name": "reference-similarity", "label": "judge", "options": {"model": "shapes", "contrast": 0}}
        ]
    },
}


def write_examples(folder: Path, count: int, color: tuple[int, int, int]) -> Path:
    """Write images of random blocks around one color, named 0.png and so on. Returns the folder."""
    folder.mkdir(parents=True, exist_ok=True)
    for index in range(count):
        blocks = np.random.default_rng([index, *color]).integers(-50, 50, (4, 4, 3)) + color
        image = Image.fromarray(blocks.astype(np.uint8)).resize((32, 32), Image.Resampling.NEAREST)
        image.save(folder / f"{index}.png")
    return folder


def read_training_captions(config: RunConfig) -> list[str]:
    """Return the captions that a run trains on, without loading its model."""
    algorithm = build_algorithm(config)
    data = resolve_data(resolve_triggers(config, algorithm), algorithm)
    assert data is not None
    return [row[0].text for row in load_images(data, sizes=[(8, 8)])]


def save_tiny_dino(folder: Path) -> Path:
    """Save a random DINOv2 in its published format. Its processor resizes to more than it crops."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "num_hidden_layers": 4, "num_attention_heads": 2, "image_size": 28, "patch_size": 7}
    Dinov2Model(Dinov2Config(**sizes)).save_pretrained(folder)
    processor = BitImageProcessorPil(size={"shortest_edge": 32}, crop_size={"height": 28, "width": 28})
    processor.save_pretrained(folder)
    return folder
