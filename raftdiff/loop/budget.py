"""How much work a run does. The loop follows these rules, and `raftdiff plan` counts with them."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from raftdiff.config.schema import ImageSize, RunConfig, TrainingConfig
from raftdiff.core.types import RoundReport

NUM_NOISE_DRAWS = 8  # of noise and timesteps for each held-out image, the same for every model
NUM_PROBE_SAMPLES = {"image": 8, "text": 16}  # on which the drift is measured
MIN_STEPS_WITH_DRIFT = 16  # in a round: fewer and larger steps reach the same drift, but gain less (docs/log.md)
NUM_SEARCH_STEPS = 16  # the learning rate has settled once finished rounds have taken this many
MAX_EMPTY_ROUNDS = 2  # the run stops after this many consecutive rounds that select nothing
HELD_OUT_LOSS = "held_out_loss"  # among the training metrics of a round, if supervised training holds out examples


def get_stop_reason(config: RunConfig, reports: Sequence[RoundReport], spent: int) -> str | None:
    """Check the stopping conditions that do not depend on evaluations: empty rounds, overfitting and the budget.

    Args:
        config: the configuration of the run.
        reports: the reports of the base model and of the finished rounds.
        spent: the number of denoiser passes so far, without those of evaluations.

    Returns:
        Why the run stops, or None if it continues.
    """
    latest = reports[1:][-MAX_EMPTY_ROUNDS:]
    if len(latest) == MAX_EMPTY_ROUNDS and not any(report.selected for report in latest):
        return f"{MAX_EMPTY_ROUNDS} rounds in a row selected nothing to train on"
    losses = [report.training[HELD_OUT_LOSS] for report in reports[-2:] if HELD_OUT_LOSS in report.training]
    if config.evaluation.early_stopping and len(losses) == 2 and losses[1] > losses[0]:
        return (
            f"the loss on the held-out examples rose from {losses[0]:.4g} to {losses[1]:.4g}, so the model has begun "
            "to overfit (evaluation.early_stopping)"
        )
    if spent >= (config.budget or math.inf):
        return f"the budget of {config.budget} passes is used up ({spent} passes)"
    return None


class RoundSize(NamedTuple):
    """The training of one round."""

    num_steps: int
    num_rows: int
    """In all batches together."""
    batch_size: int
    """The last batch may be smaller."""


def compute_round_size(config: TrainingConfig, num_examples: int) -> RoundSize:
    """Divide the examples of a round into optimizer steps.

    A round ends after `config.steps` or `config.epochs`, whichever comes first, or after one epoch if neither is set.

    Args:
        config: the training settings.
        num_examples: the number of examples in the round.

    Returns:
        The size of the round. It has no steps and no rows without examples.
    """
    batch_size = config.max_batch_size
    if not num_examples:
        return RoundSize(0, 0, batch_size)
    num_rows = (config.epochs or 1) * num_examples
    if config.steps:
        max_rows = config.steps * batch_size
        num_rows = min(num_rows, max_rows) if config.epochs else max_rows
    elif config.batch_size is None:
        batch_size = min(batch_size, max(1, num_rows // MIN_STEPS_WITH_DRIFT))
    return RoundSize(math.ceil(num_rows / batch_size), num_rows, batch_size)


def list_measured_steps(num_steps: int, earlier_steps: float) -> list[int]:
    """List the steps of a round after which its drift is measured: the last, and 1, 2, 4, ... in the first rounds."""
    if earlier_steps >= NUM_SEARCH_STEPS:
        return [num_steps]
    powers_of_two = [2**exponent for exponent in range((num_steps - 1).bit_length())]
    return [*powers_of_two, num_steps]


def configure_full_size(config: RunConfig) -> RunConfig:
    """Return the settings of the final evaluation at `evaluation.full_size`, which has a folder inside the run's."""
    size = config.evaluation.full_size
    assert size is not None
    batch_size = int(config.sampling.batch_size / count_full_size_ratio(config))  # as many pixels as in training
    sampling = {"sizes": [ImageSize(height=size.height, width=size.width)], "batch_size": max(1, batch_size)}
    evaluation = {"seeds_per_prompt": 1, "guidance_scales": config.evaluation.guidance_scales[:1]}
    changes = {
        "output": str(config.folder),
        "name": config.paths.full_size.name,
        "sampling": config.sampling.model_copy(update=sampling),
        "evaluation": config.evaluation.model_copy(update=evaluation),
    }
    return config.model_copy(update=changes)


def count_full_size_ratio(config: RunConfig) -> float:
    """Return the pixels of an image at `evaluation.full_size` over those in training, or 1 if either is not set."""
    size = config.evaluation.full_size
    trained = config.sampling.sizes[0] if config.sampling.sizes else config.model
    if size is None or trained.height is None or trained.width is None:
        return 1.0
    return size.height * size.width / (trained.height * trained.width)
