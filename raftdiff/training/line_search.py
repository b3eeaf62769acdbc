"""The length of a round's change of the weights, for every optimizer (docs/recipe.md#the-step-size).

Equal steps differ severalfold in their drift, so no learning rate can hold a target alone. As in TRPO
(arXiv 1502.05477), the change is therefore measured, and scaled until it has the target drift.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

DRIFT_TOLERANCE = 1.25  # the search ends within this factor of its target, which is 12% in the length
MAX_TRIALS = 6
MAX_GROWTH = 3.0  # of the length, from one trial to the next
MAX_EXPONENT = 6.0  # of the drift in the length

Trial = tuple[float, float]
"""A length and its drift."""


def search_line(
    move: Callable[[float, float], None],
    measure_drift: Callable[[], float],
    target: float,
    *,
    start: float,
    guess: float,
    max_length: float = math.inf,
) -> list[Trial]:
    """Move the weights along a direction until the drift is near a target. They stay at the last of the trials.

    Args:
        move: takes the weights from one length to another.
        measure_drift: returns the drift of the present weights.
        target: the drift to reach.
        start: the length that the weights have now.
        guess: the length to try first.
        max_length: the search ends there if the drift is still too small.
    """
    trials: list[Trial] = []
    length = start
    for _ in range(MAX_TRIALS):
        previous_length, length = length, min(guess, max_length)
        move(previous_length, length)
        drift = measure_drift()
        trials.append((length, drift))
        guess = choose_length(trials, target)
        is_near = target / DRIFT_TOLERANCE <= drift <= target * DRIFT_TOLERANCE
        if is_near or min(guess, max_length) == length:
            break
    return trials


def choose_length(trials: Sequence[Trial], target: float) -> float:
    """Return the length at which the drift should meet a target, given the lengths tried so far and their drifts.

    The drift of a short step is quadratic in its length. That of a long one grows faster, so the exponent is taken
    from the last two trials.
    """
    length, drift = trials[-1]
    if not 0 < drift < math.inf:
        return length * (MAX_GROWTH if drift == 0 else 1 / MAX_GROWTH)
    exponent = 2.0
    if len(trials) > 1:
        other_length, other_drift = trials[-2]
        if 0 < other_drift < math.inf and other_length != length:
            exponent = min(max(math.log(drift / other_drift) / math.log(length / other_length), 2.0), MAX_EXPONENT)
    return length * min(max((target / drift) ** (1 / exponent), 1 / MAX_GROWTH), MAX_GROWTH)
