"""Call rewards on samples, in batches that fit into memory. Nothing is stored.

A failure is never treated as a score: a sample on which a reward failed gets NaN. So does one whose prompt
the reward does not apply to, but that is no failure.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import compress, islice
from typing import NamedTuple

import torch

from raftdiff.config.schema import CombineMethod
from raftdiff.core.class_reward import NO_CLASS, ClassReward, has_targets
from raftdiff.core.errors import ConfigError, EndpointError, OutageError, ScoringError, truncate
from raftdiff.core.reward import DifferentiableReward, Features, Reward, WeightedReward, convert_scores
from raftdiff.core.types import Moments, Prompt, Sample, ScoredSample
from raftdiff.functional.objectives import (
    RewardCombination,
    combine_rewards,
    compute_combined_reward,
)
from raftdiff.runtime.devices.batches import AdaptiveBatcher, is_out_of_memory
from raftdiff.storage.prefetch import ReadFn
from raftdiff.storage.sample_shards import read_tensors

from .requirements import find_inapplicable

logger = logging.getLogger(__name__)

BATCHES_PER_CHUNK = 4  # enough to sort images of a few sizes into separate batches


class ScoringFailure(NamedTuple):
    """Why a reward has no value for a sample."""

    prompt: Prompt
    error: Exception | None
    """What the reward raised, or None if it returned no finite number."""

    def describe(self) -> str:
        """Name the cause and the prompt with its columns, in one line."""
        cause = f"{type(self.error).__name__}: {self.error}" if self.error else "it returned None, NaN or infinity"
        columns = f" with {truncate(str(dict(self.prompt.metadata)), 200)}" if self.prompt.metadata else ""
        return f"{cause}, for the prompt {truncate(self.prompt.text, 200)!r}{columns}"


class Scores(NamedTuple):
    """What a reward says of N samples."""

    value_N: torch.Tensor
    """The raw values, float32 on the CPU, with NaN for samples without a score."""
    class_N: torch.Tensor
    """The index of each sample's class, int64. `NO_CLASS` without a score, and if the reward is no `ClassReward`."""

    @classmethod
    def missing(cls, num_samples: int) -> Scores:
        """Return the scores of samples that have not been scored."""
        return cls(torch.full((num_samples,), math.nan), torch.full((num_samples,), NO_CLASS))

    @classmethod
    def concatenate(cls, parts: Sequence[Scores]) -> Scores:
        """Join the scores of several batches."""
        return cls(*map(torch.cat, zip(cls.missing(0), *parts, strict=True)))

    def split(self) -> list[Scores]:
        """Return the scores of each sample."""
        return list(map(Scores, self.value_N.split(1), self.class_N.split(1)))

    def expand(self, is_scored: Sequence[bool]) -> Scores:
        """Insert a missing score for each sample that was not scored."""
        expanded = self.missing(len(is_scored))
        is_scored_N = torch.tensor(is_scored, dtype=torch.bool)
        expanded.value_N[is_scored_N] = self.value_N
        expanded.class_N[is_scored_N] = self.class_N
        return expanded


def score_samples(
    samples: Sequence[Sample],
    rewards: Sequence[WeightedReward],
    *,
    combine: CombineMethod = "standardized",
    max_failed: float | None = 0.25,
) -> list[ScoredSample]:
    """Score samples with each reward in this process, and combine the rewards. Nothing is stored.

    Args:
        samples: the samples of one round.
        rewards: the rewards with their weights.
        combine: how to combine the rewards.
        max_failed: the fraction of the valid samples, in [0, 1], on which each reward may fail. With None, failures
            are neither limited nor logged.

    Raises:
        ConfigError: two rewards share a name, no reward has a weight, or a reward scores another modality.
        ScoringError: a reward failed on more samples than `max_failed` allows.
    """
    weights = check_rewards(rewards)
    values = compute_scores(samples, rewards, max_failed=max_failed)
    combination = RewardCombination(weights=weights, method=combine)
    return combine_rewards(samples, values, combination, mask_inapplicable(samples, rewards))


def compute_scores(
    samples: Sequence[Sample], rewards: Sequence[WeightedReward], *, batch_size: int = 32, max_failed: float | None
) -> dict[str, torch.Tensor]:
    """Return the result of `score_in_batches` for each reward by its name."""
    values = {}
    for weighted in rewards:
        reward = weighted.reward
        values[reward.name] = score_in_batches(samples, reward, batch_size=batch_size, max_failed=max_failed)
    return values


def mask_inapplicable(samples: Sequence[Sample], rewards: Sequence[WeightedReward]) -> dict[str, torch.Tensor]:
    """Return bool [N] for each reward by its name, True for the samples whose prompts it does not apply to."""
    prompts = [sample.prompt for sample in samples]
    return {weighted.reward.name: find_inapplicable(weighted.reward.requirement, prompts) for weighted in rewards}


def check_rewards(rewards: Sequence[WeightedReward]) -> dict[str, float]:
    """Check that rewards can be combined to rank samples.

    Raises:
        ConfigError: two rewards share a name, or no reward has a weight.
    """
    names = [weighted.reward.name for weighted in rewards]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(f"two rewards are named {name!r}; give each a different name")
    if not any(weighted.weight for weighted in rewards):
        raise ConfigError("no reward has a weight other than 0, so samples cannot be ranked: give one a weight")
    return {weighted.reward.name: weighted.weight for weighted in rewards}


def filter_valid(samples: Iterable[Sample]) -> list[Sample]:
    """Return the samples that may be scored."""
    return [sample for sample in samples if sample.invalid_reason is None]


def list_scorable(samples: Sequence[Sample], reward: Reward) -> list[bool]:
    """Return whether each sample is valid, and the reward applies to its prompt."""
    inapplicable = find_inapplicable(reward.requirement, [sample.prompt for sample in samples]).tolist()
    return [sample.invalid_reason is None and not skips for sample, skips in zip(samples, inapplicable, strict=True)]


def score_in_batches(
    samples: Iterable[Sample], reward: Reward, *, batch_size: int = 32, max_failed: float | None = 0.25
) -> torch.Tensor:
    """Return the raw values of `score_and_classify`, float32 [N] on the CPU, with NaN for samples without a score."""
    return score_and_classify(samples, reward, batch_size=batch_size, max_failed=max_failed).value_N


def score_and_classify(
    samples: Iterable[Sample],
    reward: Reward,
    *,
    batch_size: int = 32,
    max_failed: float | None = 0.25,
    require_any: bool = False,
) -> Scores:
    """Score samples with one reward. One with target shares counts its classes over all of them.

    Invalid samples, and those that the reward does not apply to, are not scored and do not count as failures.
    A sample fails if the reward raises an exception for it or returns NaN or infinity.
    If the reward raises for a batch, each sample is scored alone, so that a bad sample does not affect the others.

    Args:
        samples: the samples. They are consumed `BATCHES_PER_CHUNK` batches at a time, so they need not fit into memory
            together.
        reward: the reward.
        batch_size: the number of samples for each call of the reward. It is halved if the device runs out of memory.
        max_failed: the fraction of the valid samples, in [0, 1], that may fail. With None, failures are neither
            limited nor logged.
        require_any: whether at least one sample must get a score, whatever `max_failed` allows.

    Raises:
        ConfigError: the reward scores another modality, or reports a wrong setting itself.
        ScoringError: more samples failed than `max_failed` allows.
    """
    remaining = iter(samples)
    batcher = make_batcher(reward, batch_size)
    is_scored: list[bool] = []
    scored_prompts: list[Prompt] = []
    chunk_scores = []
    first_failure: ScoringFailure | None = None
    has_valid_sample = False
    while chunk := list(islice(remaining, BATCHES_PER_CHUNK * batcher.size)):
        valid = filter_valid(chunk)
        _check_modality(valid, reward)
        has_valid_sample |= bool(valid)
        is_scorable = list_scorable(chunk, reward)
        scores, failure = score_valid_samples(list(compress(chunk, is_scorable)), reward, batcher)
        is_scored += is_scorable
        scored_prompts += [sample.prompt for sample in compress(chunk, is_scorable)]
        chunk_scores.append(scores)
        first_failure = first_failure or failure

    value_V, class_V = Scores.concatenate(chunk_scores)  # V: the scored samples
    if has_targets(reward):
        value_V = reward.score_shares(class_V, scored_prompts)
    if require_any and value_V.isnan().all():
        if first_failure:
            cause = first_failure.describe()
        elif has_valid_sample and reward.requirement:
            cause = f"it needs {reward.requirement.description}, which none of them has"
        else:
            cause = "they are invalid"
        raise ScoringError(f"reward {reward.name!r} scored none of the {len(is_scored)} samples ({cause})")
    if max_failed is not None:
        check_failures(reward, int(value_V.isnan().sum()), len(value_V), max_failed, first_failure)
    return Scores(value_V, class_V).expand(is_scored)


def make_batcher(reward: Reward, batch_size: int) -> AdaptiveBatcher:
    """Return the batcher for `score_valid_samples`, whose errors name the reward."""
    return AdaptiveBatcher(
        batch_size,
        f"images for reward {reward.name!r} at once (sampling.batch_size)",
        "set `device: cpu` or a 16-bit `dtype` if the reward has these options",
    )


class BatchedFeatures(Features):
    """A feature extractor that calls another one in batches that fit into memory."""

    def __init__(self, features: Features, batch_size: int):
        self.metric = features.metric
        self._features = features
        self._batcher = AdaptiveBatcher(
            batch_size,
            "samples whose diversity is measured at once (sampling.batch_size)",
            "set `device: cpu` for the reward that has the features",
        )

    def __call__(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Compute a feature vector for each sample. See `Features.__call__`."""
        return torch.stack(self._batcher.map(lambda batch: list(self._features(batch)), samples))


def score_valid_samples(
    samples: Sequence[Sample],
    reward: Reward,
    batcher: AdaptiveBatcher,
    on_batch: Callable[[int], None] = lambda num_scored: None,
    read: ReadFn = read_tensors,
) -> tuple[Scores, ScoringFailure | None]:
    """Return the scores of scorable samples, each batch by itself, and the first failure."""
    _check_modality(samples, reward)
    failures: list[ScoringFailure] = []
    order = sorted(range(len(samples)), key=lambda index: samples[index].size)  # so that few batches mix sizes

    def score_rows(rows: slice) -> list[Scores]:
        batch = read([samples[index] for index in order[rows]])
        scores = _score_isolating_failures(batch, reward, failures)
        on_batch(len(batch))
        return scores

    value_N, class_N = Scores.missing(len(samples))
    value_N[order], class_N[order] = Scores.concatenate(batcher.run(len(samples), score_rows))
    value_N[~value_N.isfinite()] = math.nan
    # Exceptions come first, because they say more.
    failures += [ScoringFailure(sample.prompt, None) for sample in compress(samples, value_N.isnan().tolist())]
    return Scores(value_N, class_N), failures[0] if failures else None


def _score_isolating_failures(
    samples: Sequence[Sample], reward: Reward, failures: list[ScoringFailure]
) -> list[Scores]:
    """Score a batch, or each sample alone if that fails. A failed sample gets NaN, and joins `failures`."""
    try:
        return _score_batch(samples, reward).split()
    except (ConfigError, ScoringError, EndpointError, OutageError):
        raise
    except Exception as error:  # rewards are user code and can raise anything
        if is_out_of_memory(error):
            raise
        if len(samples) == 1:
            failures.append(ScoringFailure(samples[0].prompt, error))
            return [Scores.missing(1)]
    return [scores for sample in samples for scores in _score_isolating_failures([sample], reward, failures)]


def _score_batch(samples: Sequence[Sample], reward: Reward) -> Scores:
    """Call the reward once."""
    copies = [_copy_tensors(sample) for sample in samples]
    if isinstance(reward, ClassReward):
        scores = Scores(*reward.score_and_assign(copies))
    else:
        value_B = convert_scores(reward.score(copies), len(samples), reward.name)
        scores = Scores(value_B.detach().cpu(), torch.full((len(samples),), NO_CLASS))
    reward.scorings += len(samples)
    return scores


def _copy_tensors(sample: Sample) -> Sample:
    """Rewards share the tensors with each other, the store and the learner, so one that draws on them needs its own."""
    image, latents = (None if tensor is None else tensor.clone() for tensor in (sample.image, sample.latents))
    return replace(sample, image=image, latents=latents)


def check_failures(
    reward: Reward, num_failed: int, num_samples: int, max_failed: float, failure: ScoringFailure | None
) -> None:
    """Raise ScoringError if more than the fraction `max_failed` of the samples failed, and warn if any did."""
    if not num_failed:
        return
    cause = failure.describe() if failure else "in another process, or when they were first scored"
    message = f"reward {reward.name!r} failed on {num_failed} of {num_samples} samples ({cause})"
    if num_failed > max_failed * num_samples:
        raise ScoringError(
            f"{message}, more than the allowed fraction of {max_failed:g}: fix the reward, or resume with a higher"
            " `max_failed`"
        ) from (failure.error if failure else None)
    logger.warning("%s; they are ignored", message)


def _check_modality(samples: Sequence[Sample], reward: Reward) -> None:
    if not reward.modality:
        return
    for sample in samples:
        output = sample.image if reward.modality == "image" else sample.text
        if output is None:
            raise ConfigError(
                f"reward {reward.name!r} scores {reward.modality}, but sample {sample.id} has none; choose a reward"
                " that fits the model"
            )


def compute_differentiable_reward(
    rewards: Sequence[WeightedReward],
    combine: CombineMethod,
    references: Mapping[str, Moments],
    images: torch.Tensor,
    prompts: Sequence[str],
    cap: float | None = None,
) -> torch.Tensor:
    """Compute the combined reward of images with gradients, on a scale that all rounds share.

    Args:
        rewards: the rewards with their weights. Those with a weight must be differentiable.
        combine: how to combine the rewards.
        references: the moments to standardize each reward with, by its name.
        images: float32 [B, 3, H, W] in [0, 1].
        prompts: the prompt of each image.
        cap: the number of standard deviations by which a reward can be better than its mean in `references`. Beyond
            that it has no gradient. None for no limit.

    Returns:
        The combined reward, [B] on the device of `images`.

    Raises:
        ConfigError: a reward does not return one number with a gradient for each image.
    """
    values = {}
    for weighted in rewards:
        if not weighted.weight:
            continue
        reward = weighted.reward
        assert isinstance(reward, DifferentiableReward)  # checked before the run
        scores = reward.score_with_gradients(images, prompts)
        value_B = convert_scores(scores, len(images), reward.name, unit="images")
        if not value_B.requires_grad:
            raise ConfigError(
                f"reward {reward.name!r}: the scores of score_with_gradients have no gradient; compute them from the "
                "images with torch alone, without detach() or no_grad()"
            )
        if cap is not None and references[reward.name].variance > 0:
            moments = references[reward.name]
            margin = cap * moments.deviation
            if weighted.weight > 0:
                value_B = value_B.clamp(max=moments.mean + margin)
            else:
                value_B = value_B.clamp(min=moments.mean - margin)
        values[reward.name] = value_B.to(images.device)
    weights = {weighted.reward.name: weighted.weight for weighted in rewards}
    return compute_combined_reward(values, weights, combine, references)
