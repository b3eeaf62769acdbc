"""Image rewards that need no model, for quick experiments and for monitoring how a run changes the images.

JPEG compressibility is from the DDPO paper (Black et al. 2023, arXiv:2305.13301).
"""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence

import torch

from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import DifferentiableReward, SampleReward
from raftdiff.core.suggestions import suggest_name
from raftdiff.core.types import Json, Modality, Sample
from raftdiff.functional.image_statistics import STATISTICS

from . import outputs

DIFFERENTIABLE_METRICS = ("brightness", "sharpness", "saturation", "grid-energy")


class ImageStatsReward(DifferentiableReward):
    """A statistic of the image: brightness, sharpness, saturation, color entropy, edge density or grid energy."""

    is_statistic = True

    def __init__(self, metric: str) -> None:
        """Select the statistic.

        Args:
            metric: a name in `raftdiff.functional.image_statistics.STATISTICS`. To minimize it, give the reward a
                negative weight.

        Raises:
            ConfigError: the metric is unknown.
        """
        if metric not in STATISTICS:
            raise ConfigError(
                f"metric of the image-stats reward is {metric!r}{suggest_name(metric, STATISTICS)} (choose from"
                f" {', '.join(STATISTICS)})"
            )
        self.name = metric
        self._metric = STATISTICS[metric]

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Compute the statistic of each image, in the units of the metric. See `Reward.score`."""
        return torch.tensor([float(self._metric(outputs.get_pixels(sample))) for sample in samples])

    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Compute the statistic with gradients. See `DifferentiableReward.score_with_gradients`."""
        return torch.stack([self._metric(255 * image) for image in images]).float()

    @classmethod
    def check_gradients(cls, options: Mapping[str, Json]) -> None:
        """Check that the metric is differentiable. See `DifferentiableReward.check_gradients`.

        Raises:
            ConfigError: the metric counts pixels, so it has no gradient.
        """
        if options.get("metric") not in DIFFERENTIABLE_METRICS:
            raise ConfigError(
                f"the metric {options.get('metric')} of the image-stats reward has no gradient (choose from "
                f"{', '.join(DIFFERENTIABLE_METRICS)})"
            )


class JpegReward(SampleReward):
    """JPEG file size of the image in kB: negative by default, which rewards simple images, or positive.

    As in the code of the DDPO paper, a kB is 1,000 bytes and the default quality is 95.
    """

    modality: Modality = "image"
    is_statistic = True

    def __init__(self, *, quality: int = 95, sign: int = -1) -> None:
        """Set the quality and the sign.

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
        self._quality = quality
        self._sign = sign

    def score_sample(self, sample: Sample) -> float:
        """Return the file size in kB times `sign`. See `SampleReward.score_sample`."""
        buffer = io.BytesIO()
        outputs.to_pil(sample).save(buffer, format="JPEG", quality=self._quality)
        return self._sign * buffer.getbuffer().nbytes / 1000
