"""The train stage of a round: run the `Learner`, with progress, checkpoints and stop requests."""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from functools import partial

from raftdiff.core.types import Example, Group, Phase, RoundReport
from raftdiff.functional.objectives import compute_base_moments
from raftdiff.reward_models.scoring import compute_differentiable_reward
from raftdiff.runtime.distributed import any_process

from . import time_limit
from .budget import HELD_OUT_LOSS, count_rounds_per_checkpoint
from .evaluation.held_out_loss import compute_held_out_loss
from .folder.checkpointing import save_checkpoint
from .run import RunContext


def train_round(
    context: RunContext,
    round: int,
    phase: Phase,
    groups: Sequence[Group],
    examples: Sequence[Example],
    reports: Sequence[RoundReport],
    *,
    first_step: int,
) -> dict[str, float]:
    """Take the optimizer steps of a round, with a checkpoint every `training.save_every_steps`.

    Returns:
        The mean metrics of the round. See `Learner.train`. With held-out examples, also their loss.

    Raises:
        Interrupted: a process was asked to stop. If each round has a checkpoint, one is saved first.
    """
    run = context.run
    save_every = run.config.training.save_every_steps
    # A checkpoint within a round needs the one from its start, in case the round must be repeated.
    has_checkpoint_each_round = count_rounds_per_checkpoint(run.config, run.algorithm) == 1

    def after_step(step: int, metrics: Mapping[str, float]) -> None:
        run.display.advance(1, metrics)
        # All processes must agree to stop: one that continued alone would wait for the others forever.
        should_stop = any_process(run.accelerator, bool(context.stop))
        if (should_stop and has_checkpoint_each_round) or (save_every and step % save_every == 0):
            save_checkpoint(context, round - 1, step, reports)
        if should_stop:
            context.wait_for_everyone()
            if not context.stop:  # only another process received the signal
                context.stop.signum = signal.SIGTERM.value
            context.stop.check()

    reward = None
    if run.algorithm.needs_reward_gradients:
        base_moments = compute_base_moments(reports[0].evaluations[0], context.run.reward_weights)
        reward = partial(compute_differentiable_reward, run.rewards, run.config.combine, base_moments)
        reward = partial(reward, cap=run.algorithm.reward_cap)
    num_steps = context.learner.compute_round_size(len(examples)).num_steps
    with context.stage(round, "train", num_steps - first_step), context.stop.deferred():
        metrics = context.learner.train(
            examples,
            round=round,
            phase=phase,
            groups=groups,
            reward=reward,
            first_step=first_step,
            after_step=after_step,
            should_end=partial(time_limit.pause_training_if_late, context, round, reports),
        )
    if run.held_out_data and not run.algorithm.pairs:
        metrics[HELD_OUT_LOSS] = compute_held_out_loss(context, round)
    return metrics
