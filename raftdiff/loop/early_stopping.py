"""Decide whether a run continues, goes back or stops (docs/recipe.md#when-a-run-does-harm).

Every decision is a function of its arguments, so all processes and a resumed run take the same.
"""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Literal, NamedTuple

from raftdiff.config.run_commands import format_resume
from raftdiff.config.schema import RunConfig
from raftdiff.core.types import Phase, RoundReport
from raftdiff.functional.objectives import compute_scale
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.stages.context import Context
from raftdiff.verdict.evaluation import HELD_OUT_PAIRS
from raftdiff.verdict.faults import choose_rollback_round, find_fault, find_large_loss
from raftdiff.verdict.history import History, list_ancestors
from raftdiff.verdict.sequential import count_observations
from raftdiff.verdict.verdict import advise_on_trade

from .blocks import count_block_rounds
from .convergence import describe_convergence
from .folder.checkpointing import restore_learner
from .run import Run
from .stop_conditions import get_stop_reason

MAX_SETBACKS = 2  # times that a run goes back, before it stops
SETBACK_FACTOR = 0.5  # each time that a run goes back, it multiplies the step size and divides the KL penalty
MIN_COUNT_TO_ACT = 8  # evaluation prompts, the least that a run holds out. Fewer are too little evidence
NO_SIGNAL_PATIENCE = 3  # evaluations
NO_SIGNAL = "the reward gives no signal: its held-out evaluations exclude a useful gain in the remaining rounds"
ALREADY_MET = "every sample earns the reward, so there is nothing to learn"


class Decision(NamedTuple):
    """What a run does after a round."""

    action: Literal["continue", "go back", "stop"]
    reason: str = ""
    """A clause for the user."""
    advice: str = ""
    """A sentence on how to overrule the decision, if a setting does that."""
    round: int = 0
    """The round to go back to; 0 is the base model."""


def decide(config: RunConfig, reports: Sequence[RoundReport], saved_rounds: Container[int]) -> Decision:
    """Decide what a run does after the last of these reports. Rounds that it has undone do not count.

    It can go back only to `saved_rounds`, those with a checkpoint. The base model has none if the run began without
    early stopping.
    """
    if reason := get_stop_reason(config, reports, count_training_passes(reports)):
        return Decision("stop", reason)

    decision = _judge_evaluations(config, reports, saved_rounds)
    has_round_to_export = decision.action == "continue" or decision.round > 0  # else a milder start may find one
    if has_round_to_export and (reason := describe_convergence(config, reports)):
        command = format_resume(config, rounds=2 * reports[-1].round)
        return Decision("stop", f"{reason}; to train on regardless: {command}")
    return decision


def _judge_evaluations(config: RunConfig, reports: Sequence[RoundReport], saved_rounds: Container[int]) -> Decision:
    """Go back or stop if the last round has an evaluation that shows harm, or that rules out a gain."""
    last_round = reports[-1].round
    history = History.from_reports(config, reports).until(last_round)
    has_enough_prompts = count_observations(history.num_scored_prompts, history.seeds_per_prompt) >= MIN_COUNT_TO_ACT
    if not config.evaluation.early_stopping or last_round not in history.rounds or not has_enough_prompts:
        return Decision("continue")

    best_round = choose_rollback_round(history)
    if harm := _describe_harm(history, last_round, best_round):
        reason, advice = harm
        if best_round in saved_rounds and _count_setbacks(reports) < MAX_SETBACKS:
            return Decision("go back", reason, advice, best_round)
        return Decision("stop", f"{reason} (evaluation.early_stopping)")
    if _lacks_signal(history, num_rounds_left=config.rounds - last_round):
        reason = ALREADY_MET if history.is_objective_met(last_round) else NO_SIGNAL
        return Decision("stop", f"{reason} (evaluation.early_stopping)")
    return Decision("continue")


def _describe_harm(history: History, round: int, best_round: int) -> tuple[str, str] | None:
    """Return a reason and advice if a round has a fault, or has clearly lowered the objective or a reward."""
    if fault := find_fault(history, round):
        return f"the model is {fault.kind}: {fault.reason}", advise_on_trade(history.config, fault)
    gain = history.compare(history.objective, round, best_round)
    if gain.high < 0:
        objective = "the accuracy on held-out pairs" if history.objective == HELD_OUT_PAIRS else "the held-out reward"
        other = "that of the best round" if best_round else "the base model's"
        return f"{objective} is {-gain.mean:.3g} below {other}", ""
    if loss := find_large_loss(history, round):  # without even a gain in return
        return loss.reason, advise_on_trade(history.config, loss)
    return None


def _lacks_signal(history: History, num_rounds_left: int) -> bool:
    """Return whether several evaluations have found no gain, and exclude a useful one by the end of the run."""
    if history.base.is_offline or len(history.rounds) < NO_SIGNAL_PATIENCE:
        return False
    if any(history.evaluations[round].gains["reward"].low > 0 for round in history.rounds):
        return False
    if any(history.list_new_successes(round) for round in history.rounds):
        return False
    if history.useful_gain == 0:  # successes can be too rare for an evaluation, so no sample at all may have had one
        has_varied = not all(moments.is_constant for moments in history.reports[-1].moments.values())
        return not has_varied and all(history.compare("reward", round).mean == 0 for round in history.rounds)
    num_trained = len(history.reports) - 1
    highest_pace = history.compare("reward", history.rounds[-1]).high / num_trained
    return highest_pace * (num_trained + num_rounds_left) < history.useful_gain


def _count_setbacks(reports: Sequence[RoundReport]) -> int:
    return sum(report.phase.undone_rounds > 0 for report in reports)


def compute_next_phase(run: Run, reports: Sequence[RoundReport], decision: Decision) -> Phase:
    """Return the algorithm's phase in the next round, which is milder for each time that the run has gone back."""
    last_round = reports[-1].round
    num_setbacks = _count_setbacks(reports)
    origin = decision.round if decision.action == "go back" else last_round
    phase = run.algorithm.phase(last_round + 1, list_ancestors(reports[: origin + 1]))
    if decision.action == "go back":
        num_setbacks += 1
        phase = Phase(sampled_round=last_round + 1, state=phase.state)  # earlier samples did the harm, or are deleted
    factor = SETBACK_FACTOR**num_setbacks
    return replace(phase, lr_scale=factor * phase.lr_scale, kl_scale=1 / factor, undone_rounds=last_round - origin)


def go_back(run: Run, context: Context, decision: Decision, phase: Phase) -> None:
    """Restore the round of a decision, before the round with this phase. All processes must call this."""
    restore_learner(run, context, run.checkpoints.load(decision.round))
    origin = f"round {decision.round}" if decision.round else "the base model"
    action = f"going back to {origin}, with {phase.lr_scale:g} times the step size"
    context.display.log(f"round {phase.sampled_round - 1}: {decision.reason}; {action}")
    if decision.advice:
        context.display.log(decision.advice)


def have_scores_fallen(run: Run, reports: Sequence[RoundReport]) -> bool:
    """Return whether a block of rounds has ended whose own samples scored clearly below those of the earlier rounds.

    That costs no pass, but is only a hint at harm, because each round has other prompts.
    """
    num_rounds = count_block_rounds(run.config)
    if not run.config.evaluation.early_stopping or run.algorithm.trains_on == "data" or reports[-1].round % num_rounds:
        return False
    base = reports[0].evaluations[0]
    # An algorithm that does not sample generates and scores its images in its loss.
    means = [report.rewards if run.algorithm.samples else report.training for report in list_ancestors(reports)[1:]]
    rewards = [mean.get("reward", math.nan) for mean in means]
    earlier = [reward for reward in rewards[:-num_rounds] if not math.isnan(reward)]
    latest = [reward for reward in rewards[-num_rounds:] if not math.isnan(reward)]
    if not earlier or not latest:
        return False
    num_prompts = min(len(run.prompts), run.config.prompts.per_round or math.inf)
    count_per_round = run.config.sampling.samples_per_prompt if num_prompts == 1 else num_prompts
    standard_error = compute_scale(base.per_sample["reward"]).deviation / math.sqrt(len(latest) * count_per_round)
    return fmean(latest) < fmean(earlier) - 2 * standard_error
