"""Sample a round with `sampling.pruning`: finish only the candidates whose drafts or previews score best."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from raftdiff.config.schema import PruningStage
from raftdiff.core.types import Phase, Prompt, Sample, ScheduleEstimate
from raftdiff.functional.validity import check_finite
from raftdiff.runtime.sharding import should_shard

from . import calibration, sampling
from .run import Run, Session
from .scoring import make_rank_fn

MAX_BATCHES_PER_SHARD = 4  # of candidates, before the first are pruned


def sample_round(
    session: Session, phase: Phase, prompts: Sequence[Prompt]
) -> tuple[list[Sample], tuple[ScheduleEstimate, ...]]:
    """Choose a pruning schedule, and do what `sampling.sample_round` does with it.

    Returns:
        The samples, pruned ones included, and the estimates for `RoundReport.schedules`.
    """
    schedule, estimates = calibration.choose_pruning(session, phase, prompts)
    if not schedule:
        return sampling.sample_round(session, phase, prompts), estimates

    run = session.run
    round = phase.sampled_round
    sampler = run.teacher or run.policy
    generate = partial(
        sampler.sample_best,
        pruning=schedule,
        rank=make_rank_fn(run),
        pairs=run.algorithm.needs_losers,
        keep_previews=run.algorithm.needs_previews,
    )
    jobs = sampling.make_round_jobs(run.config, prompts, round)
    shard_size = _count_prompts_per_shard(run, schedule) * run.config.sampling.samples_per_prompt
    with session.stage(round, "sample", len(jobs)):
        samples = sampling.generate_missing(
            run,
            sampler,
            generate,
            jobs,
            session.store,
            round,
            stop=session.stop,
            rewards=run.rewards,
            shard_size=shard_size,
        )
    check_finite(samples, run.config, trained_rounds=0 if run.teacher else round - 1)
    return samples, estimates


def _count_prompts_per_shard(run: Run, schedule: Sequence[PruningStage]) -> int:
    """Take enough prompts for their remaining candidates to fill a batch."""
    if should_shard(run.accelerator):  # every process must join every pass, so no batch may be shorter
        return 1
    settings = run.config.sampling
    prompts_to_fill_batch = settings.batch_size // schedule[-1].keep
    max_prompts = MAX_BATCHES_PER_SHARD * settings.batch_size // settings.samples_per_prompt
    return max(1, min(prompts_to_fill_batch, max_prompts))
