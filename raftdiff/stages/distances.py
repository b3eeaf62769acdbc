"""Reduce held-out samples to the vectors that distances are computed from, without decoding any image twice."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import chain
from statistics import fmean

import torch
from accelerate import Accelerator

from raftdiff.core.reward import DistanceMetric, Features
from raftdiff.core.types import Evaluation, Sample
from raftdiff.reward_models.scoring import filter_valid
from raftdiff.runtime.processes.distributed import all_gather, parallel_map
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.verdict.diversity import Signature, compute_diversity, compute_signature, group_by_prompt
from raftdiff.verdict.evaluation import (
    AMONG_BEST,
    LAYOUT_DISTANCE,
    PROMPT_DISTANCE,
    compute_statistics,
    list_best_seeds,
)


class DistanceCollector:
    """Collects the signatures and the features of an evaluation's samples, while they are loaded for the rewards.

    `features`, if given, measures the diversity.
    """

    def __init__(self, samples: Sequence[Sample], features: Features | None):
        self._samples = samples
        self._features = features
        compared = [group for group in group_by_prompt(filter_valid(samples)).values() if len(group) > 1]
        self._compared_ids = {sample.id for sample in chain.from_iterable(compared)}
        self._signatures: dict[str, Signature] = {}
        self._vectors: dict[str, torch.Tensor] = {}
        self._gathered_features: Features | None = None

    def add(self, batch: Sequence[Sample]) -> None:
        """Add samples with their tensors. Each sample must be added in one process."""
        for sample in batch:
            self._signatures[sample.id] = compute_signature(sample)
        compared = [sample for sample in batch if sample.id in self._compared_ids]
        if self._features is not None and compared:
            self._vectors.update(zip([sample.id for sample in compared], self._features(compared), strict=True))

    def gather(self) -> tuple[list[Signature], dict[str, float]]:
        """Return the signature of each sample, and the diversity by prompt id. All processes must call this."""
        signatures = all_gather(self._signatures)
        features = None
        if self._features is not None:
            features = _StoredFeatures(all_gather(self._vectors), self._features.metric)
        elif all(sample.image is not None for sample in self._samples):  # their signatures are their pixel features
            features = _StoredFeatures({key: torch.as_tensor(pixels) for key, pixels in signatures.items()}, "rms")
        self._signatures, self._gathered_features = signatures, features
        return [signatures[sample.id] for sample in self._samples], self._compute_diversities(self._samples)

    def add_best_statistics(self, base: Evaluation) -> Evaluation:
        """Add the variety among its best images to the base model's evaluation. Call `gather` first."""
        best = [self._samples[index] for index in list_best_seeds(self._samples, base)]
        if not best:
            return base
        distances = compute_statistics(best, [self._signatures[sample.id] for sample in best])
        measures = {name: distances[name] for name in (PROMPT_DISTANCE, LAYOUT_DISTANCE)}
        measures["diversity"] = fmean(self._compute_diversities(best).values())
        among_best = {AMONG_BEST + name: value for name, value in measures.items()}
        return replace(base, statistics={**base.statistics, **among_best})

    def _compute_diversities(self, samples: Sequence[Sample]) -> dict[str, float]:
        groups = group_by_prompt(samples)
        return {prompt_id: compute_diversity(group, self._gathered_features) for prompt_id, group in groups.items()}


class _StoredFeatures(Features):
    """Features that were computed earlier, by sample id."""

    def __init__(self, vectors: Mapping[str, torch.Tensor], metric: DistanceMetric):
        self.metric = metric
        self._vectors = vectors

    def __call__(self, samples: Sequence[Sample]) -> torch.Tensor:
        return torch.stack([self._vectors[sample.id] for sample in samples])


def read_signatures(samples: Sequence[Sample], accelerator: Accelerator) -> list[Signature]:
    """Compute the signatures of stored samples that no reward is about to read. All processes must call this."""

    def compute_for_sample(index: int) -> Signature:
        [sample] = read_tensors([samples[index]])
        return compute_signature(sample)

    signatures = parallel_map(accelerator, range(len(samples)), compute_for_sample)
    return [signatures[index] for index in range(len(samples))]
