"""The interface of the optimizers: `NaturalGradient` updates the weights once a round, `BatchOptimizer` every batch."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping

import torch

from .batches import RoundBatches
from .drift import DriftMeter
from .gradients import GradientComputer
from .step_size import Schedule
from .weights import TrainedWeights


class RoundOptimizer(ABC):
    """Turns the gradients of a round's batches into a change of the weights: a direction, then a length.

    A round without examples makes none of these calls.
    """

    def __init__(self, gradients: GradientComputer, weights: TrainedWeights, meter: DriftMeter):
        self._config = gradients.config
        self._gradients = gradients
        self._weights = weights
        self._meter = meter

    @abstractmethod
    def start_round(self, batches: RoundBatches, *, resumes: bool) -> None:
        """Prepare a new round, or one that resumes after `load_state`."""

    @abstractmethod
    def train_batch(self, batches: RoundBatches, index: int, schedule: Schedule) -> dict[str, float]:
        """Compute the gradient of a batch, use it if it is finite, and return the metrics of the batch."""

    @abstractmethod
    def end_round(self, batches: RoundBatches, schedule: Schedule) -> dict[str, float]:
        """Finish the round, possibly before its last batch, and return the metrics of the whole round."""

    @abstractmethod
    def get_tensors(self) -> dict[str, torch.Tensor]:
        """Return the tensors that a checkpoint saves. They may share memory with the optimizer."""

    @abstractmethod
    def get_numbers(self) -> dict[str, float]:
        """Return the numbers that a checkpoint saves."""

    @abstractmethod
    def load_state(self, tensors: Mapping[str, torch.Tensor], numbers: Mapping[str, float]) -> None:
        """Restore both. Raises WeightsError if the tensors are those of another optimizer or adapter."""
