"""How much work a run does. The loop follows these rules, and `raftdiff plan` counts with them."""

from __future__ import annotations

import math
from collections.abc import Sequence

from raftdiff.config.schema import ImageSize, RunConfig, TrainingConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.types import RoundReport

NUM_NOISE_DRAWS = 8  # of noise and timesteps for each held-out pair of images, the same for every model
NUM_PROBE_SAMPLES = 8  # on which the drift is measured
NUM_SCREENING_SAMPLES = 16  # held-out images after a round that is not evaluated
MAX_EMPTY_ROUNDS = 2  # the run stops after this many consecutive rounds that select nothing


def get_stop_reason(config: RunConfig, reports: Sequence[RoundReport], spent: int) -> str | None:
    """Check the stopping conditions that do not depend on evaluations: empty rounds and the compute budget.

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
    if spent >= (config.budget or math.inf):
        return f"the budget of {config.budget} passes is used up ({spent} passes)"
    return None


def count_steps_and_rows(config: TrainingConfig, examples: int) -> tuple[int, int]:
    """Count the optimizer steps of a round.

    A round ends after `config.steps` or `config.epochs`, whichever comes first, or after one epoch if neither is set.

    Args:
        config: the training settings.
        examples: the number of examples in the round.

    Returns:
        The number of steps, and the total number of rows in their batches. Both are 0 without examples.
    """
    if not examples:
        return 0, 0
    row_limits = []
    if config.steps:
        row_limits.append(config.steps * config.batch_size)
    if config.epochs:
        row_limits.append(config.epochs * examples)
    num_rows = min(row_limits, default=examples)
    return math.ceil(num_rows / config.batch_size), num_rows


def follows_drift(config: TrainingConfig, algorithm: Algorithm) -> bool:
    """Return whether a run sets its learning rate by the drift of its rounds."""
    return config.learning_rate == "auto" and config.optimizer != "prodigy" and algorithm.target_drift is not None


def screens_rounds(config: RunConfig, algorithm: Algorithm, num_held_out_samples: int) -> bool:
    """Return whether a run checks a few held-out images after each round that is not due for an evaluation."""
    is_image_run = config.model.modality == "image" and not algorithm.is_offline
    is_cheap = num_held_out_samples >= 3 * NUM_SCREENING_SAMPLES
    return config.evaluation.early_stopping and is_image_run and is_cheap


def count_drift_measurements(num_steps: int) -> int:
    """Count the measurements of `DriftController.step` in a round of at least one step."""
    return (num_steps - 1).bit_length() + 1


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
