"""Distances between samples, and the diversity of the samples of a prompt."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

import torch
from scipy.spatial.distance import pdist
from torch.nn.functional import adaptive_avg_pool2d

from raftdiff.core.reward import DistanceMetric, Features, split_frames
from raftdiff.core.types import Sample

PIXEL_SIDE = 32


def pixel_features(samples: Sequence[Sample]) -> torch.Tensor:
    """Average images down to 32x32 pixels, 0 to 1, and flatten them, float32 [K, 3072]."""
    images = [sample.image for sample in samples if sample.image is not None]
    return torch.stack([adaptive_avg_pool2d(image.float() / 255, PIXEL_SIDE).flatten() for image in images])


def bigrams(text: str) -> list[tuple[str, str]]:
    """Pairs of neighboring words, in lower case."""
    return list(pairwise(text.lower().split()))


def distinct_2(texts: Sequence[str]) -> float:
    """Share of distinct bigrams among all bigrams of the texts, 0 to 1 (Li et al., arXiv 1510.03055).

    K equal texts have 1 / K of the value of a single one. NaN if no text has two words.
    """
    all_bigrams = [bigram for text in texts for bigram in bigrams(text)]
    return len(set(all_bigrams)) / len(all_bigrams) if all_bigrams else math.nan


def text_distance(one: str, other: str) -> float:
    """Share of the bigrams of two texts that only one of them has, 0 to 1. A text without bigrams is compared by its
    words."""
    a, b = (set[object](bigrams(text) or text.lower().split()) for text in (one, other))
    return 1 - len(a & b) / len(a | b) if a | b else 0.0


def pairwise_distance(feature_KD: torch.Tensor, metric: DistanceMetric) -> float:
    """Mean distance over all pairs of rows. NaN for fewer than two rows.

    `rms` is the root mean square difference along D, `cosine` is one minus the cosine, 0 to 2, and `squared` is the
    squared distance.
    """
    if len(feature_KD) < 2:
        return math.nan
    rows = feature_KD.double().numpy()
    if metric == "rms":
        return float(pdist(rows, "euclidean").mean() / math.sqrt(rows.shape[1]))
    return float(pdist(rows, "cosine" if metric == "cosine" else "sqeuclidean").mean())


def compute_diversity(samples: Sequence[Sample], features: Features | None = None) -> float:
    """Diversity of the samples of one prompt.

    This is the mean distance of their `features`. Without features, it is `distinct_2` for texts, and the root mean
    square difference of pixels (0 to 1) at 32x32 for images. Flawed samples do not count. NaN for fewer than two other
    samples.
    """
    samples = [sample for sample in samples if sample.invalid_reason is None]
    if len(samples) < 2:
        return math.nan
    if features is not None:
        stills = [frame for sample in samples for frame in split_frames(sample, "middle")]
        return pairwise_distance(features(stills), features.metric)
    if any(s.image is None for s in samples):
        return distinct_2([s.text or "" for s in samples])
    return pairwise_distance(pixel_features(samples), "rms")


def group_by_prompt(samples: Sequence[Sample]) -> dict[str, list[Sample]]:
    """Group samples by the id of their prompt."""
    groups: dict[str, list[Sample]] = {}
    for sample in samples:
        groups.setdefault(sample.prompt.id, []).append(sample)
    return groups


def sample_distance(before: Sample, after: Sample) -> float:
    """Distance between two samples of the same prompt and seed, 0 to 1.

    For images it is the root mean square difference of pixels at 32x32, for texts `text_distance`. NaN if one of the
    samples is flawed.
    """
    if before.invalid_reason is not None or after.invalid_reason is not None:
        return math.nan
    if before.text is not None and after.text is not None:
        return text_distance(before.text, after.text)
    return float((pixel_features([before]) - pixel_features([after])).square().mean().sqrt())
