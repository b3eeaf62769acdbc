"""Decide before each round whether it takes place, from which weights, and on how many prompts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from raftdiff.core.errors import DataError
from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import Phase, Prompt, RoundReport
from raftdiff.stages.context import Context
from raftdiff.stages.generation import list_stored_jobs, make_round_jobs
from raftdiff.stages.sampling import choose_prompts
from raftdiff.storage.file_errors import RESTORE_HINT

from . import early_stopping, time_limit
from .run import Run


@dataclass(frozen=True, kw_only=True)
class RoundPlan:
    """What a run does in one round."""

    round: int
    phase: Phase
    prompts: Sequence[Prompt]
    """The prompts that `sample_candidates` chooses, or as many of the first ones as there is time for."""
    first_step: int
    """The optimizer step that training resumes at."""


def plan_rounds(run: Run, context: Context, reports: Sequence[RoundReport], first_step: int) -> Iterator[RoundPlan]:
    """Yield the remaining rounds until there is a reason to stop, and go back after harm. All processes must call this.

    The caller appends the report of each round to `reports`, before it asks for the next round.

    Raises:
        DataError: a round reuses the samples of an earlier one, and some of them are missing.
    """
    first_round = reports[-1].round + 1
    for round in range(first_round, run.config.rounds + 1):
        decision = early_stopping.decide(run.config, reports, run.checkpoints.list_rounds())
        if round > first_round:  # each command makes progress
            decision = time_limit.stop_if_late(run, reports, decision)
        if decision.action == "stop":
            context.display.log(f"stopped after round {round - 1}: {decision.reason}")
            return
        phase = early_stopping.compute_next_phase(run, reports, decision)
        if decision.action == "go back" and first_step == 0:  # a round that resumes has gone back already
            early_stopping.go_back(run, context, decision, phase)
        prompts = choose_prompts(run.prompts, run.config, phase.sampled_round, RewardHistory.from_reports(reports))
        if round == first_round:
            prompts = time_limit.limit_prompts(run, context, phase, prompts, reports)
        if phase.improve and run.algorithm.samples:
            _check_samples_are_stored(context, prompts, phase.sampled_round)

        yield RoundPlan(round=round, phase=phase, prompts=prompts, first_step=first_step)

        if context.resume_step is not None:
            context.display.log(f"the time limit has cut round {round} short; complete it with {run.resume_hint}")
            return
        first_step = 0


def _check_samples_are_stored(context: Context, prompts: Sequence[Prompt], round: int) -> None:
    jobs = make_round_jobs(context.config, prompts, round)
    num_stored = len(list_stored_jobs(context, jobs, context.store, round))
    if num_stored < len(jobs):
        raise DataError(
            f"{context.paths.samples} has {num_stored} of the {len(jobs)} samples of round {round}: a shard is "
            "corrupt or missing, or sampling.samples_per_prompt has changed, and the model that generated them has "
            f"since been trained further; set that back, or else {RESTORE_HINT}"
        )
