"""Check that the score of a sample does not depend on the other samples of its call.

Evaluations score each model in calls of its own. A win rate, a rank or a z-score among the samples of a call therefore
has the same mean for every model, although training can learn from it.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations

import torch

from raftdiff.core.reward import Reward
from raftdiff.core.types import Sample
from raftdiff.runtime.checks import Check

from .scoring import score_in_batches

NUM_VARIANTS = 4
PAIRS = list(combinations(range(NUM_VARIANTS), 2))
MIN_DEPENDENCE = 0.1  # of the range of all scores, by which one sample's score must differ between its pairs
ROUNDING = 0.02  # of the largest score. 16-bit models round differently in each batch
MAX_MEAN_CHANGE = 0.01  # of the range of all scores, within which the means of all pairs are the same


def check_batch_dependence(reward: Reward, sample: Sample) -> Check | None:
    """Score variants of a valid sample in all pairs, and compare the scores that each gets beside the others.

    Returns:
        A failed check if all pairs have the same mean, so that no gain can be measured, and a warning for any other
        dependence. None if there is none, or if the reward is remote, which may charge for each call.
    """
    if reward.is_remote or reward.compares_samples:
        return None
    variants = _make_variants(sample)
    score_P2 = _score_pairs(reward, variants)
    score_range = float(score_P2.max() - score_P2.min())
    if not score_range > ROUNDING * float(score_P2.abs().max()):  # also if a score is NaN
        return None
    tolerance = MIN_DEPENDENCE * score_range
    variant_P2 = torch.tensor(PAIRS)
    if all(_get_range(score_P2[variant_P2 == index]) <= tolerance for index in range(NUM_VARIANTS)):
        return None

    # A random reward also differs between the pairs, but then it differs from itself too.
    repeated_P2 = _score_pairs(reward, variants)
    is_repeatable = bool(((repeated_P2 - score_P2).abs() <= tolerance / 2).all())
    all_P2 = torch.cat([score_P2, repeated_P2])
    is_decided_P = all_P2[:, 0] != all_P2[:, 1]  # a tie may count as a loss for both
    has_fixed_mean = is_decided_P.any() and _get_range(all_P2[is_decided_P].mean(1)) <= MAX_MEAN_CHANGE * score_range
    name = f"reward {reward.name} scores each sample alone"
    outputs = "images" if sample.image is not None else "texts"
    problem = f"the score that reward {reward.name!r} gives a sample depends on the other {outputs} of its call"
    if has_fixed_mean and (is_repeatable or is_decided_P.all()):
        remedy = (
            f"return the score that you compare them by, or compare each with fixed {outputs}; raftdiff ranks the "
            "samples of a prompt itself"
        )
        message = f"{problem}, and has the same mean for every model, so no gain could be measured: {remedy}"
        return Check(name=name, outcome="failed", message=message)
    if is_repeatable:
        remedy = "score each sample alone, or if it measures their variety, set `compares_samples` in a Reward"
        return Check(name=name, outcome="warning", message=f"{problem}, which may hide a gain: {remedy}")
    return None


def _make_variants(sample: Sample) -> list[Sample]:
    """Return `NUM_VARIANTS` samples that most rewards tell apart. Generating them would cost more."""
    if sample.image is not None:
        image = sample.image
        noise = torch.randint(128, image.shape, generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
        variants = [replace(sample, image=each) for each in (image, 255 - image, image // 2, image // 2 + noise)]
    else:
        variants = [_shorten(sample, (index + 1) / NUM_VARIANTS) for index in range(NUM_VARIANTS)]
    return [replace(variant, id=f"{sample.id}-{index}") for index, variant in enumerate(variants)]


def _shorten(sample: Sample, fraction: float) -> Sample:
    text = sample.text or ""
    completion = sample.completion
    if completion is not None:
        length = max(1, int(fraction * len(completion.tokens_T)))
        completion = replace(
            completion, tokens_T=completion.tokens_T[:length], log_prob_T=completion.log_prob_T[:length]
        )
    return replace(sample, text=text[: max(1, int(fraction * len(text)))], completion=completion)


def _score_pairs(reward: Reward, variants: list[Sample]) -> torch.Tensor:
    """Score each of the P pairs in a call of its own, [P, 2]."""
    pairs = [[variants[first], variants[second]] for first, second in PAIRS]
    return torch.stack([score_in_batches(pair, reward, batch_size=2, max_failed=None) for pair in pairs])


def _get_range(value_N: torch.Tensor) -> float:
    return float(value_N.max() - value_N.min())
