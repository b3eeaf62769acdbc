"""How the examples of a round are divided into optimizer steps."""

from __future__ import annotations

import math
from fractions import Fraction
from typing import NamedTuple

from raftdiff.config.schema import TrainingConfig
from raftdiff.core.algorithm import Algorithm

# Fewer and larger steps reach the same drift, but gain less: on CIFAR-10, -0.03 with 4 and +0.85 with 16.
MIN_ROUND_STEPS = 16
MIN_STEPS_ON_IMAGE_PAIRS = 4  # their rounds are small, and each batch should still fill several GPUs


class RoundSize(NamedTuple):
    """The training of one round."""

    num_steps: int
    num_rows: int
    """In all batches together."""
    batch_size: int | Fraction
    """The last batch may be smaller. With a fraction, the sizes of the batches differ by one."""


def get_min_steps(algorithm: Algorithm, modality: str) -> int:
    """Return the number of optimizer steps that a round should at least have."""
    return MIN_STEPS_ON_IMAGE_PAIRS if modality == "image" and algorithm.trains_on_pairs else MIN_ROUND_STEPS


def compute_round_size(config: TrainingConfig, num_examples: int, min_steps: int) -> RoundSize:
    """Divide the examples of a round into optimizer steps.

    A round ends after `config.steps` or `config.epochs`, whichever comes first, or after one epoch if neither is set.
    Unless the settings fix the batches, they shrink to reach `min_steps`. Without examples, there are no steps.
    """
    batch_size: int | Fraction = config.max_batch_size
    if not num_examples:
        return RoundSize(0, 0, batch_size)
    num_rows = (config.epochs or 1) * num_examples
    if config.steps:
        max_rows = config.steps * config.max_batch_size
        num_rows = min(num_rows, max_rows) if config.epochs else max_rows
    elif config.batch_size is None:
        num_steps = max(math.ceil(num_rows / batch_size), min(num_rows, min_steps))
        batch_size = Fraction(num_rows, num_steps)
    return RoundSize(math.ceil(num_rows / batch_size), num_rows, batch_size)
