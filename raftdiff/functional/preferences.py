"""Preferences between samples: split them, measure how well scores predict them, and fit weights of objectives."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
from scipy.optimize import minimize, minimize_scalar
from scipy.special import expit

from raftdiff.core.errors import DataError
from raftdiff.core.types import Interval, Sample

from .intervals import prompt_interval, proportion_interval

MIN_SCALE, MAX_SCALE = 1e-3, 1e3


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
    preferences: Sequence[Preference], share: float, seed: int = 0
) -> tuple[list[Preference], list[Preference]]:
    """Split preferences into those to train on and those to hold out, by `choose_held_out_prompts`."""
    held_out = choose_held_out_prompts((p.winner.prompt.id for p in preferences), share, seed)
    train = [p for p in preferences if p.winner.prompt.id not in held_out]
    return train, [p for p in preferences if p.winner.prompt.id in held_out]


def choose_held_out_prompts(prompts: Iterable[str], share: float, seed: int = 0) -> set[str]:
    """Choose about `share` of the prompts to hold out with all their pairs, but at least one, and not all.

    Apart from that, a prompt's side depends on the seed alone. So the models of several principles hold out the same
    prompts, and so do trainings on more and more votes.

    Args:
        prompts: the ids of the prompts, which may repeat.

    Raises:
        DataError: there are fewer than two prompts.
    """

    def place(prompt: str) -> float:
        return int.from_bytes(hashlib.sha256(f"{seed} {prompt}".encode()).digest()[:8]) / 2**64

    places = sorted((place(prompt), prompt) for prompt in set(prompts))
    if len(places) < 2:
        raise DataError(
            f"there are preferences for {len(places)} prompts, but at least 2 are needed, one to train on and one to "
            "hold out; label more pairs"
        )
    count = min(max(1, sum(place < share for place, _ in places)), len(places) - 1)
    return {prompt for _, prompt in places[:count]}


def pairwise_accuracy(difference_N: np.ndarray, prompts: Sequence[str]) -> Interval:
    """Share of score differences (winner minus loser) that are above 0, with its 95% interval. A tie counts half.

    The interval is by the bootstrap over the prompts [N], because pairs of one prompt are not independent.
    """
    return proportion_interval((np.sign(difference_N) + 1) / 2, prompts)


def fit_calibration(difference_N: np.ndarray) -> float:
    """Fit the factor c for which sigmoid(c * difference) is the probability that the winner is preferred.

    This is the maximum of the likelihood. Platt's target of (N + 1)/(N + 2) instead of 1 keeps c finite even if all
    differences are right.
    """
    target = (len(difference_N) + 1) / (len(difference_N) + 2)

    def negative_log_likelihood(log_scale: float) -> float:
        z_N = math.exp(log_scale) * difference_N
        return float((np.logaddexp(0, -z_N) + (1 - target) * z_N).mean())

    bounds = (math.log(MIN_SCALE), math.log(MAX_SCALE))
    return math.exp(minimize_scalar(negative_log_likelihood, bounds=bounds, method="bounded").x)


@dataclass(frozen=True, kw_only=True)
class ObjectiveWeight:
    """Weight of one objective in overall preferences.

    Weight(name="color", weight=1.2, low=0.8, high=1.6, deviation=3.4)
    """

    name: str
    weight: float
    """Weight of the standardized difference: the change in log-odds when the scores differ by `deviation`."""
    low: float
    high: float
    """95% interval of `weight`, by the bootstrap over prompts."""
    deviation: float
    """Root mean square of the score differences."""

    @property
    def raw(self) -> float:
        """Weight of the raw scores: the change in log-odds when they differ by 1."""
        return self.weight / self.deviation


def fit_objective_weights(
    names: Sequence[str], difference_NR: np.ndarray, prompts: Sequence[str]
) -> list[ObjectiveWeight]:
    """Fit the weights of objectives in overall preferences (MORLAIF, arXiv:2406.07295).

    This is a logistic regression without penalty or intercept. Differences are divided by their root mean square, not
    by their std around a mean. So swapping the names of the two samples of a pair changes nothing.

    The intervals resample prompts, because pairs of one prompt are not independent. The effect of a resample is
    computed from the slope and the curvature of the likelihood at the fitted weights (Kline and Santos, 2012). So it is
    finite even if some weights explain every pair of the resample.

    Args:
        names: the names of the R objectives.
        difference_NR: score differences of N pairs, the sample that is preferred overall minus the other.
        prompts: [N], the prompt of each pair.

    Raises:
        DataError: an objective does not differ in any pair, or the pairs are too few or too clear for the weights to be
            finite.
    """
    w_R, rms_R, influence_NR = fit_weights(names, difference_NR)
    intervals = [prompt_interval(float(w), influence_NR[:, i], prompts) for i, w in enumerate(w_R)]
    return [
        ObjectiveWeight(name=name, weight=interval.mean, low=interval.low, high=interval.high, deviation=float(rms))
        for name, interval, rms in zip(names, intervals, rms_R, strict=True)
    ]


def fit_weights(names: Sequence[str], difference_NR: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Fit the weights of `fit_objective_weights`, without their intervals.

    Returns:
        The weights [R], the root mean squares of the differences [R], and how far each pair moves the weights [N, R].
    """
    rms_R = np.sqrt((difference_NR**2).mean(axis=0)) if len(difference_NR) else np.zeros(len(names))
    if constant := [name for name, rms in zip(names, rms_R, strict=True) if not rms > 0]:
        raise DataError(f"{', '.join(constant)}: all pairs have equal scores; remove it, or label more pairs")
    x_NR = difference_NR / rms_R

    def loss(w_R: np.ndarray) -> float:
        return float(np.logaddexp(0, -x_NR @ w_R).sum())

    def gradient(w_R: np.ndarray) -> np.ndarray:
        return np.asarray(-x_NR.T @ expit(-x_NR @ w_R))

    def curvature(w_R: np.ndarray) -> np.ndarray:
        p_N = expit(x_NR @ w_R)
        return np.asarray((x_NR * (p_N * (1 - p_N))[:, None]).T @ x_NR)

    w_R = minimize(loss, np.zeros(len(names)), jac=gradient, hess=curvature, method="trust-exact").x
    if (x_NR @ w_R).min() > 0:
        raise DataError(
            f"some weights explain all {len(x_NR)} overall preferences, so larger weights always fit better; label "
            "more pairs"
        )
    slope_NR = x_NR * expit(-x_NR @ w_R)[:, None]
    return w_R, rms_R, (slope_NR - slope_NR.mean(axis=0)) @ np.linalg.pinv(curvature(w_R))


def cross_validate(
    names: Sequence[str], difference_NR: np.ndarray, groups: Sequence[str], folds: int = 5
) -> np.ndarray:
    """Weighted sum of each pair's differences, [N], with weights that were fitted without the pairs of its group.

    Args:
        names, difference_NR: as for `fit_objective_weights`.
        groups: [N], the group of each pair, such as its prompt. The pairs of a group are held out together.

    Raises:
        DataError: as for `fit_objective_weights`, or if there are fewer than two groups.
    """
    ordered = list(dict.fromkeys(groups))
    if len(ordered) < 2:
        raise DataError(f"there are held-out pairs of {len(ordered)} prompts, but at least 2 are needed; label more")
    fold_N = np.array([ordered.index(group) % folds for group in groups])
    sum_N = np.empty(len(groups))
    for fold in np.unique(fold_N):
        w_R, rms_R, _ = fit_weights(names, difference_NR[fold_N != fold])
        sum_N[fold_N == fold] = difference_NR[fold_N == fold] @ (w_R / rms_R)
    return sum_N
