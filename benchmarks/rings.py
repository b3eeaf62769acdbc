"""A subject that the toy model has never seen: drawings of rings, and exact scores for their shape and colors."""

from __future__ import annotations

import re
from itertools import product
from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw
from scipy import ndimage

from raftdiff.core.reward import SampleReward
from raftdiff.core.types import Sample
from raftdiff.reward_models.outputs import to_array
from raftdiff.shapes.captions import BACKGROUNDS, COLORS
from raftdiff.shapes.oracle import PALETTE_STEP, analyze_image

NUM_EXAMPLES = 20
HOLE = 0.5  # the inner radius of a ring, relative to the outer one
CAPTION = "a {} ring on a {} background"
PAIRS = list(product(COLORS, BACKGROUNDS))
HELD_OUT_PAIRS = [pair for index, pair in enumerate(PAIRS) if (index + index // len(BACKGROUNDS)) % 5 < 2]
TRAINING_PAIRS = [pair for pair in PAIRS if pair not in HELD_OUT_PAIRS]


class RingReward(SampleReward):
    """The intersection over union of an image's largest object with a ring of the same bounding box, 0 to 1."""

    name = "ring"

    def score_sample(self, sample: Sample) -> float:
        """Score 0 if the image is empty. A disk scores 0.75."""
        pixels = to_array(sample).astype(float)
        is_object = np.linalg.norm(pixels - np.median(pixels, axis=(0, 1)), axis=-1) > PALETTE_STEP
        labels, num_objects = ndimage.label(is_object)
        if not num_objects:
            return 0.0
        label = np.bincount(labels[is_object]).argmax()
        patch = labels[ndimage.find_objects(labels)[label - 1]] == label
        y, x = np.meshgrid(*[(np.arange(size) + 0.5) / size * 2 - 1 for size in patch.shape], indexing="ij")
        ring = (np.hypot(x, y) >= HOLE) & (np.hypot(x, y) <= 1)
        return float((patch & ring).sum() / (patch | ring).sum())


class AdherenceReward(SampleReward):
    """The fraction of the prompt's two colors that an image has."""

    name = "adherence"

    def score_sample(self, sample: Sample) -> float:
        """Check the largest object and the background."""
        [(color, background)] = re.findall(CAPTION.format(r"(\w+)", r"(\w+)"), sample.prompt.text)
        analysis = analyze_image(to_array(sample))
        has_color = bool(analysis.objects) and analysis.objects[0].color == color
        return (has_color + (analysis.background == background)) / 2


def draw_rings(folder: Path) -> None:
    """Write rings of different colors and sizes near the center, each with its caption."""
    rng = np.random.default_rng(0)
    for index in range(NUM_EXAMPLES):
        color, background = TRAINING_PAIRS[index % len(TRAINING_PAIRS)]
        radius = rng.uniform(56, 84)
        x, y = rng.uniform(112, 144, size=2)
        image = Image.new("RGB", (256, 256), BACKGROUNDS[background])
        box = (x - radius, y - radius, x + radius, y + radius)
        ImageDraw.Draw(image).ellipse(box, outline=COLORS[color], width=round(radius * (1 - HOLE)))
        image.reduce(4).save(folder / f"{index:02d}.png")
        (folder / f"{index:02d}.txt").write_text(CAPTION.format(color, background), encoding="utf-8")
