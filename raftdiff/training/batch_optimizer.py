"""A step of AdamW, or of another torch optimizer, after each batch (docs/recipe.md#adamw)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from functools import partial

import torch

from raftdiff.config.recipes import TARGET_DRIFTS
from raftdiff.runtime.devices.optimizer import (
    build_optimizer,
    get_initial_learning_rate,
    get_optimizer_tensors,
    load_optimizer_tensors,
)

from .batches import RoundBatches
from .drift import DriftMeter
from .gradients import GradientComputer, is_finite
from .line_search import choose_length, search_line
from .optimizer import BatchLoop, RoundOptimizer
from .step_size import MAX_SETTLED_GROWTH, NUM_NOISE_BANDS, DriftController, Schedule, rescales_rounds
from .weights import TrainedWeights

MAX_UPDATE_SCALE = 2.0  # a round's change of the weights is extended by at most this factor


class BatchOptimizer(RoundOptimizer):
    """Takes a step for each batch, at the learning rate of the settings or at one that follows the drift."""

    def __init__(self, gradients: GradientComputer, weights: TrainedWeights, meter: DriftMeter):
        super().__init__(gradients, weights, meter)
        policy = gradients.policy
        encoder_parameters = policy.text_encoder_parameters()  # the last of all parameters
        model_parameters = weights.parameters[: len(weights.parameters) - len(encoder_parameters)]
        groups = [group for group in (model_parameters, encoder_parameters) if group]
        self.torch_optimizer = build_optimizer(groups, self._config)
        self._target_drift = self._config.target_drift or TARGET_DRIFTS[policy.modality]
        self._controller = DriftController(MAX_SETTLED_GROWTH[policy.modality]) if self._config.follows_drift else None

    def train_round(
        self, batches: RoundBatches, schedule: Schedule, for_each_batch: BatchLoop, *, resumes: bool
    ) -> dict[str, float]:
        """Take a step for each batch. See `RoundOptimizer.train_round`."""
        algorithm = self._gradients.algorithm
        needs_old_weights = algorithm.baseline or algorithm.needs_log_ratio or self._controller is not None
        if needs_old_weights and (not resumes or self._weights.old is None):
            self._weights.keep_old()
        if self._controller is not None:
            self._meter.start_round()
        for_each_batch(partial(self._take_step, batches, schedule))
        self._weights.old = None
        return {"step_scale": schedule.get_scale()} | ({"drift": self._controller.drift} if self._controller else {})

    def _take_step(self, batches: RoundBatches, schedule: Schedule, index: int) -> dict[str, float]:
        rate = self._set_learning_rates(schedule.get_scale(index / len(batches)) * self._warmup_scale, len(batches))
        low = self._weights.num_updates % NUM_NOISE_BANDS / NUM_NOISE_BANDS  # the bands take turns
        band = (low, low + 1 / NUM_NOISE_BANDS)
        metrics = self._gradients.compute_batch(batches[index], batches.round, index, band=band, updates=index)
        if is_finite(metrics):
            if self._config.timesteps == "balanced":
                self._normalize_gradients(metrics["gradient_norm"])
            self.torch_optimizer.step()
            self._weights.num_updates += 1
            self._weights.update_average()
        self._gradients.zero_grad()
        if self._controller is not None:
            metrics["drift"] = self._follow_drift(self._controller, index + 1, len(batches), rate, schedule)
        return metrics | {"learning_rate": rate}

    @property
    def _warmup_scale(self) -> float:
        return min(1.0, (self._weights.num_updates + 1) / (self._config.warmup_steps + 1))

    def _set_learning_rates(self, scale: float, num_batches: int) -> float:
        """Set the rates of the model and of its text encoders, and return the first."""
        if self._controller is None:
            rate = get_initial_learning_rate(self._config)
            encoder_rate = self._config.text_encoder_learning_rate or rate
        else:
            rate = encoder_rate = self._controller.get_learning_rate(num_batches)
        for group, group_rate in zip(self.torch_optimizer.param_groups, (rate, encoder_rate), strict=False):
            group["lr"] = scale * group_rate
        return scale * rate

    def _normalize_gradients(self, norm: float) -> None:
        """Scale gradients that were not clipped up to `max_grad_norm`, so that every band of noise counts the same."""
        if not 0 < norm < self._config.max_grad_norm:
            return
        for parameter in self._weights.parameters:
            if parameter.grad is not None:
                parameter.grad.mul_(self._config.max_grad_norm / norm)

    def _follow_drift(
        self, controller: DriftController, step: int, num_steps: int, rate: float, schedule: Schedule
    ) -> float:
        """Correct the rate after a step. After the last, scale the round to its target if the loss allows."""
        controller.step(step, num_steps, rate, self._target_drift, self._meter.measure)
        if step == num_steps and rescales_rounds(self._gradients.algorithm):
            target = (schedule.get_scale() * self._warmup_scale) ** 2 * self._target_drift
            move = partial(self._weights.rescale_round, num_steps)
            guess = choose_length([(1.0, controller.drift)], target)
            trials = search_line(move, self._meter.measure, target, start=1.0, guess=guess, max_length=MAX_UPDATE_SCALE)
            _, controller.drift = trials[-1]  # it is only reported, and does not affect the rate
        return controller.drift

    def get_tensors(self) -> dict[str, torch.Tensor]:
        """Return the moments. See `RoundOptimizer.get_tensors`."""
        return get_optimizer_tensors(self.torch_optimizer)

    def get_numbers(self) -> dict[str, float]:
        """Return the state of the search for the learning rate. See `RoundOptimizer.get_numbers`."""
        return (asdict(self._controller) if self._controller else {}) | {"target_drift": self._target_drift}

    def load_state(self, tensors: Mapping[str, torch.Tensor], numbers: Mapping[str, float]) -> None:
        """Restore the state. The search starts anew if the learning rate has changed to `auto`."""
        load_optimizer_tensors(self.torch_optimizer, tensors, self._gradients.policy.device)
        if self._controller is not None:
            values = {"max_settled_growth": self._controller.max_settled_growth, **numbers}
            saved_target = values.pop("target_drift")
            self._controller = DriftController(**values)
            self._controller.scale_target(self._target_drift / saved_target)
