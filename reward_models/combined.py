"""Rank the candidates of best-of-N by several rewards."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from raftdiff.config.schema import CombineMethod
from raftdiff.core.errors import ScoringError
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Sample, ScoredSample

from .requirements import check_any_prompt_has_reward, check_each_prompt_has_reward
from .scoring import score_samples


def score_candidates(samples: Sequence[Sample], rewards: Sequence[WeightedReward]) -> list[ScoredSample]:
    """Compute the reward by which candidates are ranked.

    With one reward, this is its raw value times the sign of its weight. With several, it is the weighted mean of their
    values, each standardized over all the samples.

    Returns:
        The scored samples in order. `reward` is None for those that could not be scored.

    Raises:
        ConfigError: two rewards have the same name, or none has a weight.
        DataError: no reward applies to any of the prompts.
        ScoringError: no sample could be scored.
    """
    total_weight = sum(abs(weighted.weight) for weighted in rewards) or 1.0
    normalized = [replace(weighted, weight=weighted.weight / total_weight) for weighted in rewards]
    combine: CombineMethod = "standardized" if len(rewards) > 1 else "sum"
    # The images are already generated, so keep all that can be scored, however many fail.
    scored_samples = score_samples(samples, normalized, combine=combine, max_failed=1.0)
    if all(scored.reward is None for scored in scored_samples):
        requirements = {weighted.reward.name: weighted.reward.requirement for weighted in rewards if weighted.weight}
        prompts = [sample.prompt for sample in samples]
        check_each_prompt_has_reward(requirements, prompts, "candidates")
        check_any_prompt_has_reward(requirements, prompts, "candidates")
        invalid_reasons = [sample.invalid_reason for sample in samples if sample.invalid_reason]
        if invalid_reasons:
            reason = f"first invalid sample: {invalid_reasons[0]}"
        else:
            reason = "the warnings contain the error of each reward"
        raise ScoringError(f"none of the {len(samples)} candidates could be scored; {reason}")
    return scored_samples
