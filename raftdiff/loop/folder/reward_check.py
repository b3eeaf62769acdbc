"""Check that the rewards of a resumed run are unchanged.

Every gain is a difference from the stored scores of the base model. A reward can be any code, so it cannot be hashed
like the other inputs (`fingerprints.py`). It scores some of the stored samples again instead.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import compress

import torch

from raftdiff.config.schema import PROMPT_CHECK, RunConfig
from raftdiff.core.class_reward import NO_CLASS, ClassReward, has_targets
from raftdiff.core.errors import ChangedRunError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Sample
from raftdiff.loop.run import Run
from raftdiff.reward_models.scoring import score_and_classify, score_in_batches
from raftdiff.runtime.checks import Check, report_check
from raftdiff.runtime.processes.distributed import all_gather
from raftdiff.stages.context import Context
from raftdiff.stages.reward_values import read_class_indices

NUM_RESCORED = 8  # samples of the base model

# Scores may differ by rounding, for example on another GPU.
STD_TOLERANCE = 0.1  # of the standard deviation of the base model's scores
FUNCTION_RTOL = 1e-4
MODEL_RTOL = 2**-7  # one step of bf16
MAX_CHANGED_FRACTION = 1 / 4  # of the samples: rounding can flip single scores of a discrete reward
NOISE_TOLERANCE = 3.0  # times the difference between two scorings of the same samples
# Up to these, a larger difference is only a warning.
STD_LIMIT = 0.5
RTOL_LIMIT = 2 * MODEL_RTOL  # also for a function, which may call a model


def check_rewards_unchanged(run: Run, context: Context) -> None:
    """Score some stored samples of the base model again, and compare. All processes must call this.

    Raises:
        ResumeError: a reward gives other scores than it did, beyond rounding and its own randomness, and
            `strict_checks` is on.
    """
    if not context.config.evaluation.verify_rewards:
        return
    checks: dict[str, Check] = {}
    if context.is_main:
        store = run.get_evaluation_store(context)
        stored_scores = store.read_scores(0)
        samples = store.list_samples(0) if stored_scores else []
        for weighted in (*run.rewards, *run.held_out_rewards):
            reward = weighted.reward
            scores = stored_scores.get(reward.name, {})
            if has_targets(reward):
                scored = [sample for sample in samples if math.isfinite(scores.get(sample.id, math.nan))]
                check = _compare_classes(reward, scored, read_class_indices(scored, reward, store, 0), context.config)
            else:
                check = _compare_scores(reward, samples, scores, context.config)
            if check is not None:
                checks[reward.name] = check
    for check in all_gather(checks).values():
        report_check(check, ChangedRunError)


def _compare_classes(
    reward: ClassReward, samples: Sequence[Sample], stored_N: torch.Tensor, config: RunConfig
) -> Check | None:
    """Compare the classes of scored samples with the stored ones, because their scores depend on all other samples."""
    if not samples:
        return None
    name = f"reward {reward.name} is unchanged"
    if (stored_N == NO_CLASS).all():
        problem = f"reward {reward.name!r} now counts its classes over all prompts, or has other classes"
        remedy = "start a new run, with this run's LoRA in adapter.init_from"
        return Check(name=name, outcome="failed", message=f"{problem}, so its stored scores do not compare: {remedy}")
    stride = math.ceil(len(samples) / NUM_RESCORED)
    current = score_and_classify(samples[::stride], reward, batch_size=config.sampling.batch_size, max_failed=1.0)
    changed_fraction = float((current.class_N != stored_N[::stride]).float().mean())
    if changed_fraction <= MAX_CHANGED_FRACTION:
        return Check(name=name, outcome="passed", value=changed_fraction)
    problem = (
        f"reward {reward.name!r} now assigns {changed_fraction:.0%} of {len(current.class_N)} stored samples to "
        "another class, so gains would compare different rewards: restore the reward"
    )
    return Check(name=name, outcome="failed", value=changed_fraction, message=problem)


def _compare_scores(
    reward: Reward, samples: Sequence[Sample], stored: Mapping[str, float], config: RunConfig
) -> Check | None:
    """Compare the reward's scores with the stored ones. Returns None if there are none."""
    scored = [sample for sample in samples if math.isfinite(stored.get(sample.id, math.nan))]
    if reward.name == PROMPT_CHECK:  # up to 0.9.0, it also scored the prompts that it cannot read
        scored = list(compress(scored, reward.can_read([sample.prompt for sample in scored])))
    if not scored:
        return None
    stored_N = torch.tensor([stored[sample.id] for sample in scored])
    stride = math.ceil(len(scored) / NUM_RESCORED)
    chosen = scored[::stride]
    stored_B = stored_N[::stride]

    name = f"reward {reward.name} is unchanged"
    consequence = (
        "so gains would compare the scores of different rewards: restore the reward, or if it keeps state "
        "between calls, set evaluation.verify_rewards: false"
    )
    current_B = score_in_batches(chosen, reward, batch_size=config.sampling.batch_size, max_failed=1.0)
    difference_B = (current_B - stored_B)[current_B.isfinite()].abs()
    if not len(difference_B) and config.max_failed < 1:  # 1 accepts a reward that always fails
        problem = f"reward {reward.name!r} now fails on all {len(chosen)} stored samples that it was given"
        return Check(name=name, outcome="failed", message=f"{problem}, {consequence}")

    def is_within(bound: float) -> bool:
        return int((difference_B > bound).sum()) <= MAX_CHANGED_FRACTION * len(difference_B)

    std = float(stored_N.std(correction=0))
    rtol = MODEL_RTOL if reward.models or reward.is_remote else FUNCTION_RTOL
    tolerance = STD_TOLERANCE * std + rtol * _rms(stored_B)
    noise = 0.0
    if not is_within(tolerance):
        # A reward may be random, or depend on the other samples in its batch. Then it also differs from itself.
        alone_B = score_in_batches(chosen, reward, batch_size=1, max_failed=1.0)
        batched_B = _score_among_neighbors(reward, scored, stride, config.sampling.batch_size)
        noise = NOISE_TOLERANCE * max(_rms(alone_B - current_B), _rms(batched_B - current_B))
    difference = _rms(difference_B)
    if is_within(tolerance + noise):
        return Check(name=name, outcome="passed", value=difference)
    problem = (
        f"reward {reward.name!r} now differs by {difference:.3g} (RMS) from its stored scores of {len(chosen)} "
        f"samples, {consequence}"
    )
    if is_within(STD_LIMIT * std + RTOL_LIMIT * _rms(stored_B) + noise):
        return Check(name=name, outcome="warning", value=difference, message=f"unless it is rounding, {problem}")
    return Check(name=name, outcome="failed", value=difference, message=problem)


def _score_among_neighbors(reward: Reward, samples: Sequence[Sample], stride: int, batch_size: int) -> torch.Tensor:
    """Return the scores of `samples[::stride]` in the batches of an evaluation, where a prompt's samples meet."""
    indices = range(0, len(samples), stride)
    value_N = torch.full((len(samples),), math.nan)
    for start in sorted({index - index % batch_size for index in indices}):
        batch = slice(start, start + batch_size)
        value_N[batch] = score_in_batches(samples[batch], reward, batch_size=batch_size, max_failed=1.0)
    return value_N[::stride]


def _rms(values_B: torch.Tensor) -> float:
    """Return the root mean square of the values that are not NaN, or 0 if there are none."""
    return float(values_B.double().square().nanmean().nan_to_num().sqrt())
