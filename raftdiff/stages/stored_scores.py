"""Load the stored scores of a round and combine them. This needs neither the model nor the rewards."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import torch

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Group, RoundReport, ScoredSample
from raftdiff.functional.objectives import RewardCombination, combine_rewards
from raftdiff.storage.samples import SampleStore


def build_combination(config: RunConfig, reports: Sequence[RoundReport], *, sampled_round: int) -> RewardCombination:
    """Return how a run combines the rewards of the samples of one round.

    Args:
        config: the configuration of the run.
        reports: the reports of the run. They provide the running statistics from when the samples were scored.
        sampled_round: the round that generated the samples.

    Returns:
        The weights, method and statistics to combine with. It has no statistics if no report covers the round.
    """
    return RewardCombination(
        weights={reward.reported_name: reward.weight for reward in config.rewards},
        method=config.combine_method,
        moments=next((report.moments for report in reports if report.phase.sampled_round == sampled_round), {}),
    )


def group_scored_samples(scored_samples: Sequence[ScoredSample]) -> list[Group]:
    """Group samples by prompt. Prompts and samples keep their order."""
    groups: dict[str, list[ScoredSample]] = {}
    for scored in scored_samples:
        groups.setdefault(scored.sample.prompt.id, []).append(scored)
    return [Group(prompt=members[0].sample.prompt, samples=tuple(members)) for members in groups.values()]


def load_scores(store: SampleStore, round: int, combination: RewardCombination) -> list[Group]:
    """Load the samples of a round with their stored scores, and combine the rewards.

    Images are not loaded; `read_tensors` reads them. Samples and scores that are corrupt or missing are left out, see
    `describe_missing_data`.

    Args:
        store: the store of the run.
        round: the round that generated the samples.
        combination: how to combine the rewards, as `build_combination` returns it.

    Returns:
        The scored samples by prompt, or an empty list if the round was not scored.
    """
    samples = store.list_samples(round)
    scores = store.read_scores(round)
    if not scores:
        return []
    null_ids = store.read_inapplicable(round)
    values = {}
    inapplicable = {}
    for name in dict.fromkeys([*scores, *combination.weights]):
        reward_scores = scores.get(name, {})
        values[name] = torch.tensor([reward_scores.get(sample.id, math.nan) for sample in samples])
        inapplicable[name] = torch.tensor([sample.id in null_ids.get(name, ()) for sample in samples], dtype=torch.bool)
    return group_scored_samples(combine_rewards(samples, values, combination, inapplicable))


def describe_missing_data(
    store: SampleStore, report: RoundReport, groups: Sequence[Group], rewards: Iterable[str]
) -> str | None:
    """Describe in one line what the result of `load_scores` lacks of a finished round, or return None if nothing."""
    round = report.phase.sampled_round
    samples = [scored.sample for group in groups for scored in group.samples]
    scores = store.read_scores(round)

    gaps = []
    if len(samples) != report.requested:
        gaps.append(f"{len(samples)} of {report.requested} scored samples")
    valid = [sample for sample in samples if sample.invalid_reason is None]
    for name in rewards:
        num_scored = sum(sample.id in scores.get(name, {}) for sample in valid)
        if num_scored != len(valid):
            gaps.append(f"{name} for {num_scored} of {len(valid)} samples")
    if not gaps:
        return None
    return f"round {round}: the store has only {', '.join(gaps)} (discarded, corrupt or missing)"
