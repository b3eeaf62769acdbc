"""The stages that rewards with example images add to a run: their baseline, and the search for near copies."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from raftdiff.core.commands import format_command
from raftdiff.core.errors import DataError
from raftdiff.core.references import NUM_BASELINE_SAMPLES, ReferenceReward
from raftdiff.core.reward import Reward, split_frames
from raftdiff.core.types import Sample
from raftdiff.data.references import open_reference
from raftdiff.loop.context import Context
from raftdiff.loop.generation import make_baseline_jobs, run_jobs
from raftdiff.loop.run import Run, Session
from raftdiff.reward_models.scoring import make_batcher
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
    rewards = [reward for reward in run.reference_rewards if reward.needs_baseline]
    if not rewards:
        return
    jobs = make_baseline_jobs(run.config, run.prompts or run.held_out)
    store = open_baseline_store(folder)
    with context.stage(0, "evaluate", len(jobs)), run.policy.reference():
        samples = run_jobs(context, run.policy, jobs, store, 0)
    check_finite(samples, run.config, trained_rounds=0)
    check_any_valid(samples)
    images = _read_valid_images(samples)
    for reward in rewards:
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
            f"`{format_command('raftdiff', 'resume', run_folder)}` generates them again"
        )
    reward.set_baseline(_read_valid_images(samples))


def record_nearest_examples(session: Session, round: int) -> None:
    """Store the nearest example of each held-out sample in the main process, if a reward has examples."""
    if not session.is_main or not session.run.reference_rewards:
        return
    samples = session.open_evaluation_store().list_samples(round)
    reward = session.run.reference_rewards[0]
    batch_size = session.config.sampling.batch_size
    batcher = make_batcher(reward, batch_size)
    matches = {}
    for start in range(0, len(samples), batch_size):
        batch = _read_valid_images(samples[start : start + batch_size])
        for sample, match in zip(batch, batcher.map(reward.find_nearest, batch), strict=True):
            matches[sample.id] = match

    store = MatchStore(session.folder)
    if not round:
        for example in reward.references.liked:
            store.write_thumbnail(example.digest, open_reference(example.path))
    store.write_matches(round, matches)


def _read_valid_images(samples: Sequence[Sample]) -> list[Sample]:
    """Load the valid samples. A video is represented by its middle frame."""
    valid = [sample for sample in samples if sample.invalid_reason is None]
    return [split_frames(sample, "middle")[0] for sample in read_tensors(valid)]
