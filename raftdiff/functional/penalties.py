"""What is subtracted from the rewards before the samples are ranked (docs/recipe.md#staying-near-the-base-model).

RAFT ranks by r - beta log(p / p_reference) (arXiv 2304.06767, section 3.3). The scale of an image's estimated log-ratio
depends on the model, so only its standard score within the prompt is used:

    penalty = kl_weight * distance * std(r) * max(saturation, correlation / 0.25) * standard score of the log-ratio
    distance = max(total drift, 0.2 * gain)

The penalty starts at 0, which lets a weak signal through, and grows until it balances the reward. These raise it:

- The gain is the rise of the scores since the first round, in their standard deviations. A gain of g takes a KL
  divergence of at least g^2 / 2 if they are Gaussian, however little the predictions have drifted.
- The saturation is the first round's std of the scores over the present one. Once most images are good, the steps keep
  their length, and would spend it on small differences until all images have one pose.
- The correlation is that of the reward with the log-ratio. It is high for a reward that is easy to raise, which would
  otherwise pull the model much further than one that is hard to raise.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean

import numpy as np

from raftdiff.config.recipes import KL_WEIGHT
from raftdiff.core.types import Group, ScoredSample
from raftdiff.functional.selection import reward_key

STRONG_CORRELATION = 0.25  # from here on, the default penalty balances every reward at a total drift of 0.25 / 0.6
DRIFT_PER_GAIN = 0.2  # that drift then equals a gain of 2.1, which is about what the best of 32 samples has
# So that an outlier in the first round does not stop a run.
MAX_SATURATION = 4.0
MAX_GAIN = 4.0
# Of the total drift, at the default `kl_weight`. The noise of the steps adds up to it despite the penalty. A lower
# limit would shrink the LoRA so often that a weak signal fades before it has added up.
DEFAULT_DRIFT_LIMIT = 1.0
MAX_DRIFT_LIMIT = 4.0  # without a penalty
MULTIPLIER_RATE = 1.0  # the growth of a multiplier in a round in which its reward is one std below the base model's
MAX_MULTIPLIER = 2.0


def compute_drift_limit(kl_weight: float) -> float:
    """Return the total drift that the natural-gradient step never exceeds."""
    return min(DEFAULT_DRIFT_LIMIT * KL_WEIGHT / kl_weight, MAX_DRIFT_LIMIT) if kl_weight else MAX_DRIFT_LIMIT


@dataclass(frozen=True)
class RewardProgress:
    """Compares the raw scores of each weighted reward with those of the first round in which they varied.

    Attributes:
        numbers: that round's `mean.NAME` and `std.NAME`, and its std within prompts, `spread.NAME`.
    """

    numbers: Mapping[str, float] = field(default_factory=dict)

    def observe(self, groups: Sequence[Group]) -> RewardProgress:
        """Return the progress after a round. Call this before you measure that round."""
        numbers: dict[str, float] = {}
        for name, spread in _compute_score_spreads(groups).items():
            mean, std, _, _ = _summarize(groups, name)
            numbers |= {f"mean.{name}": mean, f"std.{name}": std, f"spread.{name}": spread}
        return RewardProgress(numbers | dict(self.numbers))

    def compute_saturation(self, groups: Sequence[Group]) -> float:
        """Return the factor by which all rewards have drawn closer together, from 1 to `MAX_SATURATION`."""
        ratios = [self.numbers[f"spread.{name}"] / spread for name, spread in _compute_score_spreads(groups).items()]
        return min(max(min(ratios, default=1.0), 1.0), MAX_SATURATION)

    def compute_gain(self, groups: Sequence[Group]) -> float:
        """Return the largest gain of a reward, from 0 to `MAX_GAIN`.

        Its unit is the std over all prompts, because rounds differ in theirs. Of that std in the first and the present
        round it takes the larger, so that a success that was rare at first does not count as a huge gain.
        """
        gains = [0.0]
        for name in _compute_score_spreads(groups):
            mean, std, _, sign = _summarize(groups, name)
            gains.append(sign * (mean - self.numbers[f"mean.{name}"]) / max(std, self.numbers[f"std.{name}"]))
        return min(max(gains), MAX_GAIN)


def penalize_log_ratios(
    groups: Sequence[Group], kl_weight: float, total_drift: float | None, saturation: float = 1.0, gain: float = 0.0
) -> list[Group]:
    """Add the KL penalty of each sample. Without a total drift, the log-ratios are taken as they are, in nats."""
    if total_drift is None:
        return _add_penalties(groups, {s.sample.id: kl_weight * s.log_ratio for g in groups for s in g.scored})
    rewards = _center(groups, reward_key)
    log_ratios = _standardize(groups, lambda scored: scored.log_ratio)
    unit = max(saturation * _compute_spread(rewards), _compute_covariance(rewards, log_ratios) / STRONG_CORRELATION)
    weight = kl_weight * max(total_drift, DRIFT_PER_GAIN * gain) * unit
    return _add_penalties(groups, {sample_id: weight * value for sample_id, value in log_ratios.items()})


@dataclass(frozen=True)
class RewardGuard:
    """Keeps each of several rewards from falling for the sake of the others.

    A reward gets extra weight in the ranking, in two ways. If the round's better samples would score lower in it, it
    gets as much as removes that correlation. And while its mean is more than a standard error below the first round's,
    a Lagrange multiplier grows, as in Moskovitz et al. (arXiv 2310.04373).

    Attributes:
        accepted_losses: the names of the rewards that may fall.
        numbers: for each reward, its first round's `mean.NAME`, `std.NAME` and `error.NAME`, and its `multiplier.NAME`.
    """

    accepted_losses: Collection[str] = ()
    numbers: Mapping[str, float] = field(default_factory=dict)

    def observe(self, groups: Sequence[Group]) -> RewardGuard:
        """Return the guard after a round of new samples."""
        numbers = dict(self.numbers)
        groups = _drop_user_data(groups)
        for name in self._list_guarded(groups):
            mean, std, error, sign = _summarize(groups, name)
            first_mean = numbers.setdefault(f"mean.{name}", mean)
            std = max(std, numbers.setdefault(f"std.{name}", std))
            error = math.hypot(error, numbers.setdefault(f"error.{name}", error))
            shortfall = (sign * (first_mean - mean) - error) / std if std else 0.0
            multiplier = numbers.get(f"multiplier.{name}", 0.0) + MULTIPLIER_RATE * shortfall
            numbers[f"multiplier.{name}"] = min(max(multiplier, 0.0), MAX_MULTIPLIER)
        return replace(self, numbers=numbers)

    def penalize(self, groups: Sequence[Group]) -> Sequence[Group]:
        """Penalize the samples that are worse than their prompt's others in a reward that would fall."""
        for name in self._list_guarded(groups):
            rewards = _center(groups, reward_key)
            scores = _standardize(groups, partial(_get_objective, name))
            covariance = _compute_covariance(rewards, scores)
            weight = max(0.0, -covariance) + self.numbers.get(f"multiplier.{name}", 0.0) * _compute_spread(rewards)
            groups = _add_penalties(groups, {sample_id: -weight * score for sample_id, score in scores.items()})
        return groups

    def _list_guarded(self, groups: Sequence[Group]) -> list[str]:
        names = _list_objectives(groups)
        return [name for name in names if name not in self.accepted_losses] if len(names) > 1 else []


def _compute_score_spreads(groups: Sequence[Group]) -> dict[str, float]:
    """Return the std within prompts of each weighted reward that varies, before the round's scores are standardized."""
    names = _list_objectives(groups)
    spreads = {name: _compute_spread(_center(groups, partial(_get_score, name))) for name in names}
    return {name: spread for name, spread in spreads.items() if spread}


def _drop_user_data(groups: Sequence[Group]) -> list[Group]:
    return [replace(group, samples=tuple(s for s in group.samples if not s.sample.is_user_data)) for group in groups]


def _summarize(groups: Sequence[Group], name: str) -> tuple[float, float, float, float]:
    """Return the mean, the std and the standard error of a reward's scores by prompt, and the sign of its weight."""
    pools = [pool for group in groups if (pool := [scored for scored in group.scored if name in scored.objectives])]
    score_N = np.array([scored.scores[name] for pool in pools for scored in pool])
    objective_N = np.array([scored.objectives[name] for pool in pools for scored in pool])
    # Rounds differ in their prompts, so these are the independent observations.
    observations = [fmean(scored.scores[name] for scored in pool) for pool in pools] if len(pools) > 1 else score_N
    error = np.std(observations) / math.sqrt(len(observations))
    sign = np.sign((score_N - score_N.mean()) @ objective_N)
    return float(score_N.mean()), float(score_N.std()), float(error), float(sign)


def _list_objectives(groups: Sequence[Group]) -> list[str]:
    return list(dict.fromkeys(name for group in groups for scored in group.scored for name in scored.objectives))


def _get_score(name: str, scored: ScoredSample) -> float:
    return scored.scores.get(name, math.nan)


def _get_objective(name: str, scored: ScoredSample) -> float:
    return scored.objectives.get(name, math.nan)


def _center(groups: Sequence[Group], key: Callable[[ScoredSample], float]) -> dict[str, float]:
    """Return each finite value minus the mean of its prompt, by sample id. Lone samples are compared across prompts."""
    pools = [group.scored for group in groups]
    if all(len(pool) <= 1 for pool in pools):
        pools = [[scored for pool in pools for scored in pool]]
    centered: dict[str, float] = {}
    for pool in pools:
        values = {scored.sample.id: value for scored in pool if math.isfinite(value := key(scored))}
        mean = math.fsum(values.values()) / max(1, len(values))
        centered |= {sample_id: value - mean for sample_id, value in values.items()}
    return centered


def _compute_spread(centered: Mapping[str, float]) -> float:
    return math.hypot(*centered.values()) / math.sqrt(max(1, len(centered)))


def _compute_covariance(rewards: Mapping[str, float], scores: Mapping[str, float]) -> float:
    return math.fsum(rewards[sample_id] * score for sample_id, score in scores.items()) / max(1, len(scores))


def _standardize(groups: Sequence[Group], key: Callable[[ScoredSample], float]) -> dict[str, float]:
    centered = _center(groups, key)
    spread = _compute_spread(centered)
    return {sample_id: value / spread for sample_id, value in centered.items()} if spread else {}


def _add_penalties(groups: Sequence[Group], penalties: Mapping[str, float]) -> list[Group]:
    def add_penalty(scored: ScoredSample) -> ScoredSample:
        return replace(scored, penalty=scored.penalty + penalties.get(scored.sample.id, 0.0))

    return [replace(group, samples=tuple(map(add_penalty, group.samples))) for group in groups]
