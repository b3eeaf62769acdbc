"""Sampling and scoring for a loop of your own: the seeds, batches and rewards of a run, without its files."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial

from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, short_repr
from raftdiff.core.fields import PositiveFloat
from raftdiff.core.policy import Policy, Sampler
from raftdiff.core.registry import validate_type
from raftdiff.core.reward import WeightedReward
from raftdiff.core.types import Group, Prompt, Sample
from raftdiff.functional.seeds import choose_round_prompts
from raftdiff.reward_models.requirements import check_each_prompt_has_reward, find_inapplicable
from raftdiff.reward_models.scoring import check_rewards, score_samples
from raftdiff.verdict.validity import check_finite

from .arguments import PromptLike, RewardLike, as_prompts, as_rewards, check_config, check_round
from .generation import GenerateFn, generate_batch, make_held_out_jobs, make_round_jobs, sample_rollouts, split_jobs
from .stored_scores import group_scored_samples

logger = logging.getLogger(__name__)


def sample_candidates(
    policy: Policy, prompts: Sequence[PromptLike], config: RunConfig, round: int, noise_level: float | None = None
) -> list[Sample]:
    """Generate the samples that a round selects from.

    Args:
        policy: the model. Call this inside `Learner.use_ema`.
        prompts: a list of all training prompts, as for `align`. The round takes the next `prompts.per_round` of them.
        config: the settings. Each prompt gets `sampling.samples_per_prompt` samples in `sampling.rollout_steps`.
        round: the round number, from 1. With `config.seed`, it fixes the prompts and the seeds.
        noise_level: the `Algorithm.noise_level` of an algorithm that trains on trajectories.

    Returns:
        The samples with their tensors on the CPU, ordered by prompt.

    Raises:
        ConfigError: `round` is below 1, `prompts` is no list, or a prompt is repeated.
        DataError: a prompt is invalid, or does not fit the model.
        SamplingError: the model generates NaN or infinite values.
    """
    check_config(config)
    check_round(round)
    if noise_level is not None:
        noise_level = validate_type(noise_level, PositiveFloat, "noise_level")
    config = fill_rounds(config)
    chosen = choose_round_prompts(
        as_prompts(prompts, policy), round=round - 1, per_round=config.prompts.per_round, seed=config.seed
    )
    generate = partial(sample_rollouts, policy, config, noise_level)
    samples = _generate(policy, generate, make_round_jobs(config, chosen, round), config)
    check_finite(samples, config, trained_rounds=round - 1)
    return samples


def sample_held_out(policy: Policy, prompts: Sequence[PromptLike], config: RunConfig) -> list[Sample]:
    """Generate the base model's samples for the evaluations between rounds. `Learner` measures its drift on them.

    Args:
        policy: the model. Its adapter is off meanwhile.
        prompts: a list of the held-out prompts, as for `align`.
        config: the settings, with `evaluation.seeds_per_prompt` and `evaluation.num_interim_prompts`.

    Returns:
        The samples with their tensors on the CPU, ordered by prompt, then seed.

    Raises:
        ConfigError, DataError, SamplingError: as in `sample_candidates`.
    """
    check_config(config)
    held_out = as_prompts(prompts, policy)
    config = fill_rounds(config, num_held_out=len(held_out))
    generate = partial(policy.sample, guidance_scale=next(iter(config.evaluation.guidance_scales), None))
    with policy.reference():
        samples = _generate(policy, generate, make_held_out_jobs(config, held_out), config)
    check_finite(samples, config, trained_rounds=0)
    return samples


def _generate(sampler: Sampler, generate: GenerateFn, jobs: Sequence[Sample], config: RunConfig) -> list[Sample]:
    samples: dict[str, Sample] = {}
    for batch in split_jobs(sampler, jobs, config.sampling.batch_size):
        samples |= {sample.id: sample for sample in generate_batch(sampler, generate, batch)}
    return [samples[job.id] for job in jobs]


def score_groups(samples: Sequence[Sample], rewards: Sequence[RewardLike], config: RunConfig) -> list[Group]:
    """Score the samples of a round, and group them by prompt for `Learner.update`.

    Args:
        samples: the samples of one round.
        rewards: Reward objects with or without a weight, or functions `f(images, prompts) -> scores`.
        config: the settings, with `combine` and `max_failed`. Where a run would standardize a reward over all its
            rounds so far, this takes only these samples.

    Returns:
        One group for each prompt. A sample that is invalid or could not be scored has no reward.

    Raises:
        ConfigError: two rewards share a name, no reward has a weight, or a reward scores another modality.
        DataError: no reward applies to one of the prompts.
        ScoringError: a reward failed on more samples than `max_failed` allows.
    """
    check_config(config)
    if not isinstance(samples, Sequence) or not samples or not all(isinstance(sample, Sample) for sample in samples):
        raise ConfigError(f"samples: {short_repr(samples)} is no list of samples; pass those of `sample_candidates`")
    prompts = list({sample.prompt.id: sample.prompt for sample in samples}.values())
    weighted_rewards = as_rewards(rewards, prompts)
    check_rewards(weighted_rewards)
    _check_coverage(weighted_rewards, prompts)
    batch_size = fill_rounds(config).sampling.batch_size
    scored = score_samples(
        samples, weighted_rewards, combine=config.combine, batch_size=batch_size, max_failed=config.max_failed
    )
    return group_scored_samples(scored)


def _check_coverage(rewards: Sequence[WeightedReward], prompts: Sequence[Prompt]) -> None:
    """Check that each prompt has a reward. A reward without prompts only gets a warning: other rounds may have some."""
    requirements = {weighted.reward.name: weighted.reward.requirement for weighted in rewards if weighted.weight}
    check_each_prompt_has_reward(requirements, prompts, "prompts")
    for name, requirement in requirements.items():
        if requirement and find_inapplicable(requirement, prompts).all():
            logger.warning("reward %r needs %s, which no prompt of this round has", name, requirement.description)
