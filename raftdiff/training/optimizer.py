"""The interface of the optimizers: `NaturalGradient` updates the weights once a round, `BatchOptimizer` every batch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext

import torch

from .batches import RoundBatches
from .drift import DriftMeter
from .gradients import GradientComputer
from .step_size import Schedule
from .weights import TrainedWeights

BatchLoop = Callable[[Callable[[int], dict[str, float]]], None]
"""Calls a function with the index of each batch that is left of a round, and collects the metrics that it returns.
The state may be saved between these calls, and the loop may end early."""


class RoundOptimizer(ABC):
    """Turns the gradients of a round's batches into a change of the weights: a direction, then a length."""

    def __init__(self, gradients: GradientComputer, weights: TrainedWeights, meter: DriftMeter):
        self._config = gradients.config
        self._gradients = gradients
        self._weights = weights
        self._meter = meter

    @abstractmethod
    def train_round(
        self, batches: RoundBatches, schedule: Schedule, for_each_batch: BatchLoop, *, resumes: bool
    ) -> dict[str, float]:
        """Train on a round that has examples, or on its rest after `load_state`, and return the round's own metrics."""

    def freeze_untrained(self) -> AbstractContextManager[None]:
        """Return a context manager in which only the weights that this optimizer changes get gradients."""
        return nullcontext()

    @abstractmethod
    def get_tensors(self) -> dict[str, torch.Tensor]:
        """Return the tensors that a checkpoint saves. They may share memory with the optimizer."""

    @abstractmethod
    def get_numbers(self) -> dict[str, float]:
        """Return the numbers that a checkpoint saves."""

    @abstractmethod
    def load_state(self, tensors: Mapping[str, torch.Tensor], numbers: Mapping[str, float]) -> None:
        """Restore both. Raises WeightsError if the tensors are those of another optimizer or adapter."""
