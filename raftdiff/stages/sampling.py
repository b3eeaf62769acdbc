"""The sample stage of a round: choose its prompts, and generate K samples for each."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import cast

from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.fields import PositiveFloat, PositiveInt
from raftdiff.core.policy import Policy, Sampler
from raftdiff.core.registry import validate_type
from raftdiff.core.reward import WeightedReward
from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import Prompt, Sample
from raftdiff.functional.seeds import choose_round_prompts
from raftdiff.verdict.validity import check_finite

from .arguments import PromptLike, as_history, as_prompts, check_config, check_round
from .context import Context
from .generation import generate_in_memory, generate_missing, make_held_out_jobs, make_round_jobs, sample_rollouts


def sample_candidates(
    policy: Policy,
    prompts: Sequence[PromptLike],
    config: RunConfig,
    round: int,
    noise_level: float | None = None,
    *,
    history: RewardHistory | None = None,
    teacher: Sampler | None = None,
    max_prompts: int | None = None,
    context: Context | None = None,
    rewards: Sequence[WeightedReward] = (),
) -> list[Sample]:
    """Generate the samples that a round selects from.

    Args:
        policy: the model. Call this inside `Learner.use_ema`.
        prompts: a list of all training prompts, as for `align`. The round takes the next `prompts.per_round` of them.
        config: the settings. Each prompt gets `sampling.samples_per_prompt` samples in `sampling.rollout_steps`.
        round: the round number, from 1. With `config.seed`, it fixes the prompts and the seeds.
        noise_level: the `Algorithm.noise_level` of an algorithm that trains on trajectories.
        history: that of the earlier rounds. With it, prompts whose samples have tied skip their next turns.
        teacher: a model that generates the samples instead of the policy.
        max_prompts: to take only the first prompts of the round, as a run does that is short of time.
        context: in a run, its processes, which must all call this, and its store. Stored samples are reused.
        rewards: in a run, its rewards. Those on other machines or devices score while the next batch is generated.

    Returns:
        The samples, ordered by prompt. Their tensors are on the CPU, or with a `context` possibly in its store.

    Raises:
        ConfigError: `round` is below 1, `prompts` is no list, or a prompt is repeated.
        DataError: a prompt is invalid, or does not fit the model.
        SamplingError: the model generates NaN or infinite values.
    """
    check_config(config)
    check_round(round)
    if noise_level is not None:
        noise_level = validate_type(noise_level, PositiveFloat, "noise_level")
    if max_prompts is not None:
        max_prompts = validate_type(max_prompts, PositiveInt, "max_prompts")
    config = fill_rounds(config)
    checked_prompts = as_prompts(prompts, policy) if context is None else cast(Sequence[Prompt], prompts)

    chosen = choose_prompts(checked_prompts, config, round, as_history(history))
    jobs = make_round_jobs(config, chosen[:max_prompts], round)
    sampler = teacher or policy
    generate = partial(sample_rollouts, sampler, config, noise_level)
    if context is None:
        with sampler.prepare_sampling(noise_level):
            samples = generate_in_memory(sampler, generate, jobs, config.sampling.batch_size)
    else:
        with context.stage(round, "sample", len(jobs)):
            samples = generate_missing(
                context, sampler, generate, jobs, context.store, round, rewards=rewards, noise_level=noise_level
            )
    check_finite(samples, config, trained_rounds=0 if teacher else round - 1)
    return samples


def choose_prompts(prompts: Sequence[Prompt], config: RunConfig, round: int, history: RewardHistory) -> list[Prompt]:
    """Choose the prompts of a round, which is numbered from 1."""
    tied_ids = [history.tied_prompts.get(earlier, ()) for earlier in range(1, round)]
    return choose_round_prompts(
        prompts, round=round - 1, per_round=config.prompts.per_round, seed=config.seed, tied_ids=tied_ids
    )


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
        samples = generate_in_memory(policy, generate, make_held_out_jobs(config, held_out), config.sampling.batch_size)
    check_finite(samples, config, trained_rounds=0)
    return samples
