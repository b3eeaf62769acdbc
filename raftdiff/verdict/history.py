"""The evaluations of a run, and comparisons between them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Literal

import numpy as np
import torch

from raftdiff.config.recipes import DEFAULTS
from raftdiff.config.run_commands import format_resume
from raftdiff.config.schema import PROMPT_CHECK, RunConfig
from raftdiff.core.errors import DataError
from raftdiff.core.types import Evaluation, Interval, PairedEvaluation, RoundReport
from raftdiff.functional.intervals import (
    MIN_COUNT,
    bonferroni_level,
    difference_interval,
    gain_interval,
    has_single_prompt,
)
from raftdiff.functional.objectives import compute_moments

from .evaluation import HELD_OUT_PAIRS, count_samples, get_mean

SMALL_EFFECT = 0.2  # in stds. The least change that matters
USEFUL_REBALANCING = 0.5  # of the base model's divergence from its target shares. Removing that much always matters
# A loss is named without proof if it reaches both limits. With 32 unrelated samples, chance does so in 1 of 40 runs.
MIN_SUSPECTED_EFFECT = 0.5  # in stds of the base model's scores
MIN_SUSPECTED_OWN_EFFECT = 0.3  # in stds of the model's own scores, if that is larger
PAIR_STD = 0.5  # of the outcome of a held-out pair under the base model

Trend = Literal["rises", "stalls", "falls"]


@lru_cache(maxsize=64)  # each comparison of a round asks for the base model's
def _compute_std(values: tuple[float, ...]) -> float:
    """Return the std of scores without their outliers, or 0 if they are constant."""
    moments = compute_moments(torch.tensor(values, dtype=torch.float64))
    return 0.0 if moments.is_constant else moments.deviation


def list_ancestors(reports: Sequence[RoundReport]) -> list[RoundReport]:
    """Return the reports without those of the rounds that a later one has undone by going back."""
    ancestors: list[RoundReport] = []
    for report in reports:
        while ancestors and ancestors[-1].round >= report.round - report.phase.undone_rounds:
            ancestors.pop()
        ancestors.append(report)
    return ancestors


@dataclass(frozen=True, kw_only=True)
class History:
    """The evaluations of a run at one guidance scale."""

    config: RunConfig
    evaluations: dict[int, Evaluation]
    """By round, in order. Round 0 is the base model."""
    seeds_per_prompt: int
    num_candidates: int = 1
    """The number of rounds that were evaluated on these samples, if `evaluations` has only the best of them."""
    choice_bias: Mapping[str, float] = field(default_factory=dict)
    """See `PairedEvaluation.choice_bias`."""
    num_tests: int = 1
    """See `PairedEvaluation.num_tests`."""
    num_repetitions: int = 0
    """The number of final evaluations that these have replaced."""
    reports: Sequence[RoundReport] = ()
    """The reports that they come from, which also say how the rounds were trained."""
    _gains: dict[tuple[str, int, int, float], Interval] = field(default_factory=dict, init=False, compare=False)
    """A cache, because a verdict asks for each gain many times."""

    @classmethod
    def from_reports(cls, config: RunConfig, reports: Sequence[RoundReport]) -> History:
        """Collect the interim evaluations of a run at its first scale. At least the base model must have one."""
        evaluations = {report.round: report.evaluations[0] for report in reports if report.evaluations}
        seeds_per_prompt = config.evaluation.seeds_per_prompt
        return cls(config=config, evaluations=evaluations, seeds_per_prompt=seeds_per_prompt, reports=reports)

    @classmethod
    def from_pair(cls, config: RunConfig, pair: PairedEvaluation, scale_index: int = 0) -> History:
        """Return a history of only the base model and one round."""
        return cls(
            config=config,
            evaluations={0: pair.base[scale_index], pair.round: pair.aligned[scale_index]},
            seeds_per_prompt=pair.seeds_per_prompt,
            num_candidates=pair.num_candidates,
            choice_bias={} if scale_index else pair.choice_bias,
            num_tests=pair.num_tests,
            num_repetitions=len(pair.replaced_seeds),
        )

    def until(self, round: int) -> History:
        """Return the history that has led to the model of a round, without later rounds and undone ones."""
        ancestors = list_ancestors([report for report in self.reports if report.round <= round])
        excluded = {report.round for report in self.reports} - {report.round for report in ancestors}
        evaluations = {key: value for key, value in self.evaluations.items() if key not in excluded}
        return replace(self, evaluations=evaluations, reports=ancestors)

    @property
    def base(self) -> Evaluation:
        """The evaluation of the base model."""
        return self.evaluations[0]

    @property
    def rounds(self) -> list[int]:
        """The evaluated rounds, without the base model."""
        return list(self.evaluations)[1:]

    @property
    def num_prompts(self) -> int:
        """The number of prompts in each evaluation."""
        return count_samples(self.base) // self.seeds_per_prompt

    @property
    def num_scored_prompts(self) -> int:
        """The number of prompts on which the base model has a reward. Without a reward, it is `num_prompts`."""
        scores = self.base.per_sample.get("reward", ())
        scored = {index // self.seeds_per_prompt for index, score in enumerate(scores) if not math.isnan(score)}
        return len(scored) or self.num_prompts

    @property
    def useful_gain(self) -> float:
        """The least gain that matters, in the unit of the objective. 0 if the base model's scores do not vary."""
        if self.objective == HELD_OUT_PAIRS:
            return SMALL_EFFECT * PAIR_STD
        return self.compute_useful_change("reward")

    def compute_useful_change(self, name: str) -> float:
        """Return the least change in a reward that matters, from the std of the base model's scores. It may be 0."""
        return self._compute_useful_effect(name) * _compute_std(tuple(self.base.per_sample[name]))

    def _compute_useful_effect(self, name: str) -> float:
        """Return that change in stds. A reward with target shares cannot rise above 0, which may be closer."""
        effects = [SMALL_EFFECT]
        for reward in self.balancing_rewards:
            std = _compute_std(tuple(self.base.per_sample[reward]))
            if std and name in (reward, "reward"):
                effects.append(USEFUL_REBALANCING * abs(get_mean(self.base, reward)) / std)
        return min(effects)

    @property
    def objective(self) -> str | None:
        """The metric that should improve: the combined reward, or else the accuracy on held-out pairs, if any."""
        return next((name for name in ("reward", HELD_OUT_PAIRS) if name in self.base.metrics), None)

    @property
    def trained_rewards(self) -> list[str]:
        """The names of the trained rewards that these evaluations have measured."""
        return [name for name in self.config.trained_rewards if name in self.base.per_sample]

    @property
    def balancing_rewards(self) -> list[str]:
        """The names of the trained rewards that have target shares."""
        counts = self.base.class_counts
        return [name for name in self.trained_rewards if name in counts and counts[name].targets]

    @property
    def judges(self) -> list[str]:
        """The names of the held-out rewards that judge the model. One with a weight of 0 is only shown."""
        config = self.config
        rewards = (*config.rewards, *config.evaluation.held_out_rewards)
        unweighted = {reward.reported_name for reward in rewards if not reward.weight}  # judges in runs before 0.8.0
        names = [name for name in self.base.judges if name in self.base.per_sample and name not in unweighted]
        has_check = all(PROMPT_CHECK in evaluation.per_sample for evaluation in self.evaluations.values())
        return [name for name in names if has_check or name != PROMPT_CHECK]  # a run can resume without it

    @property
    def chosen_judges(self) -> list[str]:
        """The `judges` without the default prompt check, which looks for harm and says little about the goal."""
        return [name for name in self.judges if name != PROMPT_CHECK]

    @property
    def accepted_losses(self) -> list[str]:
        """The rewards that may fall. The prompt check may, if the model learns a subject that the check cannot know."""
        config = self.config
        learns_subject = bool(config.references or config.triggers)
        return [*config.evaluation.accepted_losses, *([PROMPT_CHECK] if learns_subject else [])]

    @property
    def rewards(self) -> list[str]:
        """The names of the rewards that the verdict rests on."""
        return [*self.trained_rewards, *self.judges]

    @property
    def min_diversity(self) -> float:
        """The fraction of the base model's diversity below which a model has collapsed."""
        setting = self.config.evaluation.min_diversity
        return DEFAULTS["evaluation.min_diversity"] if setting is None else setting

    def get_mean(self, name: str | None, round: int) -> float:
        """Return the mean of a metric in a round, or -inf if it has none, so that the round is never the best."""
        mean = get_mean(self.evaluations[round], name) if name else math.nan
        return -math.inf if math.isnan(mean) else mean

    def compare(self, name: str | None, round: int, reference: int = 0, *, num_metrics: int = 1) -> Interval:
        """Compute the gain of a round over another, with an interval that holds for all rounds simultaneously.

        Args:
            name: the metric.
            round: the round whose gain is computed.
            reference: the round to compare it with.
            num_metrics: the number of metrics whose intervals must also hold simultaneously.

        Returns:
            The gain, which is NaN if either round lacks the metric.

        Raises:
            DataError: the evaluations differ in their number of samples, or do not have `evaluation.seeds_per_prompt`
                for each prompt.
        """
        level = bonferroni_level(max(len(self.rounds), self.num_candidates) * num_metrics)
        gain = self.compare_at_level(name, round, reference, level=level)
        bias = self.choice_bias.get(name or "", 0.0)
        return replace(gain, low=gain.low - max(bias, 0.0), high=gain.high - min(bias, 0.0))

    def has_significant_gain(self, name: str | None, round: int) -> bool:
        """Return whether a reward has got better, allowing for `num_tests`."""
        return self.orient(name or "", self.compare(name, round, num_metrics=self.num_tests)).low > 0

    def orient(self, name: str, gain: Interval) -> Interval:
        """Negate the gain in a penalty, so that higher is better for every reward."""
        if name not in self.config.penalties:
            return gain
        return replace(gain, mean=-gain.mean, low=-gain.high, high=-gain.low)

    def compare_at_level(self, name: str | None, round: int, reference: int = 0, *, level: float) -> Interval:
        """Compute the gain of `compare`, with an interval at a given confidence level."""
        after = self.evaluations[round]
        before = self.evaluations[reference]
        if name and name in after.per_sample and name in before.per_sample:
            if len(after.per_sample[name]) != len(before.per_sample[name]):
                raise DataError(
                    f"metrics.jsonl is corrupt: rounds {reference} and {round} have different numbers of scores; "
                    f"`{format_resume(self.config)}` restores it from the newest checkpoint"
                )
            key = (name, round, reference, level)
            if key not in self._gains:
                gain_N = np.subtract(after.per_sample[name], before.per_sample[name])
                self._gains[key] = gain_interval(gain_N, self._label_prompts(gain_N), level=level)
            return self._gains[key]
        if name and name in after.metrics and name in before.metrics:
            return difference_interval(after.metrics[name], before.metrics[name], level=level)
        return Interval(mean=math.nan, low=math.nan, high=math.nan, count=0)

    def compute_prompt_gains(self, name: str, round: int) -> np.ndarray:
        """Return the mean gain over the base model for each prompt, [P], NaN if it has none."""
        gain_N = np.subtract(self.evaluations[round].per_sample[name], self.base.per_sample[name])
        gain_PK = np.ma.masked_invalid(gain_N.reshape(-1, self.seeds_per_prompt))
        return np.ma.filled(gain_PK.mean(axis=1), math.nan)

    def _label_prompts(self, gain_N: np.ndarray) -> list[str]:
        """Return a prompt label for each sample of an evaluation, which is ordered by prompt, then seed."""
        num_samples = len(gain_N)
        seeds_per_prompt = self.seeds_per_prompt
        if num_samples % seeds_per_prompt:
            raise DataError(
                f"the rounds were evaluated on {num_samples} samples, which is not a multiple of {seeds_per_prompt}; "
                "set evaluation.seeds_per_prompt to the value that the run started with"
            )
        labels = [str(index // seeds_per_prompt) for index in range(num_samples)]
        if has_single_prompt(~np.isnan(gain_N), labels):  # its seeds are the observations
            return [str(index) for index in range(num_samples)]
        return labels

    def list_changed_rewards(self, round: int) -> tuple[list[str], list[str]]:
        """Return the names of the rewards that are significantly better than the base model's, and of worse ones.

        A change that is certainly too small to matter does not count.
        """
        risen: list[str] = []
        fallen: list[str] = []
        for name in self.rewards:
            gain = self.orient(name, self.compare(name, round))
            if gain.excludes_zero and max(gain.high, -gain.low) >= self.compute_useful_change(name):
                (risen if gain.mean > 0 else fallen).append(name)
        return risen, fallen

    def list_suspected_losses(self, round: int) -> list[str]:
        """Return the names of the rewards whose mean has fallen far, although that may still be chance."""
        suspected = []
        for name in self.rewards:
            gain = self.orient(name, self.compare(name, round))
            if gain.count < MIN_COUNT or gain.excludes_zero or gain.mean >= 0:
                continue
            is_large = -gain.mean >= MIN_SUSPECTED_EFFECT * _compute_std(tuple(self.base.per_sample[name]))
            if is_large and self.compute_effect_size(name, round) >= MIN_SUSPECTED_OWN_EFFECT:
                suspected.append(name)
        return suspected

    def list_useful_gains(self, round: int) -> list[str]:
        """Return the names of the rewards that have gained enough to matter. Empty if another one is worse."""
        risen, fallen = self.list_changed_rewards(round)
        useful = [name for name in risen if abs(self.compare(name, round).mean) >= self.compute_useful_change(name)]
        return [] if fallen else useful

    def rules_out_gain(self, round: int) -> bool:
        """Return whether the gain in the objective is too small to matter, and no single reward makes up for that."""
        is_small = self.is_objective_met(round) or self.compare(self.objective, round).high < self.useful_gain
        return is_small and not self.list_useful_gains(round)

    def is_worse(self, round: int) -> bool:
        """Return whether the objective is significantly below the base model's, by an amount that may matter."""
        gain = self.compare(self.objective, round)
        return gain.high < 0 and -gain.low >= self.useful_gain

    def list_new_successes(self, round: int) -> list[str]:
        """Return the trained rewards that a round earns at least once, and the base model never."""
        constant = [name for name in self.trained_rewards if self.compute_useful_change(name) == 0]
        return [name for name in constant if self.orient(name, self.compare(name, round)).mean > 0]

    def find_constant_score(self, name: str, round: int) -> float | None:
        """Return the score of a reward if it is the same for all samples of a round and of the base model."""
        scores = (*self.base.per_sample[name], *self.evaluations[round].per_sample[name])
        distinct = {score for score in scores if not math.isnan(score)}
        return distinct.pop() if len(distinct) == 1 else None

    def list_met_rewards(self, round: int) -> list[str]:
        """Return the trained rewards that every sample of both models earns, and the penalties that none incurs.

        A reward has no known maximum, so one that is always 0 counts as never earned, and may still have rare
        successes.
        """
        met = []
        for name in self.trained_rewards:
            score = self.find_constant_score(name, round)
            if score is not None and (score <= 0 if name in self.config.penalties else score > 0):
                met.append(name)
        return met

    def is_objective_met(self, round: int) -> bool:
        """Return whether all trained rewards are among `list_met_rewards`."""
        return bool(self.trained_rewards) and self.list_met_rewards(round) == self.trained_rewards

    def compute_effect_size(self, name: str, round: int, reference: int = 0) -> float:
        """Return the absolute change of a reward from another round, in the larger of the two models' stds."""
        sides = [np.array(self.evaluations[key].per_sample[name]) for key in (reference, round)]
        std = max(float(np.nanstd(value_N)) for value_N in sides)
        return abs(self.get_mean(name, round) - self.get_mean(name, reference)) / std if std else math.inf

    def compute_trend(self, name: str, patience: int) -> Trend:
        """Classify the trend of a metric, after at least one round. Changes within its interval do not count.

        Args:
            name: the metric.
            patience: the number of recent evaluations that are compared with the earlier ones.

        Returns:
            `falls` if the last evaluation is below the best, `rises` if one of the last `patience` evaluations is above
            all earlier ones, and otherwise `stalls`. A penalty is best at its lowest, so it `rises` from there, and
            `falls` below all earlier ones.
        """
        is_penalty = name in self.config.penalties
        sign = -1 if is_penalty else 1
        means = [sign * get_mean(evaluation, name) for evaluation in self.evaluations.values()]
        last_gain = self.evaluations[self.rounds[-1]].gains.get(name)
        half_width = (last_gain.high - last_gain.low) / 2 if last_gain else math.nan
        if means[-1] < max(means) - half_width:
            return "rises" if is_penalty else "falls"
        num_recent = min(patience, len(self.rounds))
        if max(means[-num_recent:]) - max(means[:-num_recent]) > half_width:
            return "falls" if is_penalty else "rises"
        return "stalls"
