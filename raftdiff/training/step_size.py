"""The step size of a run (docs/recipe.md#the-step-size).

How far should a round go? `get_scale` multiplies the first round's step by the scale of the schedule, and by that of
the phase, which halves after harm. The drift grows with the square of the scale.

Which learning rate gets it there? For optimizers that step after each batch, `DriftController` finds the rate at which
a round with a scale of 1 has the target drift.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from raftdiff.config.recipes import DEFAULTS
from raftdiff.config.schema import TrainingConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Phase
from raftdiff.runtime.devices.optimizer import INITIAL_LEARNING_RATE

# -- how far a round should go ----------------------------------------------------------------------------------------

NUM_NOISE_BANDS = 4  # of `training.timesteps: balanced`, each of which gets steps of the same size
NUM_FULL_KFAC_STEPS = 3  # before `inverse-sqrt` shortens the natural-gradient step


@dataclass(frozen=True, kw_only=True)
class Schedule:
    """The step size in one round of a run."""

    config: TrainingConfig
    round: int
    num_rounds: int
    phase: Phase
    num_updates: int = 0
    """Of the weights so far. The natural-gradient step counts these, so rounds that were undone do not shorten it."""

    def get_scale(self, progress_in_round: float = 0.5) -> float:
        """Return the size of the round's steps, relative to those that reach `training.target_drift`."""
        name = self.config.schedule or DEFAULTS["training.schedule"]
        if name in ("linear", "cosine") and self.round > self.num_rounds:
            raise ConfigError(f"training.schedule: {name} ends after {self.num_rounds} rounds; raise `rounds`")
        progress = (self.round - 1 + progress_in_round) / self.num_rounds
        age = max(1, (self.num_updates + 1) / NUM_FULL_KFAC_STEPS) if self.config.optimizer == "kfac" else self.round
        scales = {
            "constant": 1.0,
            "linear": 1 - progress,
            "cosine": 0.5 * (1 + math.cos(math.pi * progress)),
            "inverse-sqrt": 1 / math.sqrt(age),
        }
        return self.phase.lr_scale * scales[name]


# -- which learning rate gets it there --------------------------------------------------------------------------------

NUM_SEARCH_STEPS = 4  # the drift is also measured within rounds, until finished ones have taken this many
NUM_SETTLING_STEPS = 16  # the learning rate has settled once they have taken this many
MAX_LEARNING_RATE = 3e-2
MAX_GROWTH = 10  # of the learning rate at one measurement
MEMORY_DECAY = 0.7  # of the weight of earlier measurements, in each round
MAX_OVERSHOOT = 4  # of the drift over its target; more is not noise, and is corrected at once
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
