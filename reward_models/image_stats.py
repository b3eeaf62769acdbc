"""Rewards of images that need no model: to try things out, and to monitor how a run changes images.

Compressibility is from the DDPO paper (Black et al. 2023, arXiv:2305.13301).
"""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from typing import Literal

import torch

from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import suggest_name
from raftdiff.core.reward import DifferentiableReward, SampleReward
from raftdiff.core.types import Json, Modality, Sample
from raftdiff.functional.image_statistics import STATISTICS

from . import outputs

DIFFERENTIABLE = ("sharpness", "saturation", "grid-energy")


class ImageStatsReward(DifferentiableReward):
    """A statistic of the image: sharpness, saturation, color entropy, edge density or grid energy."""

    is_statistic = True

    def __init__(self, metric: str) -> None:
        """Choose the statistic.

        Args:
            metric: a name in `raftdiff.functional.image_statistics.STATISTICS`. A negative weight rewards the opposite.

        Raises:
            ConfigError: there is no such metric.
        """
        if metric not in STATISTICS:
            raise ConfigError(
                f"metric of the image-stats reward is {metric!r}{suggest_name(metric, STATISTICS)} (there are"
                f" {', '.join(STATISTICS)})"
            )
        self.name, self._metric = metric, STATISTICS[metric]

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Measure each image, float32 [B], in the units of the metric."""
        return torch.tensor([float(self._metric(outputs.get_pixels(sample))) for sample in samples])

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        return torch.stack([self._metric(255 * image) for image in images]).float()

    @classmethod
    def check_gradients(cls, options: Mapping[str, Json]) -> None:
        """Raise ConfigError for a metric that counts pixels, which has no gradient."""
        if options.get("metric") not in DIFFERENTIABLE:
            raise ConfigError(
                f"the metric {options.get('metric')} of the image-stats reward has no gradient (choose from "
                f"{', '.join(DIFFERENTIABLE)})"
            )


class JpegReward(SampleReward):
    """The size of the image as a JPEG in kB: negative by default, which rewards simple images, or positive.

    A kB is 1,000 bytes and the quality is 95, as in the paper's code.
    """

    modality: Modality = "image"
    is_statistic = True

    def __init__(self, *, quality: int = 95, sign: Literal[-1, 1] = -1) -> None:
        """Choose the quality and what to reward.

        Args:
            quality: Pillow's JPEG quality, 1 to 95.
            sign: -1 rewards small files, 1 large ones.

        Raises:
            ConfigError: `sign` or `quality` is out of range.
        """
        if sign not in (-1, 1):
            raise ConfigError(f"sign of the JPEG reward is {sign}; use -1 for small files or 1 for large ones")
        if not 1 <= quality <= 95:
            raise ConfigError(f"quality of the JPEG reward is {quality}; use 1 to 95")
        self.name = "jpeg-compressibility" if sign < 0 else "jpeg-incompressibility"
        self._quality, self._sign = quality, sign

    def score_sample(self, sample: Sample) -> float:
        """The size in kB times `sign`."""
        buffer = io.BytesIO()
        outputs.to_pil(sample).save(buffer, format="JPEG", quality=self._quality)
        return self._sign * buffer.getbuffer().nbytes / 1000
