"""Tastes for the toy models, as a user would write them."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from PIL import Image

MIN_FOREGROUND_DISTANCE = 60  # from the median color of a pixel's row, summed over the channels


def left(images: Sequence[Image.Image], prompts: Sequence[str]) -> list[float]:
    """Return how far the foreground is left of the center, in widths of the image. At the edge, that is about 0.3."""
    scores = []
    for image in images:
        pixels = np.asarray(image, dtype=float)
        distance_HW = np.abs(pixels - np.median(pixels, axis=1, keepdims=True)).sum(2)
        count_W = (distance_HW > MIN_FOREGROUND_DISTANCE).sum(0) + 1e-6  # an empty image is centered
        scores.append(0.5 - float(np.average(np.linspace(0, 1, len(count_W)), weights=count_W)))
    return scores
