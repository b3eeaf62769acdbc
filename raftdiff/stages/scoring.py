"""Score samples with rewards, and combine the rewards into the one that selection ranks by.

A failure is never treated as a score. A sample on which a reward failed has no value for that reward, and no combined
reward if the reward has a weight. A reward that does not apply to a prompt is left out of its combined reward.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import nullcontext

import torch

from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import RunConfig
from raftdiff.core.class_reward import has_targets
from raftdiff.core.errors import ConfigError, short_repr
from raftdiff.core.reward import WeightedReward
from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import Group, Phase, Prompt, Sample
from raftdiff.functional.objectives import RewardCombination, combine_rewards, update_moments
from raftdiff.reward_models.requirements import check_each_prompt_has_reward, find_inapplicable
from raftdiff.reward_models.scoring import check_rewards, compute_scores, mask_inapplicable

from .arguments import RewardLike, as_history, as_rewards, check_config
from .context import Context
from .reward_values import compute_reward_values
from .stored_scores import group_scored_samples

logger = logging.getLogger(__name__)

DATA_ROUND = 0  # under which the scores of the user's data are stored, so that they are computed once per run


def score_groups(
    samples: Sequence[Sample],
    rewards: Sequence[RewardLike],
    config: RunConfig,
    *,
    history: RewardHistory | None = None,
    phase: Phase | None = None,
    data: Sequence[Sample] = (),
    context: Context | None = None,
) -> list[Group]:
    """Score the samples of a round, and group them by prompt for `Learner.update`.

    Args:
        samples: the samples of one round.
        rewards: Reward objects with or without a weight, or functions `f(images, prompts) -> scores`.
        config: the settings, with `combine` and `max_failed`.
        history: that of the earlier rounds, to which this adds the moments of these scores. All methods of `combine`
            but `sum` and `standardized` standardize with them. Without it, they take only these samples.
        phase: as for `Learner.update`. Samples that an earlier round has selected from are not added to `history`.
        data: your own samples, which join the groups, but not `history`.
        context: in a run, its processes, which must all call this, and its store. Stored scores are reused. It needs
            a `phase`.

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
    if context is not None and phase is None:
        raise ConfigError("score_groups(): `context` stores the scores by round, so pass a `phase`")
    config = fill_rounds(config)
    history = as_history(history)
    phase = phase or Phase(sampled_round=1)
    prompts = list({sample.prompt.id: sample.prompt for sample in samples}.values())
    weighted_rewards = as_rewards(rewards, prompts)
    weights = check_rewards(weighted_rewards)
    history.counts_shares = any(weighted.weight and has_targets(weighted.reward) for weighted in weighted_rewards)
    if context is None:  # `build` has checked all prompts of a run
        _check_coverage(weighted_rewards, prompts)

    def score(samples: Sequence[Sample], round: int) -> dict[str, torch.Tensor]:
        if context is not None:
            return compute_reward_values(context, samples, weighted_rewards, context.store, round)
        batch_size = config.sampling.batch_size
        return compute_scores(samples, weighted_rewards, batch_size=batch_size, max_failed=config.max_failed)

    candidates = [*samples, *data]
    with context.stage(phase.sampled_round, "score", len(candidates) * len(weights)) if context else nullcontext():
        values = score(samples, phase.sampled_round)
        warn_constant_rewards(values, weights)
        if not phase.improve:
            history.moments = update_moments(history.moments, values)
        if data:
            data_values = score(data, DATA_ROUND)
            values = {name: torch.cat([value_N, data_values[name]]) for name, value_N in values.items()}
        inapplicable = mask_inapplicable(candidates, weighted_rewards)
        _warn_if_no_reward_applies(inapplicable, weights)
        combination = RewardCombination(weights=weights, method=config.combine_method, moments=history.moments)
        return group_scored_samples(combine_rewards(candidates, values, combination, inapplicable))


def _check_coverage(rewards: Sequence[WeightedReward], prompts: Sequence[Prompt]) -> None:
    """Check that each prompt has a reward. A reward without prompts only gets a warning: other rounds may have some."""
    requirements = {weighted.reward.name: weighted.reward.requirement for weighted in rewards if weighted.weight}
    check_each_prompt_has_reward(requirements, prompts, "prompts")
    for name, requirement in requirements.items():
        if requirement and find_inapplicable(requirement, prompts).all():
            logger.warning("reward %r needs %s, which no prompt of this round has", name, requirement.description)


def _warn_if_no_reward_applies(inapplicable: Mapping[str, torch.Tensor], weights: Mapping[str, float]) -> None:
    """Warn about samples without a reward. `build` cannot check the prompts of the user's data."""
    has_no_reward_N = torch.stack([mask_N for name, mask_N in inapplicable.items() if weights[name]]).all(0)
    if has_no_reward_N.any():
        logger.warning(
            "no reward applies to the prompts of %d of the round's %d samples; they are ignored",
            int(has_no_reward_N.sum()),
            len(has_no_reward_N),
        )


def warn_constant_rewards(values: Mapping[str, torch.Tensor], weights: Mapping[str, float]) -> None:
    """Warn about each reward with a weight whose values in a round, [N] with NaN for missing ones, are all equal."""
    for name, value_N in values.items():
        present_N = value_N[~value_N.isnan()]
        if weights[name] and len(present_N) > 1 and present_N.min() == present_N.max():
            logger.warning(
                "reward %r is %g for all %d scored samples of the round, so it cannot rank them",
                name,
                present_N[0],
                len(present_N),
            )
