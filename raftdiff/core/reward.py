"""The contract of a reward."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import torch

from raftdiff.config.sections import FrameSelection

from .types import Modality, Sample

DistanceMetric = Literal["rms", "cosine", "squared"]
"""Distance between feature vectors: root mean square difference, one minus the cosine, or squared distance."""


def split_frames(sample: Sample, frames: FrameSelection) -> list[Sample]:
    """Take a video apart into samples of one image each. Any other sample is returned as it is."""
    if sample.image is None or sample.image.dim() == 3:
        return [sample]
    last = len(sample.image) - 1
    if isinstance(frames, int):
        places = torch.linspace(0, last, min(frames, last + 1)).round().long().tolist()
    else:
        places = [{"first": 0, "middle": last // 2, "last": last}[frames]]
    return [replace(sample, image=sample.image[i]) for i in places]


class Features(ABC):
    """Feature vectors of samples, to measure diversity with."""

    metric: DistanceMetric = "cosine"
    weights_from: str | None = None
    """Where the weights come from, for the record in checkpoints."""
    models: Sequence[torch.nn.Module] = ()
    """As `Reward.models`."""

    @abstractmethod
    def __call__(self, samples: Sequence[Sample]) -> torch.Tensor:
        """float32 [B, D] on the CPU."""


class Reward(ABC):
    """Scores samples; higher is better."""

    name: str
    """What reports call it."""
    modality: Modality | None = None
    """What it scores; None for images and texts alike."""
    weights_from: str | None = None
    """Where its weights come from, for the record in checkpoints."""
    frames: FrameSelection = 4
    """Frames of a video that it scores, one by one. The score of the video is their mean."""
    features: Features | None = None
    """Features to measure diversity with in place of pixels."""
    is_statistic: bool = False
    """Whether it only describes samples, such as their size, and does not say which are better. As a held-out reward it
    is shown, and no verdict on a run depends on it."""
    scorings: int = 0
    """Samples scored so far, for the ledger. The loop counts them."""
    models: Sequence[torch.nn.Module] = ()
    """Its frozen models. They can leave the GPU while it does not score, and come back when they are called."""
    is_remote: bool = False
    """Whether another machine or device computes it, so that it can score some samples while the model generates
    more."""

    @abstractmethod
    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score one or more samples, float32 [B] on the CPU. NaN marks one that could not be scored, never 0."""


class SampleReward(Reward):
    """A reward that scores each sample by itself."""

    @abstractmethod
    def score_sample(self, sample: Sample) -> float:
        """Score one sample; NaN if it cannot be scored."""

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        return torch.tensor([self.score_sample(sample) for sample in samples], dtype=torch.float32)


class DifferentiableReward(Reward):
    """A reward of images that also has gradients, which `reward-gradient` trains on."""

    modality: Modality | None = "image"

    @classmethod
    def check_gradients(cls, options: Mapping[str, object]) -> None:
        """Raise ConfigError if the reward has no gradients with these options. Called before it is built."""
        return None

    @abstractmethod
    def score_with_gradients(self, images: torch.Tensor, prompts: Sequence[str]) -> torch.Tensor:
        """Score images, float32 [B, 3, H, W] in [0, 1] on any device, as `score` does up to rounding.

        Returns:
            float32 [B] on any device, with gradients to `images`.
        """


@dataclass(frozen=True, kw_only=True)
class WeightedReward:
    """A reward and its weight in the combination. With weight 0 its values are only recorded.

    WeightedReward(reward=ClipReward(), weight=0.5)
    """

    reward: Reward
    weight: float = 1.0
