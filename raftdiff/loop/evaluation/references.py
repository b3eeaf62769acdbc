"""The stages that rewards with example images add to a run: their baseline, and the search for near copies."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from raftdiff.config.run_commands import format_resume
from raftdiff.core.errors import DataError
from raftdiff.core.policy import AdaptedSampler
from raftdiff.core.references import NUM_BASELINE_SAMPLES, ReferenceMatch, ReferenceReward
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.references import open_reference
from raftdiff.loop.run import Run
from raftdiff.reward_models.scoring import filter_valid, make_batcher
from raftdiff.runtime.processes.distributed import all_gather
from raftdiff.stages.context import Context
from raftdiff.stages.generation import make_baseline_jobs, run_jobs
from raftdiff.storage.reference_matches import MatchStore
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import open_baseline_store
from raftdiff.verdict.validity import check_any_valid, check_finite


def set_baselines(run: Run, context: Context, folder: Path) -> None:
    """Give samples of the base model to the rewards that need them. All processes must call this.

    The samples are generated once and stored in `folder`, so that a resumed run has the same rewards.

    Raises:
        SamplingError: the base model generates NaN, or no valid sample.
    """
    prompts = run.prompts or run.held_out
    set_reward_baselines(run.reference_rewards, run.policy, prompts, context, folder)


def set_reward_baselines(
    rewards: Sequence[Reward], policy: AdaptedSampler, prompts: Sequence[Prompt], context: Context, folder: Path
) -> None:
    """Do what `set_baselines` does, without a run."""
    waiting = [reward for reward in rewards if isinstance(reward, ReferenceReward) and reward.needs_baseline]
    if not waiting:
        return
    jobs = make_baseline_jobs(context.config, prompts)
    store = open_baseline_store(folder)
    with context.stage(0, "evaluate", len(jobs)), policy.reference():
        samples = run_jobs(context, policy, jobs, store, 0)
    check_finite(samples, context.config, trained_rounds=0)
    check_any_valid(samples)
    images = read_tensors(filter_valid(samples))
    for reward in waiting:
        reward.set_baseline(images)


def restore_baseline(reward: Reward, run_folder: Path) -> None:
    """Give a reward that needs a baseline the one that a run has stored, so that it scores as it did there.

    Raises:
        DataError: samples of the baseline are missing or corrupt.
    """
    if not isinstance(reward, ReferenceReward) or not reward.needs_baseline:
        return
    store = open_baseline_store(run_folder)
    samples = store.list_samples(0)
    if len(samples) < NUM_BASELINE_SAMPLES:
        raise DataError(
            f"reward {reward.name!r} needs the samples in {store.paths.samples}, and some are missing or corrupt: "
            f"`{format_resume(run_folder)}` generates them again"
        )
    reward.set_baseline(read_tensors(filter_valid(samples)))


@contextmanager
def record_nearest_examples(run: Run, context: Context, round: int) -> Iterator[Context]:
    """Context manager that stores the nearest example of each held-out sample, if a reward has examples.

    All processes must enter it, and evaluate the round with the context that it yields.
    """
    if not run.reference_rewards:
        yield context
        return
    reward = run.reference_rewards[0]
    batcher = make_batcher(reward, context.config.sampling.batch_size)
    local_matches: dict[str, ReferenceMatch] = {}

    def find_nearest(batch: Sequence[Sample]) -> None:
        valid = filter_valid(batch)
        for sample, match in zip(valid, batcher.map(reward.find_nearest, valid), strict=True):
            local_matches[sample.id] = match

    yield replace(context, on_read_held_out=find_nearest)
    matches = dict(sorted(all_gather(local_matches).items()))
    if not context.is_main:
        return
    store = MatchStore(context.folder)
    if not round:
        for example in reward.references.liked:
            store.write_thumbnail(example.digest, open_reference(example.path))
    store.write_matches(round, matches)
