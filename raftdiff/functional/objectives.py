"""Combine several rewards of a sample into one (MORLAIF, arXiv 2406.07295), and compare the rewards of a round.

A scalarizer takes values z_R, z_i = weight_i * (reward_i - mean_i) / std_i, [R] or [R, N], and returns one number for
each sample, with gradients where it has any.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import torch
import torch.nn.functional as F

from raftdiff.config.sections import CombineMethod
from raftdiff.core.types import Evaluation, Group, Moments, Sample, ScoredSample

STD_FLOOR = 1e-4  # keeps a reward that hardly varies from counting as much as the others

Scalarizer = Callable[[torch.Tensor], torch.Tensor]


def soft_max_min(z_R: torch.Tensor, temperature: float = 1.0) -> torch.Tensor:
    """sum_i softmax(-z / temperature)_i z_i: near the mean at a high temperature, near the minimum at a low one."""
    return (torch.softmax(-z_R / temperature, dim=0) * z_R).sum(0)


def bernoulli_nash(z_R: torch.Tensor) -> torch.Tensor:
    """(prod_i softplus(z_i))^(1/R). Softplus, log(1 + e^z), makes each value positive and keeps their order."""
    log_R = torch.where(z_R < -30, z_R, F.softplus(z_R.clamp(min=-30)).log())  # far below 0, softplus is e^z
    return log_R.mean(0).exp()


SCALARIZERS: Mapping[CombineMethod, Scalarizer] = {
    "sum": lambda z_R: z_R.sum(0),
    "standardized": lambda z_R: z_R.sum(0),
    "weighted-linear": lambda z_R: z_R.sum(0),
    "worst-case": lambda z_R: z_R.amin(0),
    "soft-max-min": soft_max_min,
    "uncertainty-weighted": lambda z_R: z_R.mean(0) - 0.5 * z_R.var(0, correction=0),  # UWO, of the population
    "lower-quantile": lambda z_R: z_R.sort(0).values[: max(1, len(z_R) // 3)].mean(0),  # the lowest third, or one
    "max-median": lambda z_R: z_R.quantile(0.5, dim=0),
    "bernoulli-nash": bernoulli_nash,
}


def scalarize(z: Mapping[str, float], weights: Mapping[str, float], method: CombineMethod) -> float | None:
    """Combine the weighted rewards of a sample into one number. None if one with a weight other than 0 is missing.

    >>> scalarize({"clip": 20.0, "aesthetic": -5.0}, {"clip": 0.5, "aesthetic": 1.0}, "worst-case")
    -5.0
    """
    needed = [name for name, weight in weights.items() if weight]
    if any(name not in z for name in needed):
        return None
    return float(SCALARIZERS[method](torch.tensor([z[name] for name in needed], dtype=torch.float64)))


def compute_combined_reward(
    values: Mapping[str, torch.Tensor],
    weights: Mapping[str, float],
    method: CombineMethod,
    references: Mapping[str, Moments],
) -> torch.Tensor:
    """The combined reward of samples, float64 [N], on a scale that all rounds share. NaN if one is missing.

    Args:
        values: the values of each reward by its name, [N]. Gradients pass through.
        references: moments to standardize each reward with, unless `method` is `sum`.
    """
    z_RN = torch.stack(
        [
            weight * (values[name].double() if method == "sum" else standardize(values[name], references[name]))
            for name, weight in weights.items()
            if weight
        ]
    )
    return torch.where(z_RN.isnan().any(0), math.nan, SCALARIZERS[method](z_RN))


def standardize(value_N: torch.Tensor, reference: Moments | None = None) -> torch.Tensor:
    """Subtract the mean and divide by the std, float64 [N]. NaN stays NaN.

    Mean and std are those of `reference`, or of the values that are not NaN. The std is at least STD_FLOOR.
    """
    scale = reference or compute_moments(value_N)
    return (value_N.double() - scale.mean) / max(scale.deviation, STD_FLOOR)


@dataclass(frozen=True, kw_only=True)
class RewardCombination:
    """How to combine the raw values of several rewards into the one that selection ranks by.

    RewardCombination(weights={"clip": 1.0, "aesthetic": 0.5}, method="worst-case", floors={"clip": 24.0})
    """

    weights: Mapping[str, float]
    method: CombineMethod = "standardized"
    floors: Mapping[str, float] = field(default_factory=dict)
    """Lowest acceptable raw value of a reward, or the highest one if its weight is negative. Samples that miss a floor
    rank below all others."""
    moments: Mapping[str, Moments] = field(default_factory=dict)
    """Running statistics of each reward, which all methods but `sum` and `standardized` standardize with. A reward
    without them is standardized over the samples."""


def combine_rewards(
    samples: Sequence[Sample], values: Mapping[str, torch.Tensor], combination: RewardCombination
) -> list[ScoredSample]:
    """Combine the raw values of each reward, [N] by its name, into the reward that selection ranks by.

    `sum` is the weighted sum of the raw values. `standardized` first standardizes each reward by its mean and std over
    the round, so that a reward on a scale of 100 does not outweigh one on a scale of 1. The other methods use the mean
    and std over all rounds so far, then apply their formula.

    A sample has no combined reward if it is flawed or if a reward with a weight failed on it.
    """
    method, weights = combination.method, combination.weights
    running = {} if method == "standardized" else combination.moments
    objectives = {
        name: weight * (values[name].double() if method == "sum" else standardize(values[name], running.get(name)))
        for name, weight in weights.items()
        if weight
    }
    signs = {name: -1.0 if weights.get(name, 0.0) < 0 else 1.0 for name in combination.floors}
    scored = [
        ScoredSample(
            sample=sample,
            parts=(parts := drop_nan({name: value_N[i].item() for name, value_N in values.items()})),
            reward=scalarize(z := drop_nan({n: z_N[i].item() for n, z_N in objectives.items()}), weights, method),
            log_ratio=sample.completion.log_ratio if sample.completion else 0.0,
            objectives=z,
            missed_floors=tuple(  # also if the reward failed
                name
                for name, floor in combination.floors.items()
                if not signs[name] * parts.get(name, math.nan) >= signs[name] * floor
            ),
        )
        for i, sample in enumerate(samples)
    ]
    reward_N = below_floors([s.reward for s in scored], [bool(s.missed_floors) for s in scored])
    return [replace(s, reward=reward) for s, reward in zip(scored, reward_N, strict=True)]


def drop_nan(values: Mapping[str, float]) -> dict[str, float]:
    return {name: value for name, value in values.items() if not math.isnan(value)}


# ------------------------------------------------------------------------------------------------ running statistics


def compute_moments(value_N: torch.Tensor) -> Moments:
    """Moments of the values that are not NaN, in float64."""
    present = value_N.double()
    present = present[~present.isnan()]
    if not len(present):
        return Moments(count=0, mean=0.0, variance=0.0)
    return Moments(count=len(present), mean=present.mean().item(), variance=present.var(correction=0).item())


def compute_base_moments(base: Evaluation, names: Iterable[str]) -> dict[str, Moments]:
    """Moments of rewards over the held-out samples of the base model, which all rounds are standardized by."""
    return {name: compute_moments(torch.tensor(base.per_sample[name], dtype=torch.float64)) for name in names}


def merge_moments(a: Moments, b: Moments) -> Moments:
    """Moments of the values of `a` and `b` together (Chan et al., 1979)."""
    if not (a.count and b.count):
        return a if a.count else b
    count, delta = a.count + b.count, b.mean - a.mean
    squares = a.variance * a.count + b.variance * b.count + delta**2 * a.count * b.count / count
    return Moments(count=count, mean=a.mean + delta * b.count / count, variance=squares / count)


def update_moments(running: Mapping[str, Moments], values: Mapping[str, torch.Tensor]) -> dict[str, Moments]:
    """Add the values of a round to the running moments of each reward. Values are [N], with NaN for missing ones."""
    return dict(running) | {
        name: merge_moments(running[name], compute_moments(value_N)) if name in running else compute_moments(value_N)
        for name, value_N in values.items()
    }


# ------------------------------------------------------------------------------------------------ floors


def below_floors(reward_N: Sequence[float | None], missed_N: Sequence[bool]) -> list[float | None]:
    """Lower the rewards of samples that miss a floor, so that they rank below all others.

    All of them are lowered by the same amount. Afterwards the best of them is at least one std of all rewards, and at
    least STD_FLOOR, below the worst of the others.
    """
    present = [(reward, missed) for reward, missed in zip(reward_N, missed_N, strict=True) if reward is not None]
    above = [reward for reward, missed in present if not missed]
    below = [reward for reward, missed in present if missed]
    if not (above and below):
        return list(reward_N)
    gap = max(float(np.std([reward for reward, _ in present])), STD_FLOOR)
    shift = min(0.0, min(above) - max(below) - gap)
    return [
        reward if reward is None or not missed else reward + shift
        for reward, missed in zip(reward_N, missed_N, strict=True)
    ]


# ------------------------------------------------------------------------------------------------ objectives of a round


@dataclass(frozen=True, kw_only=True)
class ObjectiveAgreement:
    """How the objectives of a round relate to each other.

    ObjectiveAgreement(names=("clip", "aesthetic"), correlation=((1.0, 0.2), (0.2, 1.0)), disagreement=0.4, ...)
    """

    names: tuple[str, ...]
    correlation: tuple[tuple[float, ...], ...]
    """Pearson correlations over the samples that have all objectives. NaN for an objective that does not vary."""
    disagreement: float
    """Share of prompts on which the objectives disagree about the best sample. NaN without prompts."""
    missed_floors: Mapping[str, float]
    """Share of samples below each floor."""

    @property
    def rows(self) -> list[tuple[str, tuple[float, ...]]]:
        """Each objective with its correlations."""
        return list(zip(self.names, self.correlation, strict=True))

    @property
    def watched(self) -> dict[str, float]:
        """`missed_floors` for the rewards that have a floor and no weight."""
        return {name: share for name, share in self.missed_floors.items() if name not in self.names}


def compare_objectives(groups: Sequence[Group], floors: Sequence[str] = ()) -> ObjectiveAgreement | None:
    """Compare the objectives of a round. None if fewer than two rewards have a weight, or if no sample has them."""
    samples = [scored for group in groups for scored in group.scored]
    names = tuple(samples[0].objectives) if samples else ()
    if len(names) < 2:
        return None
    z_NR = np.array([[scored.objectives[name] for name in names] for scored in samples])
    with np.errstate(invalid="ignore", divide="ignore"):
        correlation_RR = np.corrcoef(z_NR, rowvar=False)
    scored_groups = [group for group in groups if group.scored]
    return ObjectiveAgreement(
        names=names,
        correlation=tuple(map(tuple, correlation_RR.tolist())),
        disagreement=sum(not _agree(group.scored) for group in scored_groups) / len(scored_groups),
        missed_floors={name: sum(name in scored.missed_floors for scored in samples) / len(samples) for name in floors},
    )


def _agree(samples: Sequence[ScoredSample]) -> bool:
    """Whether some sample is the best, or tied for the best, in every objective."""
    best = {name: max(s.objectives[name] for s in samples) for name in samples[0].objectives}
    return any(dict(s.objectives) == best for s in samples)
