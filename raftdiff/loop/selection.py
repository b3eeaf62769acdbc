"""The training examples of a round that do not come from its own samples."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Example, Group, Sample, ScoredSample
from raftdiff.functional.selection import compute_mix_counts
from raftdiff.stages.context import Context
from raftdiff.stages.generation import make_round_jobs
from raftdiff.stages.stored_scores import group_scored_samples
from raftdiff.storage.samples import SampleStore

from .round_plans import RoundPlan
from .run import Run


def record_and_mix(run: Run, context: Context, plan: RoundPlan, selected: Sequence[Example]) -> Sequence[Example]:
    """Store the algorithm's selection, and return it followed by replayed and user-supplied examples."""
    if context.is_main:
        context.store.write_selection(plan.round, selected, sampled_round=plan.phase.sampled_round)
    replayed_rounds = range(1, plan.round) if run.config.algorithm.replay else []
    replay_buffer = _ReplayBuffer(context.store, replayed_rounds)
    data = () if run.algorithm.trains_on == "samples and data" else run.data  # then it was among the candidates
    return _mix_examples(selected, replay_buffer, data, run.config, plan.round)


def select_without_samples(run: Run, plan: RoundPlan) -> Sequence[Example]:
    """Return the examples of an algorithm that does not sample: the user's data, or its choice of prompts and seeds."""
    if run.algorithm.trains_on == "data":
        return run.data
    groups = group_jobs(make_round_jobs(run.config, plan.prompts, plan.round))
    return run.algorithm.select(groups, round=plan.round, seed=run.config.seed, phase=plan.phase)


def group_jobs(jobs: Sequence[Sample]) -> list[Group]:
    """Group prompts and seeds for an algorithm that generates its samples itself. They have no rewards."""
    return group_scored_samples([ScoredSample(sample=job, scores={}, reward=None) for job in jobs])


def _mix_examples(
    examples: Sequence[Example],
    replay_buffer: Sequence[Example],
    data: Sequence[Example],
    config: RunConfig,
    round: int,
) -> Sequence[Example]:
    """Append random examples of earlier rounds and of the user's data, each in its configured fraction."""
    data_fraction = config.data.mix_ratio if config.data else 0.0
    pools = [(replay_buffer, config.algorithm.replay), (data, data_fraction)]
    counts = compute_mix_counts(len(examples), [(len(pool), fraction) for pool, fraction in pools])
    for pool_index, (pool, _) in enumerate(pools):
        count = counts[pool_index]
        if count:
            rng = np.random.default_rng([config.seed, round, pool_index])
            indices = rng.choice(len(pool), size=count, replace=count > len(pool))
            drawn = [pool[index] for index in indices]
            examples = [*examples, *drawn]
    return examples


class _ReplayBuffer(Sequence[Example]):
    """The examples that earlier rounds selected, read from the store on access."""

    def __init__(self, store: SampleStore, rounds: Sequence[int]):
        self._store = store
        self._rounds = rounds
        sizes = [store.selection_size(round) for round in rounds]
        self._offsets = np.cumsum([0, *sizes])

    def __len__(self) -> int:
        return int(self._offsets[-1])

    def __getitem__(self, index: int) -> Example:  # type: ignore[override]
        round_index = int(np.searchsorted(self._offsets, index, side="right")) - 1
        index_in_round = index - int(self._offsets[round_index])
        [example] = self._store.read_selection(self._rounds[round_index], [index_in_round])
        return example
