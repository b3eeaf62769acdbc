"""Sampling and scoring for a loop of your own: the seeds, batches and rewards of a run, without its files."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.policy import Policy, Sampler
from raftdiff.core.types import Group, Prompt, Sample
from raftdiff.functional.seeds import choose_round_prompts
from raftdiff.reward_models.scoring import score_samples

from .arguments import RewardLike, as_prompts, as_rewards
from .generation import GenerateFn, generate_batch, make_held_out_jobs, make_round_jobs, sample_rollouts, split_jobs
from .stored_scores import group_scored_samples


def sample_candidates(
    policy: Policy, prompts: Sequence[Prompt | str], config: RunConfig, round: int, noise_level: float | None = None
) -> list[Sample]:
    """Generate the samples that a round selects from.

    Args:
        policy: the model. Call this inside `Learner.use_ema`.
        prompts: all training prompts. The round takes the next `prompts.per_round` of them.
        config: the settings. Each prompt gets `sampling.samples_per_prompt` samples in `sampling.rollout_steps`.
        round: the round number, from 1. With `config.seed`, it fixes the prompts and the seeds.
        noise_level: the `Algorithm.noise_level` of an algorithm that trains on trajectories.

    Returns:
        The samples with their tensors on the CPU, ordered by prompt.
    """
    config = fill_rounds(config)
    chosen = choose_round_prompts(
        as_prompts(prompts), round=round - 1, per_round=config.prompts.per_round, seed=config.seed
    )
    generate = partial(sample_rollouts, policy, config, noise_level)
    return _generate(policy, generate, make_round_jobs(config, chosen, round), config)


def sample_held_out(policy: Policy, prompts: Sequence[Prompt | str], config: RunConfig) -> list[Sample]:
    """Generate the base model's samples for the evaluations between rounds. `Learner` measures its drift on them.

    Args:
        policy: the model. Its adapter is off meanwhile.
        prompts: the held-out prompts.
        config: the settings, with `evaluation.seeds_per_prompt` and `evaluation.num_interim_prompts`.

    Returns:
        The samples with their tensors on the CPU, ordered by prompt, then seed.
    """
    config = fill_rounds(config, num_held_out=len(prompts))
    generate = partial(policy.sample, guidance_scale=next(iter(config.evaluation.guidance_scales), None))
    with policy.reference():
        return _generate(policy, generate, make_held_out_jobs(config, as_prompts(prompts)), config)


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
        ScoringError: a reward failed on more samples than `max_failed` allows.
    """
    batch_size = fill_rounds(config).sampling.batch_size
    scored = score_samples(
        samples, as_rewards(rewards), combine=config.combine, batch_size=batch_size, max_failed=config.max_failed
    )
    return group_scored_samples(scored)
