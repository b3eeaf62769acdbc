"""Build the `RoundReport` of a round from its scored samples, its training metrics and its costs."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import torch

from raftdiff.core.class_reward import has_targets
from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import Evaluation, Group, Phase, RoundReport, ScoredSample
from raftdiff.functional.objectives import compute_evaluation_scores
from raftdiff.runtime.devices.batches import group_indices
from raftdiff.stages.context import Context
from raftdiff.stages.reward_values import read_class_indices
from raftdiff.verdict.evaluation import TRUNCATED, is_truncated

from .run import Run

EMPTY_BASE_REPORT = RoundReport(
    round=0, requested=0, scored=0, failed=0, skipped=0, selected=0, rewards={}, training={}
)


def summarize_round(
    run: Run,
    context: Context,
    round: int,
    phase: Phase,
    groups: Sequence[Group],
    history: RewardHistory,
    num_examples: int,
    training: Mapping[str, float],
    base: Evaluation,
) -> RoundReport:
    """Build the report of a round from its stages up to training. All processes must call this.

    The costs since the last report are collected and reset. `base` sets the scale of the combined reward.
    """
    # The round did not generate the user's data.
    data_ids = {example.sample.id for example in run.data} if run.algorithm.trains_on == "samples and data" else set()
    all_samples = [scored for group in groups for scored in group.samples if scored.sample.id not in data_ids]
    scored_samples = [scored for group in groups for scored in group.scored if scored.sample.id not in data_ids]
    num_invalid = sum(scored.sample.invalid_reason is not None for scored in all_samples)
    can_skip_prompts = len(run.prompts) > (run.config.prompts.per_round or math.inf)
    return RoundReport(
        round=round,
        requested=len(all_samples),
        scored=len(scored_samples),
        failed=len(all_samples) - len(scored_samples) - num_invalid,
        skipped=num_invalid,
        selected=num_examples,
        rewards=_compute_reward_means(run, scored_samples, base) if scored_samples else {},
        training=training,
        costs=context.collect_costs(),
        phase=phase,
        moments=history.moments,
        tied_prompts=history.tied_prompts.get(round, ()) if can_skip_prompts else (),
        class_shares=_compute_class_shares(run, context, phase, scored_samples),
    )


def summarize_base(context: Context, evaluations: tuple[Evaluation, ...]) -> RoundReport:
    """Build the report of round 0 from the base model's evaluations. All processes must call this."""
    return replace(EMPTY_BASE_REPORT, evaluations=evaluations, costs=context.collect_costs())


def _compute_class_shares(
    run: Run, context: Context, phase: Phase, scored_samples: Sequence[ScoredSample]
) -> dict[str, dict[str, float]]:
    shares = {}
    for weighted in run.rewards:
        reward = weighted.reward
        samples = [scored.sample for scored in scored_samples if reward.name in scored.scores]
        if weighted.weight and has_targets(reward) and samples:
            class_N = read_class_indices(samples, reward, context.store, phase.sampled_round)
            shares[reward.name] = {
                name: float((class_N == index).double().mean()) for index, name in enumerate(reward.classes)
            }
    return shares


def _compute_reward_means(run: Run, scored_samples: Sequence[ScoredSample], base: Evaluation) -> dict[str, float]:
    means = {}
    for name in dict.fromkeys(name for scored in scored_samples for name in scored.scores):
        values = [scored.scores[name] for scored in scored_samples if name in scored.scores]
        means[name] = float(np.mean(values))
    reward_N = _combine_as_in_evaluations(run, scored_samples, base)
    by_prompt = group_indices(scored.sample.prompt.id for scored in scored_samples)
    means["reward"] = float(reward_N.mean())
    means["best_of_group"] = float(np.mean([float(reward_N[indices].max()) for indices in by_prompt]))
    means["log_ratio"] = float(np.mean([scored.log_ratio for scored in scored_samples]))
    if all(scored.sample.completion is not None for scored in scored_samples):
        means[TRUNCATED] = float(np.mean([is_truncated(scored.sample) for scored in scored_samples]))
    return means


def _combine_as_in_evaluations(run: Run, samples: Sequence[ScoredSample], base: Evaluation) -> torch.Tensor:
    """Return combined rewards [N] on the scale of all rounds. Those that selection ranks by can have a mean of 0."""
    weights = run.reward_weights
    values = {name: torch.tensor([scored.scores.get(name, math.nan) for scored in samples]) for name in weights}
    inapplicable = {name: value_N.isnan() for name, value_N in values.items()}
    scores = compute_evaluation_scores(values, weights, run.config.combine_method, base=base, inapplicable=inapplicable)
    return scores["reward"]
