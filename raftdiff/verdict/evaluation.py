"""Evaluate a model on held-out prompts: rewards, diversity, and gains over the base model.

Every model is evaluated on the same prompts and seeds, so a gain is a mean of paired differences. Intervals are over
prompts, because two seeds of one prompt are not independent observations.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import torch

from raftdiff.config.schema import CombineMethod
from raftdiff.core.errors import DataError
from raftdiff.core.types import ClassCounts, Evaluation, Interval, Sample
from raftdiff.functional.intervals import gain_interval, paired_interval
from raftdiff.functional.objectives import compute_evaluation_scores, drop_nan

from .diversity import (
    Signature,
    compute_duplicate_fraction,
    compute_layout_distance,
    compute_mean_distances,
    compute_repetition,
    is_blank,
    signature_distance,
)

# Names of metrics
TRUNCATED = "truncated"  # texts: the fraction that did not end within `sampling.max_new_tokens`
KL = "kl"  # texts: log p(text) - log p_base(text) in nats, whose mean estimates the KL divergence
PREDICTION_NORM = "prediction_norm"  # images: see `Sample.prediction_norm`
CHANGE_WITHOUT_TRIGGER = "change without trigger"  # images: the RMS distance from those of the base model, 0 to 1
HELD_OUT_PAIRS = "held-out pairs"  # the preference accuracy on the pairs that `data.eval_fraction` holds out

# Names in `Evaluation.statistics`. Distances are means of `signature_distance`.
BASE_DISTANCE = "base_distance"  # from the base model's sample for the same prompt and seed
SEED_DISTANCE = "seed_distance"  # between two samples of a prompt
PROMPT_DISTANCE = "prompt_distance"  # between samples of different prompts, or of the only one
LAYOUT_DISTANCE = "layout_distance"  # images: see `compute_layout_distance`
INVALID = "invalid"  # the number of samples with an `invalid_reason`
BLANK = "blank"  # images: the number that are `is_blank`
DUPLICATES = "duplicates"  # texts: see `compute_duplicate_fraction`
REPETITION = "repetition"  # texts: see `compute_repetition`
ENTROPY = "entropy"  # texts: the mean of -log p over the sampled tokens, in nats, under the model that sampled them
AMONG_BEST = "among_best/"  # images of the base model: the prefix of a measure among those of `list_best_seeds`

BEST_FRACTION = 1 / 6  # of a prompt's seeds
MIN_BEST_SEEDS = 2  # and at most half of them
MIN_BEST_PAIRS = 6  # of two seeds of a prompt, over all prompts. Fewer would be alike by chance


def get_mean(evaluation: Evaluation, name: str) -> float:
    """Return the mean of a metric, or NaN if the evaluation lacks it."""
    return evaluation.metrics[name].mean if name in evaluation.metrics else math.nan


def count_samples(evaluation: Evaluation) -> int:
    """Count the samples of an evaluation, including those that failed."""
    return max((len(column) for column in evaluation.per_sample.values()), default=evaluation.failed)


def is_truncated(sample: Sample) -> bool:
    """Return True for a text that was truncated at the token limit, and False for other texts and for images."""
    return sample.completion is not None and not sample.completion.finished


def summarize_evaluation(
    samples: Sequence[Sample],
    values: Mapping[str, torch.Tensor],
    *,
    guidance_scale: float,
    diversity: Mapping[str, float],
    weights: Mapping[str, float] | None = None,
    combine: CombineMethod = "standardized",
    statistics: Mapping[str, float] | None = None,
    kl: Sequence[float] = (),
    judges: Sequence[str] = (),
    penalties: Sequence[str] = (),
    meanings: Mapping[str, str] | None = None,
    is_offline: bool = False,
    base: Evaluation | None = None,
    inapplicable: Mapping[str, torch.Tensor] | None = None,
    class_counts: Mapping[str, ClassCounts] | None = None,
) -> Evaluation:
    """Summarize one model's samples on the held-out prompts and seeds, and compare them with the base model's.

    An invalid sample is the model's fault, and gets the worst score of both models. A reward's failure on a valid
    sample is not, so that prompt and seed are left out of the gain.

    Args:
        samples: [N], ordered by prompt, then seed. All models need the same prompts and seeds.
        values: the scores [N] of each reward, by name. NaN for a sample that is invalid or could not be scored.
        guidance_scale: the scale that the samples were generated with; 1 is no guidance.
        diversity: the diversity of the samples of each prompt that has any, by prompt id.
        weights: the weight of each trained reward. See `compute_evaluation_scores`.
        combine: how these are combined.
        statistics: the result of `compute_statistics`.
        kl: for texts, log p(text) - log p_base(text) in nats, [N].
        judges: the names of the held-out rewards. See `Evaluation.judges`.
        penalties: the names of the held-out rewards for which lower is better.
        meanings: see `Evaluation.meanings`.
        is_offline: see `Evaluation.is_offline`.
        base: the base model's evaluation at the same guidance scale, to compute gains over.
        inapplicable: bool [N] by reward name, True for the samples that it does not apply to. They are no failures.
        class_counts: see `Evaluation.class_counts`.

    Returns:
        An evaluation with the combined reward, a metric for each reward, `diversity` if some prompt has two samples to
        compare, the prediction norm for images, and the truncated fraction and the KL divergence for texts.

    Raises:
        DataError: `base` has a different number of samples.
    """
    if base is not None:
        _check_same_size(base, len(samples))

    assert all(len(value_N) == len(samples) for value_N in values.values())
    invalid_N = torch.tensor([sample.invalid_reason is not None for sample in samples])
    failed_N = invalid_N.clone()
    inapplicable = inapplicable or {}
    for name, value_N in values.items():
        failed_N |= value_N.isnan() & ~inapplicable[name] if name in inapplicable else value_N.isnan()
    weights = weights or {}
    signs = {name: -1.0 if name in penalties else 1.0 for name in judges}
    signs |= {name: math.copysign(1.0, weight) for name, weight in weights.items() if weight}
    filled = dict(values)
    for name in signs.keys() & values.keys():
        base_values = base.per_sample.get(name, ()) if base else ()
        filled[name] = _fill_with_worst(values[name], invalid_N, base_values, signs[name])
    class_counts = class_counts or {}
    balancing = [name for name, counts in class_counts.items() if counts.targets]
    scores = compute_evaluation_scores(
        filled, weights, combine, base=base, inapplicable=inapplicable, balancing=balancing
    )
    unmeasured = [name for name, mask_N in inapplicable.items() if mask_N.all()]
    per_sample = {name: score_N.tolist() for name, score_N in scores.items() if name not in unmeasured}

    # Each sample gets the diversity of its prompt, so that all metrics have one value per sample.
    prompt_ids = [sample.prompt.id for sample in samples]
    diversities = np.where(invalid_N, math.nan, [diversity.get(key, math.nan) for key in prompt_ids]).tolist()
    if not all(math.isnan(value) for value in diversities):
        per_sample["diversity"] = diversities
    if any(sample.prediction_norm for sample in samples):
        norms = [sample.prediction_norm or math.nan for sample in samples]
        per_sample[PREDICTION_NORM] = np.where(invalid_N, math.nan, norms).tolist()
    if all(sample.completion is not None for sample in samples):
        per_sample[TRUNCATED] = [float(is_truncated(sample)) for sample in samples]
    if kl:
        per_sample[KL] = list(kl)

    metrics = {}
    gains = {}
    for name, column in per_sample.items():
        metrics[name] = paired_interval(column, prompt_ids)
        if base is not None and name in base.per_sample:
            difference_N = np.asarray(column) - np.asarray(base.per_sample[name])
            gains[name] = gain_interval(difference_N, prompt_ids)
            has_other_gaps = not np.array_equal(np.isnan(column), np.isnan(base.per_sample[name]))
            if has_other_gaps and (name == "reward" or name in signs):
                # Means over different samples are not comparable, and would choose the round by its gaps.
                metrics[name] = _move_interval(metrics[name], base.metrics[name].mean + gains[name].mean)
    return Evaluation(
        guidance_scale=guidance_scale,
        metrics=metrics,
        gains=gains,
        per_sample={name: tuple(column) for name, column in per_sample.items()},
        failed=int(failed_N.sum()),
        modality="image" if any(sample.image is not None for sample in samples) else "text",
        judges=tuple(name for name in judges if name not in unmeasured),
        meanings=meanings or {},
        is_offline=is_offline,
        class_counts=class_counts,
        statistics={
            INVALID: int(invalid_N.sum()),
            **_measure_duplicates(samples, values, weights),
            **(statistics or {}),
        },
    )


def compute_statistics(
    samples: Sequence[Sample], signatures: Sequence[Signature], base_signatures: Sequence[Signature] = ()
) -> dict[str, float]:
    """Compute those of `Evaluation.statistics` that need no scores.

    Args:
        samples: [N], ordered by prompt, then seed.
        signatures: [N], from `compute_signature`.
        base_signatures: those of the base model's samples for the same prompts and seeds. Empty for the base model.

    Returns:
        The statistics that these samples allow, by name.
    """
    valid = [index for index, sample in enumerate(samples) if sample.invalid_reason is None]
    prompt_ids = [samples[index].prompt.id for index in valid]
    seed_distance, prompt_distance = compute_mean_distances([signatures[index] for index in valid], prompt_ids)
    statistics = {SEED_DISTANCE: seed_distance, PROMPT_DISTANCE: prompt_distance}
    if base_signatures:
        statistics[BASE_DISTANCE] = float(np.mean(list(map(signature_distance, signatures, base_signatures))))
    if thumbnails := [signature for signature in signatures if isinstance(signature, np.ndarray)]:
        statistics[BLANK] = sum(is_blank(thumbnail) for thumbnail in thumbnails)
        statistics[LAYOUT_DISTANCE] = compute_layout_distance([thumbnails[index] for index in valid], prompt_ids)
    texts = [samples[index].text or "" for index in valid]
    if any(texts):
        statistics[REPETITION] = compute_repetition(texts)
    if log_probs := [sample.completion.log_prob_T for sample in samples if sample.completion]:
        statistics[ENTROPY] = -float(torch.cat(log_probs).mean())
    return drop_nan(statistics)


def list_best_seeds(samples: Sequence[Sample], evaluation: Evaluation) -> list[int]:
    """Return the indices of the images with the highest reward, for each prompt that has enough seeds.

    A reward may ask for one class of many, such as frogs, or for a layout. The variety of the base model's own frogs is
    then the standard, and not that of all its images.
    """
    indices_by_prompt: dict[str, list[int]] = {}
    rewards = evaluation.per_sample.get("reward", ())
    for index, (sample, reward) in enumerate(zip(samples, rewards, strict=False)):
        if sample.image is not None and sample.invalid_reason is None and not math.isnan(reward):
            indices_by_prompt.setdefault(sample.prompt.id, []).append(index)
    count = MIN_BEST_SEEDS
    while 0 < len(indices_by_prompt) * math.comb(count, 2) < MIN_BEST_PAIRS:
        count += 1
    best = []
    for indices in indices_by_prompt.values():
        if len(indices) >= 2 * count:
            best += heapq.nlargest(max(count, round(BEST_FRACTION * len(indices))), indices, key=rewards.__getitem__)
    return best


def _fill_with_worst(
    value_N: torch.Tensor, invalid_N: torch.Tensor, base_values: Sequence[float], sign: float
) -> torch.Tensor:
    """Give invalid samples the worst score of this model and the base model. `sign` is -1 if lower is better."""
    if not invalid_N.any():
        return value_N
    known = [value for value in (*value_N.tolist(), *base_values) if not math.isnan(value)]
    return value_N.masked_fill(invalid_N, min(known, key=lambda value: sign * value, default=math.nan))


def _move_interval(interval: Interval, mean: float) -> Interval:
    shift = mean - interval.mean
    return replace(interval, mean=mean, low=interval.low + shift, high=interval.high + shift)


def _measure_duplicates(
    samples: Sequence[Sample], values: Mapping[str, torch.Tensor], weights: Mapping[str, float]
) -> dict[str, float]:
    """Return the statistic `DUPLICATES`, if the samples are texts."""
    valid = [index for index, sample in enumerate(samples) if sample.text and sample.invalid_reason is None]
    texts = [samples[index].text or "" for index in valid]
    prompts = [samples[index].prompt for index in valid]
    scores = [(weights[name] * value_N[valid]).tolist() for name, value_N in values.items() if weights.get(name)]
    return drop_nan({DUPLICATES: compute_duplicate_fraction(texts, prompts, scores)})


def _check_same_size(base: Evaluation, num_samples: int) -> None:
    other_sizes = {len(column) for column in base.per_sample.values()} - {num_samples}
    if other_sizes:
        raise DataError(
            f"the base model was evaluated on {max(other_sizes)} samples and this model on {num_samples}; "
            "paired gains need the same prompts and seeds, so evaluate the base model again"
        )
