"""What is subtracted from the rewards before the samples are ranked (docs/recipe.md#staying-near-the-base-model).

RAFT ranks by r - beta log(p / p_reference) (arXiv 2304.06767, section 3.3). The scale of an image's estimated log-ratio
depends on the model, so only its standard score z within the prompt is used:

    penalty = kl_weight * max(saturation * distance, 0.6 * correlation * gain) * std(r) * z(log-ratio)
    distance = max(total drift, 0.2 * gain)

The penalty starts at 0, which lets a weak signal through, and grows until it balances the reward.

- The gain is the rise of the scores since the first round, in their standard deviations. A gain of g takes a KL
  divergence of at least g^2 / 2 if they are Gaussian, however little the predictions have drifted.
- The saturation is the first round's std of the scores over the present one. Once most images are good, a step would
  otherwise be spent on the small differences that are left, until all images have one pose.
- The correlation is that of the reward with the log-ratio. It is high for a reward that is easy to raise, which would
  otherwise pull the model much further than one that is hard to raise. It counts with the gain and not with the total
  drift, most of which is the noise of the steps.

A text's log-ratio is exact, in nats:

    penalty = max(0, kl_weight * log-ratio - 0.5 * std(r))

A ranking ignores how small a difference is. Without the allowance, the least penalty would decide among samples that
are equally good, for the one that is most like the base model's, and so undo each round's gain.

Tensors are [P, K], for the K samples of each of P prompts, in float64. NaN marks a missing value.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import torch
from torch.nn.utils.rnn import pad_sequence

from raftdiff.core.types import Group, ScoredSample
from raftdiff.functional.selection import reward_key

DRIFT_PER_GAIN = 0.2
CORRELATION_WEIGHT = 0.6  # the default penalty then stops a gain at 2.8, which leaves room to learn a rare class
# So that an outlier in the first round does not stop a run.
MAX_SATURATION = 4.0
MAX_GAIN = 4.0
MAX_MULTIPLIER = 2.0
TEXT_ALLOWANCE = 0.5  # in stds of the reward
MIN_FALL = 2.0  # in standard errors. With less, a lucky first round would hold back the other rewards for a whole run


class RewardStatistics(NamedTuple):
    """The raw scores of a reward in one round."""

    mean: float
    std: float
    spread: float
    """The standard deviation within prompts."""
    error: float
    """The standard error of the mean."""
    sign: float
    """That of the reward's weight, or 0 if all scores are equal."""


@dataclass(frozen=True)
class RewardProgress:
    """How a reward has changed since the first round.

    Attributes:
        first: the first round. Its `spread` is that of the first one in which the scores varied.
        latest: the latest round.
        multiplier: grows while the mean is clearly below the first round's, as a Lagrange multiplier does in
            Moskovitz et al. (arXiv 2310.04373).
    """

    first: RewardStatistics
    latest: RewardStatistics
    multiplier: float = 0.0

    def observe(self, latest: RewardStatistics) -> RewardProgress:
        """Return the progress after a round of new samples."""
        first = self.first._replace(spread=self.first.spread or latest.spread)
        shortfall = latest.sign * (first.mean - latest.mean) - MIN_FALL * math.hypot(first.error, latest.error)
        multiplier = self.multiplier + shortfall / (max(first.std, latest.std) or math.inf)
        return RewardProgress(first, latest, min(max(multiplier, 0.0), MAX_MULTIPLIER))

    @property
    def gain(self) -> float:
        """The rise in the larger of both stds, so that a success that was rare at first is no huge gain."""
        return self.latest.sign * (self.latest.mean - self.first.mean) / max(self.first.std, self.latest.std)

    def to_tensor(self) -> torch.Tensor:
        """Return the numbers that a checkpoint saves."""
        return torch.tensor([*self.first, *self.latest, self.multiplier], dtype=torch.float64)

    @classmethod
    def from_tensor(cls, value_N: torch.Tensor) -> RewardProgress:
        """Undo `to_tensor`."""
        first, latest = value_N[:-1].view(2, -1).tolist()
        return cls(RewardStatistics(*first), RewardStatistics(*latest), float(value_N[-1]))


def observe_rewards(progress: Mapping[str, RewardProgress], groups: Sequence[Group]) -> dict[str, RewardProgress]:
    """Return the progress of each weighted reward after a round of new samples. The user's own data does not count."""
    groups = [replace(group, samples=tuple(s for s in group.samples if not s.sample.is_user_data)) for group in groups]
    observed = dict(progress)
    for name in _list_objectives(groups):
        latest = _summarize(groups, name)
        observed[name] = progress.get(name, RewardProgress(latest, latest)).observe(latest)
    return observed


def protect_rewards(
    groups: Sequence[Group], progress: Mapping[str, RewardProgress], accepted_losses: Collection[str] = ()
) -> tuple[Sequence[Group], dict[str, float]]:
    """Keep each of several rewards from falling for the sake of the others.

    If the round's better samples would score lower in a reward, it gets as much extra weight as removes that
    correlation. Its multiplier adds more.

    Returns:
        The groups with penalties, and the metric `extra_weight`: the largest, in stds of the combined reward.
    """
    names = _list_objectives(groups)
    if len(names) < 2:
        return groups, {}
    extra_weight = 0.0
    for name in names:
        if name in accepted_losses or name not in progress:
            continue
        reward_PK = _center(_tabulate(groups, reward_key))
        score_PK = _standardize(_tabulate(groups, partial(_get_objective, name)))
        spread = _compute_rms(reward_PK)
        weight = max(0.0, -float((reward_PK * score_PK).nanmean())) + progress[name].multiplier * spread
        groups = _add_penalties(groups, -weight * score_PK)
        extra_weight = max(extra_weight, weight / (spread or math.inf))
    return groups, {"extra_weight": extra_weight}


def penalize_log_ratios(
    groups: Sequence[Group], progress: Mapping[str, RewardProgress], kl_weight: float, total_drift: float | None
) -> tuple[Sequence[Group], dict[str, float]]:
    """Add the KL penalty of each sample. Without a total drift, the log-ratios are taken as they are, in nats.

    Returns:
        The groups, and for images the factors as metrics. `kl_penalty` is the resulting weight, in stds of the reward.
    """
    log_ratio_PK = _tabulate(groups, lambda scored: scored.log_ratio)
    reward_PK = _center(_tabulate(groups, reward_key))
    if total_drift is None:
        penalty_PK = kl_weight * log_ratio_PK - TEXT_ALLOWANCE * _compute_rms(reward_PK)
        return _add_penalties(groups, penalty_PK.clamp(min=0)), {}
    varied = [reward for reward in progress.values() if reward.latest.spread]
    gain = min(max([0.0, *(reward.gain for reward in varied)]), MAX_GAIN)
    saturation = min((reward.first.spread / reward.latest.spread for reward in varied), default=1.0)
    saturation = min(max(saturation, 1.0), MAX_SATURATION)
    score_PK = _standardize(log_ratio_PK)
    correlation = float((_standardize(reward_PK) * score_PK).nanmean().nan_to_num())
    distance = max(total_drift, DRIFT_PER_GAIN * gain)
    weight = kl_weight * max(saturation * distance, CORRELATION_WEIGHT * correlation * gain)
    groups = _add_penalties(groups, weight * _compute_rms(reward_PK) * score_PK)
    return groups, {"gain": gain, "saturation": saturation, "correlation": correlation, "kl_penalty": weight}


def _summarize(groups: Sequence[Group], name: str) -> RewardStatistics:
    objective_PK = _tabulate(groups, partial(_get_objective, name))
    score_PK = _tabulate(groups, lambda scored: scored.scores[name] if name in scored.objectives else math.nan)
    deviation_PK = score_PK - score_PK.nanmean()
    # Rounds differ in their prompts, so these are the independent observations.
    is_scored_P = score_PK.isfinite().any(1)
    observation_N = score_PK[is_scored_P].nanmean(1) if is_scored_P.sum() > 1 else score_PK[score_PK.isfinite()]
    return RewardStatistics(
        mean=float(score_PK.nanmean()),
        std=_compute_rms(deviation_PK),
        spread=_compute_rms(_center(score_PK)),
        error=float(observation_N.std(correction=0)) / math.sqrt(len(observation_N)),
        sign=float((deviation_PK * objective_PK).nansum().sign()),
    )


def _list_objectives(groups: Sequence[Group]) -> list[str]:
    return list(dict.fromkeys(name for group in groups for scored in group.scored for name in scored.objectives))


def _get_objective(name: str, scored: ScoredSample) -> float:
    return scored.objectives.get(name, math.nan)


def _tabulate(groups: Sequence[Group], key: Callable[[ScoredSample], float]) -> torch.Tensor:
    """Return a value for each sample that has a reward, [P, K]."""
    rows = [[math.nan if scored.reward is None else key(scored) for scored in group.samples] for group in groups]
    value_PK = pad_sequence([torch.tensor(row, dtype=torch.float64) for row in rows], True, math.nan)
    return value_PK.where(value_PK.isfinite(), math.nan)


def _center(value_PK: torch.Tensor) -> torch.Tensor:
    """Subtract the mean of each prompt. Lone samples are compared across prompts."""
    has_only_lone_samples = value_PK.isfinite().sum(1).max() <= 1
    return value_PK - value_PK.nanmean((0, 1) if has_only_lone_samples else 1, keepdim=True)


def _compute_rms(value_PK: torch.Tensor) -> float:
    values = value_PK[value_PK.isfinite()].tolist()
    return math.hypot(*values) / math.sqrt(max(1, len(values)))  # the squares of huge scores would overflow


def _standardize(value_PK: torch.Tensor) -> torch.Tensor:
    centered_PK = _center(value_PK)
    return centered_PK / (_compute_rms(centered_PK) or math.inf)


def _add_penalties(groups: Sequence[Group], penalty_PK: torch.Tensor) -> list[Group]:
    penalized = []
    for group, penalties in zip(groups, penalty_PK.nan_to_num().tolist(), strict=True):
        pairs = zip(group.samples, penalties, strict=False)  # a row is padded
        penalized.append(replace(group, samples=tuple(replace(s, penalty=s.penalty + value) for s, value in pairs)))
    return penalized
