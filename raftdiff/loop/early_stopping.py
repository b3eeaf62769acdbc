"""Notice that a run does harm or finds nothing, and go back or stop (docs/recipe.md#when-a-run-does-harm).

Every decision is a function of the reports, so all processes and a resumed run take the same.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from raftdiff.core.types import Phase, RoundReport
from raftdiff.functional.evaluation import HELD_OUT_PAIRS, count_samples
from raftdiff.functional.history import History
from raftdiff.functional.objectives import compute_scale
from raftdiff.functional.verdict import find_fault, list_best_rounds, may_gain
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.storage.checkpoints import CheckpointManager

from .budget import count_block_rounds, get_stop_reason
from .checkpointing import restore_trainer
from .run import Run, Session
from .step_size import SETBACK_FACTOR

MAX_SETBACKS = 2  # times that a run goes back, before it stops
MIN_COUNT_TO_ACT = 12  # evaluation prompts; fewer are too little evidence to give up training for
NO_SIGNAL_PATIENCE = 3  # evaluations


class Harm(NamedTuple):
    """What a round did wrong."""

    reason: str
    """A clause for the user."""
    best_round: int
    """The round to go back to; 0 is the base model."""


def get_early_stop_reason(run: Run, reports: Sequence[RoundReport]) -> str | None:
    """Return why the run stops after the last of these reports, or None if it continues."""
    if reason := get_stop_reason(run.config, reports, count_training_passes(reports)):
        return reason
    history = History.from_reports(run.config, reports)
    if not history.rounds:
        return None

    harms = _find_harms(run, reports)
    if harm := harms.get(reports[-1].round):
        # The base model has no checkpoint if the run began without early stopping, or with a fixed rate up to 0.4.0.
        has_checkpoint = CheckpointManager(run.config.paths.checkpoints).path(harm.best_round).exists()
        if len(harms) > MAX_SETBACKS or not has_checkpoint:
            return f"{harm.reason} (evaluation.early_stopping)"
    if run.config.evaluation.early_stopping and run.algorithm.trains_on != "data" and _lacks_signal(history):
        return (
            "the reward gives no signal: its held-out evaluations exclude a useful gain in the remaining rounds "
            "(evaluation.early_stopping)"
        )
    return None


def start_round(session: Session, round: int, reports: Sequence[RoundReport], *, first_step: int) -> Phase:
    """Go back to the best round if the last one did harm. All processes must call this before a round.

    Args:
        session: the run in progress.
        round: the round that starts.
        reports: the reports of the base model and of the finished rounds.
        first_step: the step at which the round resumes. Above 0, the trainer has already gone back.

    Returns:
        The algorithm's phase, with a smaller step size for each time that the run has gone back.
    """
    run = session.run
    harms = _find_harms(run, reports)
    factor = SETBACK_FACTOR ** len(harms)
    phase = run.algorithm.phase(round, _list_ancestors(reports, harms))
    if harm := harms.get(reports[-1].round):
        phase = Phase(sampled_round=round, state=phase.state)  # earlier samples did the harm, or have been deleted
        if first_step == 0:
            restore_trainer(session, session.checkpoints.load(harm.best_round))
            origin = f"round {harm.best_round}" if harm.best_round else "the base model"
            action = f"going back to {origin}, with {factor:g} times the step size"
            run.display.log(f"round {reports[-1].round}: {harm.reason}; {action}")
    return replace(phase, lr_scale=factor * phase.lr_scale)


def _list_ancestors(reports: Sequence[RoundReport], harms: Mapping[int, Harm]) -> list[RoundReport]:
    """Return the reports without those of the rounds that going back has undone."""
    ancestors: list[RoundReport] = []
    for report in reports:
        ancestors.append(report)
        if harm := harms.get(report.round):
            ancestors = [ancestor for ancestor in ancestors if ancestor.round <= harm.best_round]
    return ancestors


def _find_harms(run: Run, reports: Sequence[RoundReport]) -> dict[int, Harm]:
    """Find the rounds that broke the model or significantly lowered its objective."""
    history = History.from_reports(run.config, reports)
    if not run.config.evaluation.early_stopping or _count_observations(history) < MIN_COUNT_TO_ACT:
        return {}
    harms = {}
    best_rounds = list_best_rounds(history)
    for round, best_round in zip(history.rounds, best_rounds[:-1], strict=True):
        fault = find_fault(history, round)
        gain = history.until(round).compare(history.objective, round, best_round)
        if fault and fault.kind != "over-optimized":  # which only warns, and is not exported
            harms[round] = Harm(f"the model is {fault.kind}: {fault.reason}", best_round)
        elif gain.high < 0:
            other = "that of the best round" if best_round else "the base model's"
            harms[round] = Harm(f"{_name_objective(history)} is {-gain.mean:.3g} below {other}", best_round)
    return harms


def _count_observations(history: History) -> int:
    """Count the evaluation prompts, or the seeds of the only one."""
    num_samples = count_samples(history.base)
    num_prompts = num_samples // history.config.evaluation.seeds_per_prompt
    return num_samples if num_prompts == 1 else num_prompts


def _name_objective(history: History) -> str:
    return "the accuracy on held-out pairs" if history.objective == HELD_OUT_PAIRS else "the held-out reward"


def _lacks_signal(history: History) -> bool:
    """Return whether several evaluations have found no gain, and exclude a useful one by the end of the run."""
    if len(history.rounds) < NO_SIGNAL_PATIENCE or _count_observations(history) < MIN_COUNT_TO_ACT:
        return False
    if any(history.evaluations[round].gains["reward"].low > 0 for round in history.rounds):
        return False
    return not may_gain(history, by_round=history.config.rounds)


def have_scores_fallen(session: Session, reports: Sequence[RoundReport]) -> bool:
    """Return whether a block of rounds has ended whose own samples scored clearly below those of the earlier rounds.

    That costs no pass, but is only a hint at harm, because each round has other prompts.
    """
    run = session.run
    num_rounds = count_block_rounds(run.config)
    if not run.config.evaluation.early_stopping or run.algorithm.trains_on == "data" or reports[-1].round % num_rounds:
        return False
    base = reports[0].evaluations[0]
    # An algorithm that does not sample generates and scores its images in its loss.
    means = [report.rewards if run.algorithm.samples else report.training for report in reports[1:]]
    rewards = [mean.get("reward", math.nan) for mean in means]
    earlier = [reward for reward in rewards[:-num_rounds] if not math.isnan(reward)]
    latest = [reward for reward in rewards[-num_rounds:] if not math.isnan(reward)]
    if not earlier or not latest:
        return False
    num_prompts = min(len(run.prompts), run.config.prompts.per_round or math.inf)
    count_per_round = run.config.sampling.samples_per_prompt if num_prompts == 1 else num_prompts
    standard_error = compute_scale(base.per_sample["reward"]).deviation / math.sqrt(len(latest) * count_per_round)
    return fmean(latest) < fmean(earlier) - 2 * standard_error
