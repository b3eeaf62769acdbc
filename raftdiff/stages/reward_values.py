"""Compute the raw scores of stored samples on all processes, and store them too."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import compress, count

import torch

from raftdiff.core.class_reward import NO_CLASS, ClassReward, has_targets
from raftdiff.core.errors import DataError, ScoringError
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import Sample
from raftdiff.functional.objectives import drop_nan
from raftdiff.reward_models.scoring import (
    ScoringFailure,
    check_failures,
    filter_valid,
    list_scorable,
    make_batcher,
    score_valid_samples,
)
from raftdiff.runtime.devices.batches import AdaptiveBatcher
from raftdiff.runtime.processes.distributed import rank_slice
from raftdiff.storage.prefetch import ReadFn, prefetch, split_into_chunks
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import SampleStore

from .context import Context


def compute_reward_values(
    context: Context,
    samples: Sequence[Sample],
    rewards: Sequence[WeightedReward],
    store: SampleStore,
    round: int,
    *,
    is_evaluation: bool = False,
    on_read: Callable[[Sequence[Sample]], None] | None = None,
) -> dict[str, torch.Tensor]:
    """Score samples with each reward and store the scores. All processes must call this, and all return all scores.

    Stored scores are not computed again. Stored failures are retried only if they exceed `max_failed`: the run stopped
    because of them, and the reward may be fixed by now. Each sample is read once for all rewards, in the background.
    A reward with target shares counts its classes over all of these samples.

    Args:
        context: its stop request is checked after each batch.
        samples: the samples to score.
        rewards: the rewards. Their weights are not used.
        store: the store to read scores from and write them to.
        round: the round to store them under.
        is_evaluation: see `ClassReward.score_shares`.
        on_read: for other work that needs the images. It gets batches with their tensors, and each sample in one
            process, even if that sample is invalid or has its scores already.

    Returns:
        The raw values of each reward by its name, float32 [N] on the CPU, with NaN for samples without a score.

    Raises:
        ScoringError: a reward failed on more samples than `max_failed` allows.
        DataError: scores that were just written cannot be read.
    """
    batch_size = context.config.sampling.batch_size
    context.stop.check()
    valid = filter_valid(samples)
    stored = store.read_scores(round)
    scorers = [_Scorer(context, weighted.reward, valid, stored, store, round) for weighted in rewards]
    context.accelerator.wait_for_everyone()  # no process writes before all have read
    context.display.advance(sum(len(samples) - len(scorer.missing_ids) for scorer in scorers))

    # Stored scores do not affect the chunks, so a resumed run scores the same batches.
    local_samples = sorted(rank_slice(context.accelerator, valid), key=lambda sample: sample.size)
    local_samples += rank_slice(
        context.accelerator, [sample for sample in samples if sample.invalid_reason is not None]
    )
    for chunk in split_into_chunks(local_samples, batch_size):
        needed = [sample for sample in chunk if on_read or any(scorer.reads(sample) for scorer in scorers)]
        with prefetch(needed) as read:
            for scorer in scorers:
                scorer.score_missing(chunk, read, context.advance_or_stop)
            if on_read:
                for start in range(0, len(chunk), batch_size):
                    on_read(read(chunk[start : start + batch_size]))
    context.accelerator.wait_for_everyone()

    stored = store.read_scores(round)
    values = {}
    for scorer in scorers:
        scores = stored.get(scorer.reward.name, {})
        scorer.check(scores)
        values[scorer.reward.name] = torch.tensor([scores.get(sample.id, math.nan) for sample in samples])
    for weighted in rewards:
        if has_targets(weighted.reward):
            values[weighted.reward.name] = _score_shares(context, samples, weighted.reward, store, round, is_evaluation)
    return values


def read_class_indices(samples: Sequence[Sample], reward: ClassReward, store: SampleStore, round: int) -> torch.Tensor:
    """Return the index of each sample's stored class, int64 [N], or `NO_CLASS`."""
    stored = store.read_classes(round).get(reward.name, {})
    indices = {name: index for index, name in enumerate(reward.classes)}
    sample_indices = {sample_id: indices.get(name, NO_CLASS) for sample_id, name in stored.items()}
    return torch.tensor([sample_indices.get(sample.id, NO_CLASS) for sample in samples], dtype=torch.int64)


def _score_shares(
    context: Context,
    samples: Sequence[Sample],
    reward: ClassReward,
    store: SampleStore,
    round: int,
    is_evaluation: bool,
) -> torch.Tensor:
    """Replace the scores that each batch got by itself with those from the classes of all samples, and store them."""
    is_scorable_N = torch.tensor(list_scorable(samples, reward), dtype=torch.bool)
    class_N = read_class_indices(samples, reward, store, round).where(is_scorable_N, NO_CLASS)
    value_N = reward.score_shares(class_N, [sample.prompt for sample in samples], is_evaluation=is_evaluation)
    if context.is_main:
        stored = store.read_scores(round).get(reward.name, {})
        scores = drop_nan({sample.id: value for sample, value in zip(samples, value_N.tolist(), strict=True)})
        if any(stored.get(sample_id) != value for sample_id, value in scores.items()):
            shard = store.next_score_shard(round, reward.name)
            classes = [reward.classes[index] for index in class_N.tolist() if index != NO_CLASS]
            store.write_scores(round, shard, reward.name, list(scores), scores.values(), classes)
    context.accelerator.wait_for_everyone()
    return value_N


class _Scorer:
    """Computes and stores the scores of one reward that the valid samples of a round lack."""

    def __init__(
        self,
        context: Context,
        reward: Reward,
        samples: Sequence[Sample],
        stored: Mapping[str, Mapping[str, float]],
        store: SampleStore,
        round: int,
    ):
        self.reward = reward
        self._store = store
        self._round = round
        self._max_failed = context.config.max_failed
        self._num_samples = len(samples)
        self._scorable_ids = {sample.id for sample in compress(samples, list_scorable(samples, reward))}
        self._read_ids = {sample.id for sample in samples} if _reads_all(reward) else self._scorable_ids
        scores = stored.get(reward.name, {})
        if self._count_failed(scores) > self._max_failed * len(self._scorable_ids):
            scores = drop_nan(scores)
        self.missing_ids = {sample.id for sample in samples if sample.id not in scores}
        if isinstance(reward, ClassReward):  # 0.8.0 stored no classes
            classes = store.read_classes(round).get(reward.name, {})
            self.missing_ids |= (self._scorable_ids & drop_nan(scores).keys()) - classes.keys()
        self._batcher = make_batcher(reward, context.config.sampling.batch_size)
        first_shard = store.next_score_shard(round, reward.name) + context.accelerator.process_index
        self._shards = count(first_shard, context.accelerator.num_processes)
        self._first_error: ScoringFailure | None = None

    def reads(self, sample: Sample) -> bool:
        """Return whether `score_missing` needs the tensors of a sample."""
        return sample.id in self.missing_ids and sample.id in self._read_ids

    def score_missing(self, samples: Sequence[Sample], read: ReadFn, on_batch: Callable[[int], None]) -> None:
        """Score those of the samples that have no stored score, and store the scores."""
        missing = [sample for sample in samples if sample.id in self.missing_ids]
        # Remote scores can be expensive, so they are saved after each batch.
        shard_size = self._batcher.size if self.reward.is_remote else len(samples)
        for start in range(0, len(missing), shard_size):
            shard = missing[start : start + shard_size]
            values, classes, error = _score_or_skip(shard, self.reward, self._batcher, on_batch, read)
            sample_ids = [sample.id for sample in shard]
            self._store.write_scores(self._round, next(self._shards), self.reward.name, sample_ids, values, classes)
            self._first_error = self._first_error or error

    def check(self, scores: Mapping[str, float]) -> None:
        """Raise if scores are lost or too many have failed, given those that all processes have stored."""
        if not self.missing_ids:
            return
        if num_lost := len(self.missing_ids - scores.keys()):
            raise DataError(
                f"{num_lost} of {self._num_samples} scores of reward {self.reward.name!r} were computed, but cannot be "
                f"read from {self._store.paths.folder}: check its disk, and that all processes see the same folder"
            )
        num_failed = self._count_failed(scores)
        try:
            check_failures(self.reward, num_failed, len(self._scorable_ids), self._max_failed, self._first_error)
        except ScoringError as error:
            error.in_all_processes = True
            raise

    def _count_failed(self, scores: Mapping[str, float]) -> int:
        return sum(math.isnan(scores.get(sample_id, 0.0)) for sample_id in self._scorable_ids)


def _reads_all(reward: Reward) -> bool:
    """Return whether a reward is also called for the samples that it does not score."""
    return isinstance(reward, ClassReward) and reward.classifies_left_out


def _score_or_skip(
    samples: Sequence[Sample],
    reward: Reward,
    batcher: AdaptiveBatcher,
    on_batch: Callable[[int], None] = lambda num_scored: None,
    read: ReadFn = read_tensors,
) -> tuple[list[float | None], list[str | None], ScoringFailure | None]:
    """Return the values and classes of valid samples, as `write_scores` takes them, and the first failure."""
    is_scorable = list_scorable(samples, reward)
    is_read = [True] * len(samples) if _reads_all(reward) else is_scorable
    scores, error = score_valid_samples(list(compress(samples, is_read)), reward, batcher, on_batch, read)
    if num_skipped := is_read.count(False):
        on_batch(num_skipped)
    value_B, class_B = scores.expand(is_read)
    values = [value if is_scored else None for value, is_scored in zip(value_B.tolist(), is_scorable, strict=True)]
    if not isinstance(reward, ClassReward):
        return values, [], error
    return values, [None if index == NO_CLASS else reward.classes[index] for index in class_B.tolist()], error


def score_shard(
    samples: Sequence[Sample], reward: Reward, *, store: SampleStore, round: int, batch_size: int
) -> Callable[[], None]:
    """Score the valid samples of one stored shard, without saving the scores yet.

    Returns:
        A function that saves the scores where `compute_reward_values` finds them.
    """
    valid = filter_valid(samples)
    location = samples[0].location
    values, classes, _ = _score_or_skip(valid, reward, make_batcher(reward, batch_size))
    assert location is not None
    sample_ids = [sample.id for sample in valid]
    return partial(store.write_scores, round, location.shard, reward.name, sample_ids, values, classes)
