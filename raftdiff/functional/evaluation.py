"""Evaluate a model on held-out prompts: rewards, diversity, and gains over the base model.

Every model is evaluated on the same prompts and seeds, so a gain is a mean of paired differences. Intervals are over
prompts, because two seeds of one prompt are not independent observations.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch

from raftdiff.core.errors import DataError
from raftdiff.core.types import Evaluation, Sample

from .intervals import paired_interval

# Names of metrics
TRUNCATED = "truncated"  # texts: the fraction that did not end within `sampling.max_new_tokens`
KL = "kl"  # texts: log p(text) - log p_base(text) in nats, whose mean estimates the KL divergence
PREDICTION_NORM = "prediction_norm"  # images: see `Sample.prediction_norm`
HELD_OUT_PAIRS = "held-out pairs"  # the preference accuracy on the pairs that `data.eval_fraction` holds out


def is_truncated(sample: Sample) -> bool:
    """Check whether a text was truncated at the token limit.

    Args:
        sample: any sample.

    Returns:
        True for a completion that did not end by itself. False for images.
    """
    return sample.completion is not None and not sample.completion.finished


def summarize_evaluation(
    samples: Sequence[Sample],
    values: Mapping[str, torch.Tensor],
    *,
    guidance_scale: float,
    diversity: Mapping[str, float],
    kl: Sequence[float] = (),
    judges: Sequence[str] = (),
    is_offline: bool = False,
    base: Evaluation | None = None,
) -> Evaluation:
    """Summarize one model's samples on the held-out prompts and seeds, and compare them with the base model's.

    Args:
        samples: [N], ordered by prompt, then seed. All models need the same prompts and seeds.
        values: the scores [N] of each reward, by name. NaN for a sample that is invalid or could not be scored.
        guidance_scale: the scale that the samples were generated with; 1 is no guidance.
        diversity: the diversity of the samples of each prompt, by prompt id.
        kl: for texts, log p(text) - log p_base(text) in nats, [N].
        judges: the names of the held-out rewards. See `Evaluation.judges`.
        is_offline: see `Evaluation.is_offline`.
        base: the base model's evaluation at the same guidance scale, to compute gains over.

    Returns:
        An evaluation with a metric for each reward, `diversity` if some prompt has two samples to compare, the
        prediction norm for images, and the truncated fraction and the KL divergence for texts. `failed` counts the
        samples that lack a score.

    Raises:
        DataError: `base` has a different number of samples.
    """
    if base is not None:
        _check_same_size(base, len(samples))

    per_sample = {name: value_N.tolist() for name, value_N in values.items()}
    assert all(len(column) == len(samples) for column in per_sample.values())
    num_failed = 0
    for scores in zip(*per_sample.values(), strict=True):
        if any(math.isnan(score) for score in scores):
            num_failed += 1

    # Each sample gets the diversity of its prompt, so that all metrics have one value per sample.
    diversities = [math.nan if sample.invalid_reason else diversity[sample.prompt.id] for sample in samples]
    if not all(math.isnan(value) for value in diversities):
        per_sample["diversity"] = diversities
    if any(sample.prediction_norm for sample in samples):
        per_sample[PREDICTION_NORM] = [_get_prediction_norm(sample) for sample in samples]
    if all(sample.completion is not None for sample in samples):
        per_sample[TRUNCATED] = [float(is_truncated(sample)) for sample in samples]
    if kl:
        per_sample[KL] = list(kl)

    prompt_ids = [sample.prompt.id for sample in samples]
    metrics = {}
    gains = {}
    for name, column in per_sample.items():
        metrics[name] = paired_interval(column, prompt_ids)
        if base is not None and name in base.per_sample:
            difference_N = np.asarray(column) - np.asarray(base.per_sample[name])
            gains[name] = paired_interval(difference_N, prompt_ids)
    return Evaluation(
        guidance_scale=guidance_scale,
        metrics=metrics,
        gains=gains,
        per_sample={name: tuple(column) for name, column in per_sample.items()},
        failed=num_failed,
        modality="image" if any(sample.image is not None for sample in samples) else "text",
        judges=tuple(judges),
        is_offline=is_offline,
    )


def _check_same_size(base: Evaluation, num_samples: int) -> None:
    other_sizes = {len(column) for column in base.per_sample.values()} - {num_samples}
    if other_sizes:
        raise DataError(
            f"the base model was evaluated on {max(other_sizes)} samples and this model on {num_samples}; "
            "paired gains need the same prompts and seeds, so evaluate the base model again"
        )


def _get_prediction_norm(sample: Sample) -> float:
    if sample.invalid_reason or not sample.prediction_norm:
        return math.nan
    return sample.prediction_norm
