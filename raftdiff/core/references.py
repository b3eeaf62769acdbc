"""Example images, and the contract of rewards that compare samples with them."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from .reward import DifferentiableReward
from .types import Sample

NUM_BASELINE_SAMPLES = 16
MAX_SAMPLES_WITHOUT_TRIGGER = 16  # in each evaluation


@dataclass(frozen=True, kw_only=True)
class ReferenceImage:
    """An example image of the user."""

    path: Path
    digest: str
    """A hash of its pixels, in hexadecimal."""


@dataclass(frozen=True, kw_only=True)
class ReferenceSet:
    """The example images of a run. Each list is sorted by digest, so renaming files changes nothing."""

    train: Sequence[ReferenceImage]
    held_out: Sequence[ReferenceImage]
    disliked: Sequence[ReferenceImage]

    @property
    def liked(self) -> list[ReferenceImage]:
        """The training and the held-out examples."""
        return [*self.train, *self.held_out]


@dataclass(frozen=True, kw_only=True)
class ReferenceMatch:
    """The example that is most similar to a sample."""

    name: str
    """The example's file name."""
    digest: str
    """See `ReferenceImage.digest`."""
    similarity: float
    """The cosine similarity of the two embeddings, from -1 to 1."""
    is_near_copy: bool


class ReferenceReward(DifferentiableReward):
    """A reward that compares samples with example images. A run reports the nearest example of each sample."""

    references: ReferenceSet
    needs_baseline: bool
    """Whether a run should call `set_baseline` before it scores anything. That call sets it to False."""

    @abstractmethod
    def set_baseline(self, samples: Sequence[Sample]) -> None:
        """Measure the similarity relative to what the base model generates anyway.

        Args:
            samples: images of the base model that are used neither for training nor for evaluation; at least one.
        """

    @abstractmethod
    def find_nearest(self, samples: Sequence[Sample]) -> list[ReferenceMatch]:
        """Find the most similar liked example of each sample.

        Args:
            samples: samples with images.

        Returns:
            One match for each sample.
        """
