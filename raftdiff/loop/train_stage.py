"""The update stage of a round: run the `Learner`, with progress, checkpoints and stop requests."""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from raftdiff.core.reward_history import RewardHistory
from raftdiff.core.types import Evaluation, Example, Group, RoundReport
from raftdiff.functional.objectives import compute_base_moments
from raftdiff.reward_models.scoring import compute_differentiable_reward
from raftdiff.runtime.processes.reductions import any_process
from raftdiff.stages.context import Context
from raftdiff.training.gradients import ImageRewardFn

from . import time_limit
from .blocks import count_rounds_per_checkpoint, ends_block
from .evaluation.held_out_loss import compute_held_out_loss
from .folder.checkpointing import save_checkpoint
from .round_plans import RoundPlan
from .run import Run
from .selection import record_and_mix, select_without_samples
from .stop_conditions import HELD_OUT_LOSS


def update_policy(
    run: Run,
    context: Context,
    plan: RoundPlan,
    groups: Sequence[Group],
    history: RewardHistory,
    reports: Sequence[RoundReport],
) -> tuple[dict[str, float], int]:
    """Call `Learner.update` with the run's progress display, checkpoints, time limit and further examples.

    An algorithm that does not sample has no groups to select from, so its examples go to `Learner.train`.

    Returns:
        The mean metrics of the round, and the number of its examples. With held-out examples, the metrics include
        their loss.

    Raises:
        Interrupted: a process was asked to stop. If each round has a checkpoint, one is saved first.
    """
    learner = run.get_learner(context)
    examples: Sequence[Example] = ()

    def start_training(selected: Sequence[Example]) -> Sequence[Example]:
        nonlocal examples
        examples = selected
        if run.algorithm.samples:
            examples = record_and_mix(run, context, plan, selected)
        num_steps = learner.compute_round_size(len(examples)).num_steps
        context.display.stage(plan.round, "train", num_steps - plan.first_step)
        return examples

    def after_step(step: int, metrics: Mapping[str, float]) -> None:
        is_last = step == learner.compute_round_size(len(examples)).num_steps
        _after_step(run, context, plan.round, reports, step, metrics, is_last=is_last)

    options: dict[str, Any] = {
        "round": plan.round,
        "phase": plan.phase,
        "reward": _make_differentiable_reward(run, reports[0].evaluations[0]),
        "first_step": plan.first_step,
        "after_step": after_step,
        "should_end": partial(time_limit.pause_training_if_late, run, context, plan.round, reports),
    }
    with context.cost_tracker.stage("train"), context.stop.deferred():
        if run.algorithm.samples:
            metrics = learner.update(
                groups, history=history, after_select=start_training, has_log_ratios=True, **options
            )
        else:
            metrics = learner.train(start_training(select_without_samples(run, plan)), **options)
    if run.held_out_data and not run.algorithm.pairs:
        metrics[HELD_OUT_LOSS] = compute_held_out_loss(run, context, plan.round)
    return metrics, len(examples)


def _make_differentiable_reward(run: Run, base: Evaluation) -> ImageRewardFn | None:
    """Return the combined reward on the base model's scale, if the loss backpropagates through it."""
    if not run.algorithm.needs_reward_gradients:
        return None
    moments = compute_base_moments(base, run.reward_weights)
    return partial(
        compute_differentiable_reward, run.rewards, run.config.combine_method, moments, cap=run.algorithm.reward_cap
    )


def _after_step(
    run: Run,
    context: Context,
    round: int,
    reports: Sequence[RoundReport],
    step: int,
    metrics: Mapping[str, float],
    *,
    is_last: bool,
) -> None:
    """Show the progress, save a checkpoint if one is due, and stop if a process was asked to."""
    config = context.config
    save_every = config.training.save_every_steps
    has_checkpoint_each_round = count_rounds_per_checkpoint(config, run.algorithm) == 1
    # An evaluation or previews may follow the last step of a block, and a stop during them must not repeat it.
    is_evaluated = round % config.evaluation.every == 0 or round == config.rounds
    is_block_end = is_last and ends_block(config, run.algorithm, round, is_evaluated) and context.resume_step is None
    context.display.advance(1, metrics)
    # All processes must agree to stop: one that continued alone would wait for the others forever.
    should_stop = any_process(context.accelerator, bool(context.stop))
    if is_block_end or (should_stop and has_checkpoint_each_round) or (save_every and step % save_every == 0):
        save_checkpoint(run, context, round - 1, step, reports)
    if should_stop:
        context.wait_for_everyone()
        if not context.stop:  # only another process received the signal
            context.stop.signum = signal.SIGTERM.value
        context.stop.check()
