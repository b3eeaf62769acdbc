"""The sample stage of a round: choose its prompts, and generate K samples for each."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from raftdiff.core.errors import DataError
from raftdiff.core.types import Phase, Prompt, Sample
from raftdiff.functional.seeds import choose_round_prompts
from raftdiff.storage.files import RESTORE_HINT
from raftdiff.verdict.validity import check_finite

from .generation import generate_missing, list_stored_jobs, make_round_jobs, sample_rollouts
from .run import RunContext


def choose_prompts(context: RunContext, round: int, tied_ids: Sequence[Sequence[str]]) -> list[Prompt]:
    """Choose the prompts of a round. `tied_ids` has the `RoundReport.tied_prompts` of each finished round, from 1."""
    config = context.config
    return choose_round_prompts(
        context.run.prompts, round=round - 1, per_round=config.prompts.per_round, seed=config.seed, tied_ids=tied_ids
    )


def sample_round(context: RunContext, phase: Phase, prompts: Sequence[Prompt]) -> list[Sample]:
    """Generate the samples of round `phase.sampled_round`, or list them if they are stored already.

    The teacher samples if there is one; otherwise the policy does.

    Returns:
        The samples, ordered by prompt, or an empty list if the algorithm does not sample.

    Raises:
        DataError: the phase reuses the samples of an earlier round, and some of them are missing.
        SamplingError: the model generates NaN or infinite values.
    """
    run = context.run
    store = context.store
    round = phase.sampled_round
    if not run.algorithm.samples:
        return []
    jobs = make_round_jobs(run.config, prompts, round)
    if phase.improve:
        num_stored = len(list_stored_jobs(jobs, store, round, run.accelerator))
        if num_stored < len(jobs):
            raise DataError(
                f"{store.paths.samples} has {num_stored} of the {len(jobs)} samples of round {round}: a shard is "
                "corrupt or missing, or sampling.samples_per_prompt has changed, and the model that generated them has "
                f"since been trained further; set that back, or else {RESTORE_HINT}"
            )

    sampler = run.teacher or run.policy
    generate = partial(sample_rollouts, sampler, run.config, run.algorithm.noise_level)
    with context.stage(round, "sample", len(jobs)):
        samples = generate_missing(context, sampler, generate, jobs, store, round, rewards=run.rewards)
    check_finite(samples, run.config, trained_rounds=0 if run.teacher else round - 1)
    return samples
