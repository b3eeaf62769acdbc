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

TRUNCATED = "truncated"  # the metric of texts that did not end within `sampling.max_new_tokens`
KL = "kl"  # the metric of texts: log p(text) - log p_base(text), in nats, whose mean estimates the KL divergence
PREDICTION_NORM = "prediction_norm"  # the metric of images, see `Sample.prediction_norm`
HELD_OUT_PAIRS = (
    "held-out pairs"  # the metric of `data.eval_fraction`: the share in which the model prefers the chosen side
)


def is_truncated(sample: Sample) -> bool:
    """Whether a text was cut off because it had reached its number of tokens."""
    return sample.completion is not None and not sample.completion.finished


def summarize_evaluation(
    samples: Sequence[Sample],
    values: Mapping[str, torch.Tensor],
    *,
    guidance_scale: float,
    diversity: Mapping[str, float],
    kl: Sequence[float] = (),
    judges: Sequence[str] = (),
    base: Evaluation | None = None,
) -> Evaluation:
    """Summarize one model's samples on the held-out prompts and seeds, and compare them with the base model's.

    Args:
        samples: [N], ordered by prompt, then seed. All models need the same prompts and seeds.
        values: the values of each reward by its name, [N]. NaN for a sample that is flawed or could not be scored.
        guidance_scale: the scale that the samples were generated with; 1 is no guidance.
        diversity: the diversity of the samples of each prompt, by its id.
        kl: for texts, [N], see `KL`.
        judges: `Evaluation.judges`.
        base: the base model's evaluation at the same guidance scale, to compute gains over.

    Returns:
        A metric for each reward, `diversity` if some prompt has two samples to compare, for images the norm of
        the predictions, and for texts the share that was cut off and the KL divergence. `failed` counts the samples
        that lack a value.

    Raises:
        DataError: `base` has a different number of samples.
    """
    counts = {len(values) for values in base.per_sample.values()} if base else set()
    if others := counts - {len(samples)}:
        raise DataError(
            f"the base model was evaluated on {max(others)} samples and this model on {len(samples)}; "
            "paired gains need the same prompts and seeds, so evaluate the base model again"
        )
    per_sample = {name: value_N.tolist() for name, value_N in values.items()}
    assert all(len(column) == len(samples) for column in per_sample.values())
    failed = sum(any(math.isnan(column[i]) for column in per_sample.values()) for i in range(len(samples)))
    clusters = [sample.prompt.id for sample in samples]
    # One value for each sample, as with rewards.
    spread = [math.nan if sample.invalid_reason else diversity[sample.prompt.id] for sample in samples]
    if not all(math.isnan(value) for value in spread):
        per_sample["diversity"] = spread
    if any(sample.prediction_norm for sample in samples):
        per_sample[PREDICTION_NORM] = [math.nan if s.invalid_reason else s.prediction_norm or math.nan for s in samples]
    if all(sample.completion is not None for sample in samples):
        per_sample[TRUNCATED] = [float(is_truncated(sample)) for sample in samples]
    if kl:
        per_sample[KL] = list(kl)
    return Evaluation(
        guidance_scale=guidance_scale,
        metrics={name: paired_interval(column, clusters) for name, column in per_sample.items()},
        gains={
            name: paired_interval(np.asarray(column) - np.asarray(base.per_sample[name]), clusters)
            for name, column in per_sample.items()
            if base is not None and name in base.per_sample
        },
        per_sample={name: tuple(column) for name, column in per_sample.items()},
        failed=failed,
        modality="image" if any(sample.image is not None for sample in samples) else "text",
        judges=tuple(judges),
    )
