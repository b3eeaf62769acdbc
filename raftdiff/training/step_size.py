"""The step size of a run (docs/recipe.md#the-step-size).

How far should a round go? `StepSize` multiplies the first round's step by a scale: that of the schedule, which for
losses that compare good and bad images follows the agreement, and that of the phase, which halves after harm.

Which learning rate gets it there? For optimizers that step after each batch, `DriftController` finds the rate at which
a round with a scale of 1 has the target drift. The drift grows with the square of the scale.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace

from raftdiff.config.recipes import DEFAULTS, TARGET_DRIFTS
from raftdiff.config.schema import TrainingConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.runtime.devices.optimizer import INITIAL_LEARNING_RATE, get_initial_learning_rate

# -- how far a round should go ----------------------------------------------------------------------------------------

NUM_NOISE_BANDS = 4  # of `training.timesteps: balanced`, each of which gets steps of the same size
STEADY_AGREEMENT = 0.5  # keeps the scale at 1. Hard tasks have about this much while they are being learned
AGREEMENT_GAIN = 0.12  # the change of the scale's logarithm for each further unit of agreement
MIN_SCALE = 0.05  # from which a run can still recover
MAX_SCALE = 1.5
FULL_ROUND_EXAMPLES = 16  # fewer are less evidence, and get that fraction of the drift
SETBACK_FACTOR = 0.5  # of the step size, each time that a run goes back


def follow_agreement(scale: float, agreement: float) -> float:
    """Move the scale of the step towards `agreement / STEADY_AGREEMENT`. The agreement is in standard errors.

    At 0, the scale falls like 1 / round, so that noise does not add up. Below 0, the change so far does harm, and the
    scale falls exponentially.
    """
    scale *= math.exp(AGREEMENT_GAIN * (agreement - STEADY_AGREEMENT * scale))
    return min(max(scale, MIN_SCALE), MAX_SCALE)


@dataclass(frozen=True, kw_only=True)
class TrainingRound:
    """What the step size depends on in a round."""

    number: int
    num_examples: int
    num_steps: int
    lr_scale: float = 1.0
    """That of the round's `Phase`."""


class StepSize:
    """The learning rates of a run's optimizer steps.

    Attributes:
        controller: finds the learning rate. None if the settings state it, or if K-FAC searches for each step's.
    """

    def __init__(self, config: TrainingConfig, modality: str, rounds: int):
        self._config = config
        self._rounds = rounds
        self._target_drift = config.target_drift or TARGET_DRIFTS[modality]
        self._agreement_scale = 1.0
        needs_controller = config.follows_drift and config.optimizer != "kfac"
        self.controller = DriftController(MAX_SETTLED_GROWTH[modality]) if needs_controller else None

    def record_agreement(self, agreement: float) -> None:
        """Adapt the step of the present round."""
        self._agreement_scale = follow_agreement(self._agreement_scale, agreement)

    def get_scale(self, current: TrainingRound, progress_in_round: float = 0.5) -> float:
        """Return the size of a round's steps, relative to those that reach `training.target_drift`."""
        if self._config.schedule in ("linear", "cosine") and current.number > self._rounds:
            raise ConfigError(
                f"training.schedule: {self._config.schedule} ends after {self._rounds} rounds; raise `rounds`"
            )
        progress = (current.number - 1 + progress_in_round) / self._rounds
        scales = {
            "constant": 1.0,
            "linear": 1 - progress,
            "cosine": 0.5 * (1 + math.cos(math.pi * progress)),
            "inverse-sqrt": 1 / math.sqrt(current.number),
            "agreement": self._agreement_scale * math.sqrt(min(1.0, current.num_examples / FULL_ROUND_EXAMPLES)),
        }
        return current.lr_scale * scales[self._config.schedule or DEFAULTS["training.schedule"]]

    def get_learning_rates(self, current: TrainingRound, step: int, steps_done: int) -> tuple[float, float]:
        """Return the rates of the model and its text encoders after `step` steps of the round, `steps_done` in all."""
        scale = self.get_scale(current, step / current.num_steps) * self._get_warmup_scale(steps_done)
        if self.controller is not None:
            rate = scale * self.controller.get_learning_rate(current.num_steps)
            return rate, rate
        rate = get_initial_learning_rate(self._config)
        return scale * rate, scale * (self._config.text_encoder_learning_rate or rate)

    def _get_warmup_scale(self, steps_done: int) -> float:
        return min(1.0, (steps_done + 1) / (self._config.warmup_steps + 1))

    def record_step(self, current: TrainingRound, step: int, rate: float, measure_drift: Callable[[], float]) -> float:
        """Pass a finished step to the controller, and return its last drift. See `DriftController.step`."""
        assert self.controller is not None
        self.controller.step(step, current.num_steps, rate, self._target_drift, measure_drift)
        return self.controller.drift

    def record_rescaled_drift(self, drift: float) -> None:
        """Report this drift for the round, whose change was rescaled. The learning rate is not affected."""
        assert self.controller is not None
        self.controller.drift = drift

    def get_round_scale(self, current: TrainingRound, steps_done: int) -> float:
        """Return the scale of a whole round, with the warm-up."""
        return self.get_scale(current) * self._get_warmup_scale(steps_done)

    def get_target_drift(self, current: TrainingRound, steps_done: int) -> float:
        """Return the drift that a round should end with."""
        return self.get_round_scale(current, steps_done) ** 2 * self._target_drift

    def summarize(self, current: TrainingRound) -> dict[str, float]:
        """Return the `step_scale` of a finished round, and the `drift` that the controller has measured."""
        metrics = {"step_scale": self.get_scale(current)}
        if self.controller is not None:
            metrics["drift"] = self.controller.drift
        return metrics

    def state(self) -> dict[str, float]:
        """Return the numbers that a checkpoint saves."""
        state = asdict(self.controller) if self.controller else {}
        return state | {"agreement_scale": self._agreement_scale, "target_drift": self._target_drift}

    def load_state(self, state: Mapping[str, float]) -> None:
        """Restore a `state`. What it lacks starts anew, as when the learning rate has changed to `auto`."""
        values = dict(state)
        self._agreement_scale = values.pop("agreement_scale", 1.0)
        saved_target = values.pop("target_drift", self._target_drift)
        if self.controller is not None:
            self.controller = replace(DriftController(self.controller.max_settled_growth), **values)
            self.controller.scale_target(self._target_drift / saved_target)


# -- which learning rate gets it there --------------------------------------------------------------------------------

NUM_SEARCH_STEPS = 4  # the drift is also measured within rounds, until finished ones have taken this many
NUM_SETTLING_STEPS = 16  # the learning rate has settled once they have taken this many
MAX_LEARNING_RATE = 3e-2
MAX_GROWTH = 10  # of the learning rate at one measurement
MEMORY_DECAY = 0.7  # of the weight of earlier measurements, in each round
MAX_OVERSHOOT = 4  # of the drift over its target; more is not noise, and is corrected at once
MAX_UPDATE_SCALE = 2.0  # a round's change of the weights is extended by at most this factor
# Of the learning rate in all rounds after it has settled. As a language model becomes sure of its tokens, its drift
# falls even while the rate rises, until one round breaks it.
MAX_SETTLED_GROWTH = {"image": 2.0, "text": 1.0}


@dataclass
class DriftController:
    """A learning rate that follows a target for the drift of each round.

    The root of the drift grows about in proportion to the sum of a round's learning rates. The controller estimates the
    sum that reaches the target, and divides it among the steps of each round. The first round searches for it. Later
    ones correct it only in part, because they differ by chance. Once the rate has settled, it stays within a bound,
    because vanishing gradients put the target out of reach.
    """

    max_settled_growth: float
    max_learning_rate: float = MAX_LEARNING_RATE
    needed_sum: float = 0.0
    """The estimate, or 0 before the first measurement."""
    remembered_steps: float = 0.0
    """The weight of the estimate: the steps of the finished rounds, of which the older ones count less."""
    earlier_steps: float = 0
    """The number of steps in all finished rounds."""
    rate_sum: float = 0.0
    """The sum of the learning rates of the round's steps so far."""
    drift: float = 0.0
    """The last measurement."""

    def get_learning_rate(self, num_steps: int) -> float:
        """Return the rate for a round of this many steps, at a scale of 1."""
        if not self.needed_sum:
            return INITIAL_LEARNING_RATE
        return min(self.needed_sum / num_steps, self.max_learning_rate)

    def scale_target(self, factor: float) -> None:
        """Adapt the rate and its bound to a target that is `factor` times the one that they were found for."""
        self.needed_sum *= math.sqrt(factor)
        if self.earlier_steps >= NUM_SETTLING_STEPS:
            self.max_learning_rate = min(self.max_learning_rate * math.sqrt(factor), MAX_LEARNING_RATE)

    def step(self, step: int, num_steps: int, rate: float, target: float, measure_drift: Callable[[], float]) -> None:
        """Count a step. If a measurement of the drift is due, correct the rate. One that fails changes nothing.

        Args:
            step: the number of steps that the round has taken, from 1.
            num_steps: the number of steps in the round.
            rate: the learning rate that this step took.
            target: the drift of a whole round at a scale of 1.
            measure_drift: returns the drift since the start of the round.
        """
        self.rate_sum = rate if step == 1 else self.rate_sum + rate
        if step not in list_measured_steps(num_steps, self.earlier_steps):
            return
        self.drift = measure_drift()
        if math.isfinite(self.drift):
            self.needed_sum = self._estimate_needed_sum(step, num_steps, rate, target)
        if step == num_steps:
            self._end_round(num_steps)

    def _estimate_needed_sum(self, step: int, num_steps: int, rate: float, target: float) -> float:
        unscaled_rate = self.get_learning_rate(num_steps)
        planned_sum = num_steps * unscaled_rate
        measured_sum = self.rate_sum * math.sqrt(target / self.drift) if self.drift else math.inf
        if step < num_steps:  # the remaining steps make up for the small ones that the search began with
            remaining_sum = measured_sum - self.rate_sum * unscaled_rate / rate
            measured_sum = max(measured_sum, num_steps * remaining_sum / (num_steps - step))
        measured_sum = min(measured_sum, MAX_GROWTH * planned_sum)

        is_searching = self.earlier_steps < NUM_SEARCH_STEPS or not self.needed_sum
        if is_searching or planned_sum**2 > MAX_OVERSHOOT * measured_sum**2:
            return measured_sum
        weight = num_steps / (self.remembered_steps + num_steps)
        return self.needed_sum * (measured_sum / self.needed_sum) ** weight

    def _end_round(self, num_steps: int) -> None:
        was_settling = self.earlier_steps < NUM_SETTLING_STEPS
        self.earlier_steps += num_steps
        self.remembered_steps = MEMORY_DECAY * (self.remembered_steps + num_steps)
        if was_settling and self.earlier_steps >= NUM_SETTLING_STEPS:
            settled_rate = self.get_learning_rate(num_steps)
            self.max_learning_rate = min(self.max_settled_growth * settled_rate, MAX_LEARNING_RATE)


def list_measured_steps(num_steps: int, earlier_steps: float) -> list[int]:
    """List the steps of a round after which its drift is measured: the last, and 1, 2, 4, ... in the first rounds."""
    if earlier_steps >= NUM_SEARCH_STEPS:
        return [num_steps]
    powers_of_two = [2**exponent for exponent in range((num_steps - 1).bit_length())]
    return [*powers_of_two, num_steps]


def rescales_rounds(algorithm: Algorithm) -> bool:
    """Return whether a round's change of the weights is scaled to the target drift afterwards, and measured again.

    A loss with a baseline gives a direction. Others have a minimum, which a longer change would overshoot.
    """
    return algorithm.baseline


def compute_update_scale(drift: float, target: float) -> float:
    """Return the factor on a round's change of the weights that turns its drift into the target, or 1 without a drift.

    Rounds at the same learning rate differ severalfold in their drift, so no rate can hold the target alone. TRPO
    (arXiv 1502.05477) also scales each update after measuring it.
    """
    if not 0 < drift < math.inf:
        return 1.0
    return min(math.sqrt(target / drift), MAX_UPDATE_SCALE)
