"""Evaluate a run again with more seeds, without giving chance a second try (docs/verdicts.md#more-seeds)."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from raftdiff.core.types import FinalPart, PairedEvaluation

from .evaluation import count_samples
from .history import History

FIRST_NUM_TESTS = 25  # gives an interval of 99.8%, as for the early looks of the final evaluation
MIN_SEED_FACTOR = 4  # by which advice multiplies the seeds
MAX_ADVISED_SAMPLES = 3000  # of each model, beyond that factor. A default run trains on as many


def count_tests(repetition: int) -> int:
    """Return `PairedEvaluation.num_tests` for the first, second, ... repetition.

    The inverses sum to 2 / `FIRST_NUM_TESTS`, so all repetitions together add at most 0.2 points to the 2.5% of runs
    without a gain that seem to have one.
    """
    return FIRST_NUM_TESTS * repetition * (repetition + 1) // 2


def has_more_samples(new: PairedEvaluation, earlier: PairedEvaluation) -> bool:
    """Return whether an evaluation has more samples than another, and all of its scores."""
    has_all_scores = earlier.base[0].per_sample.keys() - {"diversity"} <= new.base[0].per_sample.keys()
    return has_all_scores and count_samples(new.base[0]) > count_samples(earlier.base[0])


def combine_evaluations(
    earlier: Mapping[FinalPart, PairedEvaluation], new: Mapping[FinalPart, PairedEvaluation], *, was_healthy: bool
) -> dict[FinalPart, PairedEvaluation]:
    """Return the final evaluation of a run after `new`, which has more samples of the held-out prompts.

    Each other part keeps the evaluation with more samples. To become `healthy`, a run needs a clearer gain than at
    first. To stay so, it does not.
    """
    replaced = earlier["held-out"]
    replaced_seeds = (*replaced.replaced_seeds, replaced.seeds_per_prompt)
    num_tests = replaced.num_tests if was_healthy else count_tests(len(replaced_seeds))
    final = dict(earlier)
    for part, pair in new.items():
        if part not in earlier or has_more_samples(pair, earlier[part]):
            final[part] = replace(pair, num_tests=num_tests, replaced_seeds=replaced_seeds)
    return final


def describe_repetition(pair: PairedEvaluation) -> list[str]:
    """Return a sentence on the evaluation that this one has replaced, if it has."""
    if not pair.replaced_seeds:
        return []
    return [
        f"This verdict comes from a later evaluation with {pair.seeds_per_prompt} seeds for each prompt, which "
        f"replaces the one with {pair.replaced_seeds[-1]}."
    ]


def find_settling_seeds(evidence: History, round: int, name: str) -> int | None:
    """Return the seeds for each prompt that would prove a reward's gain or rule out a useful one, if its mean stays.

    None if that takes too many. More seeds do not reduce the variance between prompts.
    """
    num_seeds = evidence.seeds_per_prompt
    gain = evidence.compare(name, round)
    strict_gain = evidence.compare(name, round, num_metrics=count_tests(evidence.num_repetitions + 1))
    seed_fraction = _estimate_seed_fraction(evidence, round, name)
    factor = MIN_SEED_FACTOR
    while factor == MIN_SEED_FACTOR or factor * count_samples(evidence.base) <= MAX_ADVISED_SAMPLES:
        shrinkage = math.sqrt(1 - seed_fraction + seed_fraction / factor)
        low = gain.mean - shrinkage * (gain.mean - strict_gain.low)
        high = gain.mean + shrinkage * (gain.high - gain.mean)
        if low > 0 or high < evidence.compute_useful_change(name):
            return factor * num_seeds
        factor *= 2
    return None


def _estimate_seed_fraction(evidence: History, round: int, name: str) -> float:
    """Estimate the fraction of the variance of the mean gain that is due to the seeds. With one seed, it may be all."""
    num_seeds = evidence.seeds_per_prompt
    gain_N = np.subtract(evidence.evaluations[round].per_sample[name], evidence.base.per_sample[name])
    gain_PK = gain_N.reshape(-1, num_seeds)
    gain_PK = gain_PK[~np.isnan(gain_PK).any(axis=1)]
    if min(gain_PK.shape) < 2:
        return 1.0
    total_variance = float(gain_PK.mean(axis=1).var(ddof=1))
    seed_variance = float(gain_PK.var(axis=1, ddof=1).mean()) / num_seeds
    return seed_variance / total_variance if seed_variance < total_variance else 1.0
