"""Pairwise preferences: train/test splits, accuracy and calibration of scores, and fitting weights of objectives."""

from __future__ import annotations

import hashlib
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
from scipy.optimize import minimize, minimize_scalar
from scipy.special import expit

from raftdiff.core.errors import DataError
from raftdiff.core.types import Interval, Sample

from .intervals import prompt_interval, proportion_interval
from .spellings import label_spellings

# Bounds of the calibration factor
MIN_SCALE = 1e-3
MAX_SCALE = 1e3

MIN_STRENGTH = 0.1  # of a weight relative to its interval; a weight of 0 would need infinitely many pairs
RIDGE_PENALTY = 3.0  # for differences of features with a mean norm of 1
MAX_VALIDATED_PAIRS = 2000  # they give the accuracy to about one point
NUM_FOLDS = 5  # of `cross_validate`


@dataclass(frozen=True, kw_only=True)
class Preference:
    """A preference for one of two samples of the same prompt.

    Preference(winner=<Sample>, loser=<Sample>, margin=1.7)
    """

    winner: Sample
    loser: Sample
    margin: float = 0.0
    """Strength of the preference in nats, if the judge gave probabilities."""


def split_by_prompt(
    preferences: Sequence[Preference], fraction: float, seed: int = 0
) -> tuple[list[Preference], list[Preference]]:
    """Split preferences into training and held-out ones by prompt. See `choose_held_out_prompts`.

    Raises:
        DataError: there are fewer than two prompts.
    """
    prompt_ids = label_spellings([preference.winner.prompt for preference in preferences])
    held_out_ids = choose_held_out_prompts(prompt_ids, fraction, seed)
    labeled = list(zip(preferences, prompt_ids, strict=True))
    train = [preference for preference, prompt_id in labeled if prompt_id not in held_out_ids]
    held_out = [preference for preference, prompt_id in labeled if prompt_id in held_out_ids]
    return train, held_out


def choose_held_out_prompts(prompts: Iterable[str], fraction: float, seed: int = 0) -> set[str]:
    """Choose the prompts whose pairs are held out: at least one, and never all.

    Within these limits, a hash of the seed and the prompt decides. So the models of several principles hold out the
    same prompts, and the split stays stable when votes are added.

    Args:
        prompts: the ids of the prompts, which may repeat.
        fraction: the approximate fraction of the prompts to hold out, 0 to 1.
        seed: the seed of the split.

    Returns:
        The ids of the held-out prompts.

    Raises:
        DataError: there are fewer than two prompts.
    """
    hashed = sorted((_hash_to_uniform(prompt, seed), prompt) for prompt in set(prompts))
    if len(hashed) < 2:
        raise DataError(
            f"there are preferences for {len(hashed)} prompts, but at least 2 are needed, one to train on and one to "
            "hold out; label more pairs"
        )
    num_held_out = sum(value < fraction for value, _ in hashed)
    num_held_out = min(max(1, num_held_out), len(hashed) - 1)
    return {prompt for _, prompt in hashed[:num_held_out]}


def _hash_to_uniform(prompt: str, seed: int) -> float:
    """Map a prompt id to a pseudo-random number from 0 to 1."""
    digest = hashlib.sha256(f"{seed} {prompt}".encode()).digest()
    return int.from_bytes(digest[:8]) / 2**64


def pairwise_accuracy(difference_N: np.ndarray, prompts: Sequence[str]) -> Interval:
    """Compute the fraction of pairs in which the winner has the higher score. A tie counts half.

    Args:
        difference_N: [N], the score of the winner minus that of the loser.
        prompts: [N], the prompt of each pair.

    Returns:
        The accuracy with its 95% interval, clustered by prompt because pairs of one prompt are not independent.
    """
    return proportion_interval((np.sign(difference_N) + 1) / 2, prompts)


def fit_calibration(difference_N: np.ndarray) -> float:
    """Fit the factor c for which sigmoid(c * difference) is the probability that the winner is preferred.

    This is Platt scaling without an intercept. Its target of (N + 1) / (N + 2) instead of 1 keeps c finite even if all
    pairs are ranked correctly.

    Args:
        difference_N: [N], the score of the winner minus that of the loser.

    Returns:
        The maximum likelihood estimate of c, between `MIN_SCALE` and `MAX_SCALE`.
    """
    target = (len(difference_N) + 1) / (len(difference_N) + 2)

    def negative_log_likelihood(log_scale: float) -> float:
        logit_N = math.exp(log_scale) * difference_N
        return float((np.logaddexp(0, -logit_N) + (1 - target) * logit_N).mean())

    bounds = (math.log(MIN_SCALE), math.log(MAX_SCALE))
    result = minimize_scalar(negative_log_likelihood, bounds=bounds, method="bounded")
    return math.exp(result.x)


def fit_linear_preference(feature_MD: np.ndarray, pairs: Sequence[tuple[int, int]]) -> tuple[np.ndarray, float]:
    """Fit a linear score by ridge regression, so that each winner scores 1 more than its loser.

    Args:
        feature_MD: float64 [M, D], the features of the samples.
        pairs: the index of the winner and of the loser of each pair.

    Returns:
        The weights [D], and the accuracy in leave-one-out cross-validation, where a tie counts half. A pair is left out
        together with all that share a sample with it, such as another person's vote on the same images.

    Raises:
        DataError: the pairs prefer nothing.
    """
    winner_N, loser_N = np.array(pairs).T
    difference_ND = feature_MD[winner_N] - feature_MD[loser_N]
    if np.allclose(difference_ND.sum(axis=0), 0):
        raise DataError("the votes prefer nothing: they cancel out, or compare equal images; vote on other pairs")
    penalty = RIDGE_PENALTY * np.linalg.norm(difference_ND, axis=1).mean() ** 2
    inverse_DD = np.linalg.inv(difference_ND.T @ difference_ND + penalty * np.eye(feature_MD.shape[1]))
    weight_D = inverse_DD @ difference_ND.sum(axis=0)

    pairs_of_sample = defaultdict(set)
    for index, pair in enumerate(pairs):
        for sample in pair:
            pairs_of_sample[sample].add(index)

    @cache
    def predict_unseen(winner: int, loser: int) -> float:
        # The Woodbury identity removes the S pairs from the solution, which is much faster than solving again.
        removed_SD = difference_ND[sorted(pairs_of_sample[winner] | pairs_of_sample[loser])]
        influence_SD = removed_SD @ inverse_DD
        residual_S = np.linalg.solve(np.eye(len(removed_SD)) - influence_SD @ removed_SD.T, 1 - removed_SD @ weight_D)
        prediction = (feature_MD[winner] - feature_MD[loser]) @ (weight_D - residual_S @ influence_SD)
        return round(float(prediction), 6)  # rounding errors must not decide a tie

    stride = math.ceil(len(pairs) / MAX_VALIDATED_PAIRS)
    sign_N = np.sign([predict_unseen(*pair) for pair in pairs[::stride]])
    return weight_D, float(sign_N.mean() + 1) / 2


@dataclass(frozen=True, kw_only=True)
class ObjectiveWeight:
    """The weight of one objective in overall preferences.

    ObjectiveWeight(name="color", weight=1.2, low=0.8, high=1.6, deviation=3.4)
    """

    name: str
    weight: float
    """Weight of the standardized difference: the change in log-odds when the scores differ by `deviation`."""
    low: float
    """Lower bound of the 95% interval of `weight`, over prompts."""
    high: float
    """Upper bound of that interval."""
    deviation: float
    """Root mean square of the score differences."""

    @property
    def raw(self) -> float:
        """The weight of the raw scores: the change in log-odds when they differ by 1."""
        return self.weight / self.deviation


def fit_objective_weights(
    names: Sequence[str], difference_NR: np.ndarray, prompts: Sequence[str]
) -> list[ObjectiveWeight]:
    """Fit the weights of objectives in overall preferences (MORLAIF, arXiv 2406.07295).

    This is a logistic regression without regularization or intercept. Differences are divided by their root mean square
    and are not centered, so the result does not depend on the order of the two samples of a pair.

    The intervals are cluster-robust, because pairs of one prompt are not independent. They need only the gradient and
    the Hessian at the fitted weights.

    Args:
        names: the names of the R objectives.
        difference_NR: [N, R], the scores of the sample that is preferred overall minus those of the other sample.
        prompts: [N], the prompt of each pair.

    Returns:
        The weight of each objective, in the order of `names`.

    Raises:
        DataError: an objective does not differ in any pair, or the pairs are linearly separable, so that the weights
            would be infinite.
    """
    weight_R, rms_R, influence_NR = _fit_weights(names, difference_NR)
    weights = []
    for index, name in enumerate(names):
        interval = prompt_interval(float(weight_R[index]), influence_NR[:, index], prompts)
        weights.append(
            ObjectiveWeight(
                name=name, weight=interval.mean, low=interval.low, high=interval.high, deviation=float(rms_R[index])
            )
        )
    return weights


def estimate_pair_factor(weights: Sequence[ObjectiveWeight]) -> float:
    """Return how many times as many pairs it takes until the interval of some weight excludes 0. Below 1 if one does.

    Intervals shrink with the square root of the number of pairs. This assumes that the weights stay as they are.
    """
    strength = max(abs(weight.weight) / max((weight.high - weight.low) / 2, 1e-12) for weight in weights)
    return max(strength, MIN_STRENGTH) ** -2


def _fit_weights(names: Sequence[str], difference_NR: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the weights of `fit_objective_weights` [R], their deviations [R], and each pair's influence [N, R]."""
    rms_R = np.sqrt((difference_NR**2).mean(axis=0)) if len(difference_NR) else np.zeros(len(names))
    constant_names = [name for name, rms in zip(names, rms_R, strict=True) if not rms > 0]
    if constant_names:
        raise DataError(f"{', '.join(constant_names)}: all pairs have equal scores; remove it, or label more pairs")
    x_NR = difference_NR / rms_R

    def loss(weight_R: np.ndarray) -> float:
        return float(np.logaddexp(0, -x_NR @ weight_R).sum())

    def gradient(weight_R: np.ndarray) -> np.ndarray:
        return np.asarray(-x_NR.T @ expit(-x_NR @ weight_R))

    def hessian(weight_R: np.ndarray) -> np.ndarray:
        p_N = expit(x_NR @ weight_R)
        return np.asarray((x_NR * (p_N * (1 - p_N))[:, None]).T @ x_NR)

    weight_R = minimize(loss, np.zeros(len(names)), jac=gradient, hess=hessian, method="trust-exact").x
    if (x_NR @ weight_R).min() > 0:
        raise DataError(
            f"the {len(x_NR)} overall preferences are linearly separable, so the fitted weights would be infinite; "
            "label more pairs"
        )
    gradient_NR = x_NR * expit(-x_NR @ weight_R)[:, None]  # of each pair's log-likelihood
    influence_NR = (gradient_NR - gradient_NR.mean(axis=0)) @ np.linalg.pinv(hessian(weight_R))
    return weight_R, rms_R, influence_NR


def cross_validate(names: Sequence[str], difference_NR: np.ndarray, groups: Sequence[str]) -> np.ndarray:
    """Predict each pair with weights that were fitted on the other folds (grouped k-fold cross-validation).

    Args:
        names: the names of the R objectives.
        difference_NR: [N, R], the scores of the preferred sample minus those of the other sample.
        groups: [N], the group of each pair, such as its prompt. The pairs of a group are held out together.

    Returns:
        The weighted sum of each pair's differences, [N]: the predicted log-odds of the preferred sample.

    Raises:
        DataError: there are fewer than two groups, or `fit_objective_weights` would fail on a fold.
    """
    indices = {group: index for index, group in enumerate(dict.fromkeys(groups))}
    if len(indices) < 2:
        raise DataError(
            f"there are held-out pairs of {len(indices)} prompts, but at least 2 are needed; label more pairs"
        )
    fold_N = np.array([indices[group] % NUM_FOLDS for group in groups])
    logit_N = np.empty(len(groups))
    for fold in np.unique(fold_N):
        in_fold_N = fold_N == fold
        weight_R, rms_R, _ = _fit_weights(names, difference_NR[~in_fold_N])
        logit_N[in_fold_N] = difference_NR[in_fold_N] @ (weight_R / rms_R)
    return logit_N
