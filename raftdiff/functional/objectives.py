"""Combine several rewards of a sample into one (MORLAIF, arXiv 2406.07295), and compare the rewards of a round.

The objectives of a sample are z_i = weight_i * (reward_i - mean_i) / std_i. A scalarizer reduces objectives [R] or
[R, N] to one number for each sample, and passes gradients through.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean

import numpy as np
import torch
import torch.nn.functional as F

from raftdiff.config.schema import CombineMethod
from raftdiff.core.types import Evaluation, Group, Moments, Sample, ScoredSample

from .selection import rank_group

STD_FLOOR = 1e-4  # keeps a reward that hardly varies from counting as much as the others
MAX_LINEAR_SCORE = 5.0  # stds from the base model's mean; beyond it, an evaluation counts a score logarithmically
SHARE_SCALE = 0.5  # nats. The std of a reward with target shares, if one of two equal classes has about 75%
OUTLIER_DISTANCE = 3.0  # from the middle 80% of a reward's scores, in multiples of their range

Scalarizer = Callable[[torch.Tensor], torch.Tensor]


def _soft_max_min(z_R: torch.Tensor) -> torch.Tensor:
    """Return a soft minimum of the objectives, sum_i softmax(-z)_i z_i."""
    return (torch.softmax(-z_R, dim=0) * z_R).sum(0)


def _bernoulli_nash(z_R: torch.Tensor) -> torch.Tensor:
    """Return the geometric mean of softplus(z). Softplus makes the objectives positive and keeps their order."""
    log_R = torch.where(z_R < -30, z_R, F.softplus(z_R.clamp(min=-30)).log())  # far below 0, softplus is e^z
    return log_R.mean(0).exp()


def _uncertainty_weighted(z_R: torch.Tensor) -> torch.Tensor:
    """Return the mean minus half the population variance (uncertainty-weighted optimization, UWO)."""
    return z_R.mean(0) - 0.5 * z_R.var(0, correction=0)


def _lower_quantile(z_R: torch.Tensor) -> torch.Tensor:
    """Return the mean of the lowest third of the objectives, and of at least one."""
    count = max(1, len(z_R) // 3)
    return z_R.sort(0).values[:count].mean(0)


SCALARIZERS: Mapping[CombineMethod, Scalarizer] = {
    # These three differ only in how they standardize, see `compute_objectives`.
    **dict.fromkeys(("sum", "standardized", "weighted-linear"), lambda z_R: z_R.sum(0)),
    "worst-case": lambda z_R: z_R.amin(0),
    "soft-max-min": _soft_max_min,
    "uncertainty-weighted": _uncertainty_weighted,
    "lower-quantile": _lower_quantile,
    "max-median": lambda z_R: z_R.quantile(0.5, dim=0),
    "bernoulli-nash": _bernoulli_nash,
}


def scalarize_applicable(
    objectives: Mapping[str, torch.Tensor], method: CombineMethod, inapplicable: Mapping[str, torch.Tensor]
) -> torch.Tensor:
    """Scalarize each sample over the rewards that apply to its prompt.

    Args:
        objectives: the objectives [N] by reward name.
        method: the name of the scalarizer.
        inapplicable: bool [N] by reward name, True where it does not apply. Other rewards apply to all samples.

    Returns:
        float64 [N]. NaN for a sample to which no reward applies, or that lacks the score of one that does.
    """
    z_RN = torch.stack(list(objectives.values()))
    applies_RN = torch.ones_like(z_RN, dtype=torch.bool)
    for index, name in enumerate(objectives):
        if name in inapplicable:
            applies_RN[index] = ~inapplicable[name]
    is_scored_N = applies_RN.any(0) & ~(applies_RN & z_RN.isnan()).any(0)
    objectives_by_sample = z_RN.T[applies_RN.T].split(applies_RN.sum(0).tolist())
    # One sample at a time: vectorized kernels can round equal scores differently, which would break ties.
    rewards = []
    for z_R, is_scored in zip(objectives_by_sample, is_scored_N.tolist(), strict=True):
        rewards.append(float(SCALARIZERS[method](z_R)) if is_scored else math.nan)
    return torch.tensor(rewards, dtype=torch.float64)


def compute_objectives(
    values: Mapping[str, torch.Tensor],
    weights: Mapping[str, float],
    method: CombineMethod,
    references: Mapping[str, Moments],
) -> dict[str, torch.Tensor]:
    """Standardize and weight rewards.

    Args:
        values: the scores [N] of each reward, by name. Gradients pass through.
        weights: the weight of each reward. Rewards with weight 0 are left out.
        method: the name of the scalarizer. `sum` does not standardize.
        references: the moments to standardize each reward with. One that has none is standardized over `values`.

    Returns:
        The objectives by reward name, each float64 [N].
    """
    objectives = {}
    for name, weight in weights.items():
        if weight:
            value_N = values[name].double() if method == "sum" else standardize(values[name], references.get(name))
            objectives[name] = weight * value_N
    return objectives


def compute_combined_reward(
    values: Mapping[str, torch.Tensor],
    weights: Mapping[str, float],
    method: CombineMethod,
    references: Mapping[str, Moments],
) -> torch.Tensor:
    """Scalarize the result of `compute_objectives`, float64 [N]. With fixed `references`, rounds are comparable."""
    z_RN = torch.stack(list(compute_objectives(values, weights, method, references).values()))
    return torch.where(z_RN.isnan().any(0), math.nan, SCALARIZERS[method](z_RN))


def standardize(value_N: torch.Tensor, reference: Moments | None = None) -> torch.Tensor:
    """Subtract the mean and divide by the std, which is at least `STD_FLOOR`.

    Args:
        value_N: [N]. NaN marks a missing value.
        reference: the mean and std to use. By default, those of `compute_moments`.

    Returns:
        The standardized values, float64 [N]. NaN stays NaN.
    """
    moments = reference or compute_moments(value_N)
    return (value_N.double() - moments.mean) / max(moments.deviation, STD_FLOOR)


def standardize_within_prompts(
    values: Mapping[str, torch.Tensor], prompt_ids: Sequence[str]
) -> dict[str, torch.Tensor]:
    """Standardize rewards over a round, and scale their deviations from each prompt's mean to one common spread.

    A reward that varies mostly between prompts would otherwise have no say in which sample of a prompt wins. The common
    spread is the mean of the rewards' own, and the means of the prompts are not scaled, so methods that compare across
    prompts keep their unit.

    Args:
        values: the scores [N] of each reward, by name. NaN marks a missing one.
        prompt_ids: the prompt of each of the N samples.

    Returns:
        The standardized scores by name, float64 [N].
    """
    prompt_N = torch.from_numpy(np.unique(prompt_ids, return_inverse=True)[1])
    standardized = {name: standardize(value_N) for name, value_N in values.items()}
    varying = [name for name, value_N in values.items() if _compute_pooled_std(value_N.double(), prompt_N) > STD_FLOOR]
    spreads = {name: _compute_pooled_std(standardized[name], prompt_N) for name in varying}
    for name, spread in spreads.items():
        factor = fmean(spreads.values()) / spread
        standardized[name] += (factor - 1) * _subtract_prompt_means(standardized[name], prompt_N)
    return standardized


def _subtract_prompt_means(value_N: torch.Tensor, prompt_N: torch.Tensor) -> torch.Tensor:
    sum_P = prompt_N.bincount(value_N.nan_to_num())
    count_P = prompt_N.bincount((~value_N.isnan()).double())
    return value_N - (sum_P / count_P)[prompt_N]


def _compute_pooled_std(value_N: torch.Tensor, prompt_N: torch.Tensor) -> float:
    """Return the std within prompts, without missing scores and outliers. It is 0 if there is no score."""
    present = value_N[~value_N.isnan()]
    if not len(present):
        return 0.0
    is_usual_N = torch.isin(value_N, _drop_outliers(present))
    return float(_subtract_prompt_means(value_N[is_usual_N], prompt_N[is_usual_N]).square().mean().sqrt())


@dataclass(frozen=True, kw_only=True)
class RewardCombination:
    """Settings for combining the raw scores of several rewards into the one that selection ranks by.

    RewardCombination(weights={"clip": 1.0, "aesthetic": 0.5}, method="worst-case")
    """

    weights: Mapping[str, float]
    method: CombineMethod = "standardized"
    moments: Mapping[str, Moments] = field(default_factory=dict)
    """Running statistics of each reward, which all methods but `sum` and `standardized` standardize with. A reward
    without them is standardized over the samples."""


def combine_rewards(
    samples: Sequence[Sample],
    values: Mapping[str, torch.Tensor],
    combination: RewardCombination,
    inapplicable: Mapping[str, torch.Tensor] | None = None,
) -> list[ScoredSample]:
    """Combine the raw scores of a round into the reward that selection ranks by.

    `sum` is the weighted sum of the raw scores. `standardized` first standardizes each reward by its mean and std over
    the round, so that a reward on a scale of 100 does not outweigh one on a scale of 1, and then gives all the same
    spread within prompts, where selection takes place. The other methods standardize by the mean and std over all
    rounds so far, then apply their scalarizer.

    Args:
        samples: the N samples of the round.
        values: the scores [N] of each reward, by name. NaN for a sample that is invalid or could not be scored.
        combination: the weights and the method.
        inapplicable: see `scalarize_applicable`.

    Returns:
        The scored samples, in order. The reward of a sample is None if it lacks a score with a nonzero weight.
    """
    if combination.method == "standardized":
        weights = {name: weight for name, weight in combination.weights.items() if weight}
        prompt_ids = [sample.prompt.id for sample in samples]
        standardized = standardize_within_prompts({name: values[name] for name in weights}, prompt_ids)
        objectives = {name: weight * standardized[name] for name, weight in weights.items()}
    else:
        objectives = compute_objectives(values, combination.weights, combination.method, combination.moments)
    reward_N = scalarize_applicable(objectives, combination.method, inapplicable or {})
    scored_samples = []
    for index, sample in enumerate(samples):
        scores = drop_nan({name: value_N[index].item() for name, value_N in values.items()})
        z = {name: z_N[index].item() for name, z_N in objectives.items()}
        reward = reward_N[index].item()
        scored_samples.append(
            ScoredSample(
                sample=sample,
                scores=scores,
                reward=None if math.isnan(reward) else reward,
                log_ratio=sample.completion.log_ratio if sample.completion else 0.0,
                objectives=drop_nan(z),
            )
        )
    return scored_samples


def drop_nan(values: Mapping[str, float]) -> dict[str, float]:
    """Return the entries of a mapping that are not NaN."""
    return {name: value for name, value in values.items() if not math.isnan(value)}


# ------------------------------------------------------------------------------------------------ evaluations


def compute_scale(base_values: Sequence[float]) -> Moments:
    """Compute the moments that standardize a reward in all evaluations, from the base model's scores.

    A constant reward keeps its own unit, as in scikit-learn's `StandardScaler`.
    """
    moments = compute_moments(torch.tensor(base_values, dtype=torch.float64))
    return replace(moments, variance=1.0) if moments.is_constant else moments


def compute_evaluation_scores(
    values: Mapping[str, torch.Tensor],
    weights: Mapping[str, float],
    method: CombineMethod,
    *,
    base: Evaluation | None = None,
    inapplicable: Mapping[str, torch.Tensor] | None = None,
    balancing: Collection[str] = (),
) -> dict[str, torch.Tensor]:
    """Combine the scores of an evaluation on a scale that all rounds share.

    Unless `method` is `sum`, rewards are standardized by `compute_scale`, and extreme scores are compressed so that a
    few cannot outweigh all others.

    Args:
        values: the scores [N] of each reward, by name. A sample with NaN in a trained one has no combined reward.
        weights: the weight of each trained reward.
        method: the name of the scalarizer.
        base: the base model's evaluation. None if `values` are the base model's.
        inapplicable: see `scalarize_applicable`. These scores become NaN.
        balancing: the names of the rewards with target shares. Only their mean measures the model, and their std
            vanishes at the targets, so they are divided by `SHARE_SCALE` instead.

    Returns:
        The scores [N] by name. If a reward has a weight, they begin with the combined reward, as "reward".
    """
    scores = dict(values)
    inapplicable = inapplicable or {}
    objectives = {}
    for name in values:
        weight = weights.get(name, 0.0)
        base_values = base.per_sample.get(name, ()) if base else ()
        if name in inapplicable:
            scores[name] = scores[name].masked_fill(inapplicable[name], math.nan)
        if weight and method == "sum":
            objectives[name] = weight * scores[name].double()
        elif weight and name in balancing:
            objectives[name] = weight * scores[name].double() / SHARE_SCALE
        elif weight:
            scale = compute_scale(base_values or scores[name].tolist())
            objectives[name] = weight * _compress_extremes(standardize(scores[name], scale))
    if not objectives:
        return scores
    return {"reward": scalarize_applicable(objectives, method, inapplicable), **scores}


def _compress_extremes(z_N: torch.Tensor) -> torch.Tensor:
    linear_N = z_N.clamp(-MAX_LINEAR_SCORE, MAX_LINEAR_SCORE)
    return linear_N + z_N.sign() * (z_N - linear_N).abs().log1p()


# ------------------------------------------------------------------------------------------------ running statistics


def compute_moments(value_N: torch.Tensor) -> Moments:
    """Compute the count, mean and population variance of scores without their outliers, in float64.

    A single extreme score would otherwise set the unit of its reward, and so take away its weight in all prompts.

    Args:
        value_N: [N]. NaN values are ignored.

    Returns:
        The moments. All are 0 if there is no value.
    """
    present = value_N.double()
    present = present[~present.isnan()]
    if not len(present):
        return Moments(count=0, mean=0.0, variance=0.0)
    present = _drop_outliers(present)
    return Moments(count=len(present), mean=present.mean().item(), variance=present.var(correction=0).item())


def _drop_outliers(value_N: torch.Tensor) -> torch.Tensor:
    low, high = value_N.quantile(value_N.new_tensor([0.1, 0.9]))
    spread = high - low
    if spread == 0:  # most scores are equal, as with a rare success, so the others say what is usual
        distance_N = (value_N - low).abs()
        if not distance_N.any():
            return value_N
        spread = distance_N[distance_N > 0].median()
    margin = OUTLIER_DISTANCE * spread
    return value_N[(value_N >= low - margin) & (value_N <= high + margin)]


def compute_base_moments(base: Evaluation, names: Iterable[str]) -> dict[str, Moments]:
    """Compute the moments of rewards on the base model's held-out samples."""
    return {name: compute_moments(torch.tensor(base.per_sample[name], dtype=torch.float64)) for name in names}


def merge_moments(a: Moments, b: Moments) -> Moments:
    """Merge the moments of two sets of values (Chan et al., 1979)."""
    if not a.count:
        return b
    if not b.count:
        return a
    count = a.count + b.count
    delta = b.mean - a.mean
    sum_of_squares = a.variance * a.count + b.variance * b.count + delta**2 * a.count * b.count / count
    return Moments(count=count, mean=a.mean + delta * b.count / count, variance=sum_of_squares / count)


def update_moments(running: Mapping[str, Moments], values: Mapping[str, torch.Tensor]) -> dict[str, Moments]:
    """Add the scores of a round to the running moments.

    Args:
        running: the moments of each reward so far, by name. The mapping is not modified.
        values: the scores [N] of each reward, by name. NaN values are ignored.
    """
    updated = dict(running)
    for name, value_N in values.items():
        moments = compute_moments(value_N)
        updated[name] = merge_moments(running[name], moments) if name in running else moments
    return updated


# ------------------------------------------------------------------------------------------------ objectives of a round


@dataclass(frozen=True, kw_only=True)
class ObjectiveComparison:
    """Statistics of how well the objectives of a round agree with each other.

    ObjectiveComparison(names=("clip", "aesthetic"), correlation=((1.0, 0.2), (0.2, 1.0)), disagreement=0.4, ...)
    """

    names: tuple[str, ...]
    correlation: tuple[tuple[float, ...], ...]
    """Pearson correlations over the samples that have all objectives. NaN for an objective that does not vary."""
    disagreement: float
    """Fraction of prompts on which the objectives disagree about the best sample."""
    say: Mapping[str, float]
    """For each objective, the lead of the prompts' winners over their means, as a fraction of the lead that it would
    get alone: 1 if it picks every winner, and about 0 if it has no influence. NaN if it varies in no prompt."""

    @property
    def rows(self) -> list[tuple[str, tuple[float, ...]]]:
        """The name of each objective with its row of the correlation matrix."""
        return list(zip(self.names, self.correlation, strict=True))


def compare_objectives(groups: Sequence[Group]) -> ObjectiveComparison | None:
    """Measure how well the objectives of a round agree.

    Returns:
        The statistics, or None if fewer than two rewards have a weight or fewer than two samples have them all.
    """
    scored_groups = [group for group in groups if group.scored]
    samples = [scored for group in scored_groups for scored in group.scored]
    names = tuple(dict.fromkeys(name for scored in samples for name in scored.objectives))
    samples = [scored for scored in samples if len(scored.objectives) == len(names)]
    if len(names) < 2 or len(samples) < 2:
        return None

    objective_NR = np.array([[scored.objectives[name] for name in names] for scored in samples])
    with np.errstate(invalid="ignore", divide="ignore"):
        correlation_RR = np.corrcoef(objective_NR, rowvar=False)

    num_disagreements = sum(not _has_common_best(group.scored) for group in scored_groups)
    return ObjectiveComparison(
        names=names,
        correlation=tuple(tuple(row) for row in correlation_RR.tolist()),
        disagreement=num_disagreements / len(scored_groups),
        say={name: _compute_say(scored_groups, name) for name in names},
    )


def _compute_say(groups: Sequence[Group], name: str) -> float:
    lead = 0.0
    possible_lead = 0.0
    for group in groups:
        values = [scored.objectives[name] for scored in rank_group(group) if name in scored.objectives]
        if len(set(values)) > 1:
            lead += values[0] - fmean(values)
            possible_lead += max(values) - fmean(values)
    return lead / possible_lead if possible_lead else math.nan


def _has_common_best(samples: Sequence[ScoredSample]) -> bool:
    """Return whether some sample is the best, or tied for the best, in every objective."""
    best = {}
    for name in samples[0].objectives:
        best[name] = max(scored.objectives.get(name, -math.inf) for scored in samples)
    return any(dict(scored.objectives) == best for scored in samples)
