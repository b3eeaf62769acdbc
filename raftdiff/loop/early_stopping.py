"""Notice that a run does harm or finds nothing, and go back or stop (docs/recipe.md#when-a-run-does-harm).

Every decision is a function of the reports, so all processes and a resumed run take the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch

from raftdiff.core.types import Evaluation, Phase, RoundReport, Sample
from raftdiff.functional.objectives import compute_base_moments, compute_combined_reward
from raftdiff.functional.verdict import (
    compute_run_verdict,
    compute_verdict,
    describe_harm,
    get_min_diversity,
    lacks_signal,
)
from raftdiff.reward_models.scoring import score_in_batches
from raftdiff.runtime.batches import group_indices
from raftdiff.runtime.cost_tracker import count_training_passes
from raftdiff.runtime.distributed import (
    all_reduce_sum,
)

from .budget import NUM_SCREENING_SAMPLES, get_stop_reason, screens_rounds
from .checkpointing import load_checkpoint, restore_trainer
from .run import Run, Session
from .sampling import make_held_out_jobs

MAX_SETBACKS = 2  # times that a run goes back, before it stops
SETBACK_FACTOR = 0.5  # of the step size, each time


def get_early_stop_reason(run: Run, reports: Sequence[RoundReport]) -> str | None:
    """Return why the run stops after the last of these reports, or None if it continues."""
    settings = run.config.evaluation
    if reason := get_stop_reason(run.config, reports, count_training_passes(reports)):
        return reason
    verdict = compute_run_verdict(settings, reports)
    stop_on_plateau = settings.plateau_rounds is not None and verdict.kind == "plateau"
    stop_on_hacking = settings.on_reward_hacking in ("stop", "rollback") and verdict.alarm
    if stop_on_plateau or stop_on_hacking:
        return verdict.message

    harms = _find_harms(run, reports)
    if reports[-1].round in harms and not (run.can_go_back and len(harms) <= MAX_SETBACKS):
        return f"{harms[reports[-1].round]} (evaluation.early_stopping)"
    if run.can_go_back and lacks_signal(_list_evaluations(reports)):
        return (
            "the reward gives no signal: the model has changed in every round, but its held-out reward has not risen "
            "(evaluation.early_stopping)"
        )
    return None


def recover(session: Session, phase: Phase, reports: Sequence[RoundReport], *, first_step: int) -> Phase:
    """Go back to the best round if the last one did harm. All processes must call this before a round.

    Args:
        session: the run in progress.
        phase: the algorithm's phase of the next round.
        reports: the reports of the base model and of the finished rounds.
        first_step: the step at which the next round resumes. Above 0, the trainer has already gone back.

    Returns:
        The phase, with a smaller step size for each time that the run has gone back.
    """
    run = session.run
    if not run.can_go_back:
        return phase
    harms = _find_harms(run, reports)
    factor = SETBACK_FACTOR ** len(harms)
    last_round = reports[-1].round
    if last_round in harms and first_step == 0:
        evaluated = [report for report in reports if report.evaluations]
        best_round = evaluated[compute_run_verdict(run.config.evaluation, reports).best].round
        restore_trainer(session, load_checkpoint(session, best_round))
        origin = f"round {best_round}" if best_round else "the base model"
        action = f"going back to {origin}, with {factor:g} times the step size"
        run.display.log(f"round {last_round}: {harms[last_round]}; {action}")
    return replace(phase, learning_rate=factor * phase.learning_rate)


def _list_evaluations(reports: Sequence[RoundReport]) -> list[Evaluation]:
    return [report.evaluations[0] for report in reports if report.evaluations]


def _find_harms(run: Run, reports: Sequence[RoundReport]) -> dict[int, str]:
    """Describe each round that did harm, by its number."""
    settings = run.config.evaluation
    if not settings.early_stopping or run.algorithm.is_offline:  # its rewards are only measured
        return {}
    min_diversity = get_min_diversity(settings)
    harms = {}
    for index, report in enumerate(reports[1:], start=1):
        if not report.evaluations:
            continue
        history = _list_evaluations(reports[: index + 1])
        # Going back costs a round, and stopping all that are left. So only a loss against the base model stops a run.
        best = 0
        if run.can_go_back:
            best = compute_verdict(history[:-1], settings.seeds_per_prompt, min_diversity=min_diversity).best
        if harm := describe_harm(history, best, settings.seeds_per_prompt, min_diversity=min_diversity):
            harms[report.round] = harm
    return harms


def screen(session: Session, base: Evaluation) -> bool:
    """Return whether a few held-out samples of the policy score below those of the base model.

    Nothing is stored. All processes must call this, and each generates all samples, as sharded weights require.
    """
    run = session.run
    jobs = make_held_out_jobs(run.config, run.held_out)
    if not screens_rounds(run.config, run.algorithm, len(jobs)):
        return False
    indices = [row * len(jobs) // NUM_SCREENING_SAMPLES for row in range(NUM_SCREENING_SAMPLES)]
    samples: dict[int, Sample] = {}
    with session.cost_tracker.stage("evaluate"):
        for rows in group_indices([jobs[index].size for index in indices], run.config.sampling.batch_size):
            session.stop.check()
            batch = [jobs[indices[row]] for row in rows]
            with run.policy.use_size(batch[0].size):
                prompts = [job.prompt for job in batch]
                seeds = [job.seed for job in batch]
                generated = run.policy.sample(prompts, seeds, guidance_scale=base.guidance_scale)
            samples.update(zip(rows, generated, strict=True))
        ordered = [samples[row] for row in range(len(indices))]
        values = {
            weighted.reward.name: score_in_batches(ordered, weighted.reward, max_failed=None)
            for weighted in run.rewards
        }

    weights = session.reward_weights
    reward_N = compute_combined_reward(values, weights, run.config.combine, compute_base_moments(base, weights))
    gain_N = reward_N - torch.tensor(base.per_sample["reward"])[indices]
    gain = all_reduce_sum(run.accelerator, float(gain_N.nanmean()))
    return not gain >= 0  # NaN if no sample could be scored
