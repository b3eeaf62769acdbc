"""The learning rate that gets a round to its target drift, on simulated models."""

from __future__ import annotations

import math
from unittest.mock import Mock

import pytest

from raftdiff.training.step_size import MAX_LEARNING_RATE, MAX_SETTLED_GROWTH, DriftController


def take_round(controller: DriftController, sensitivity: float, *, num_steps: int = 32, factor: float = 1.0) -> int:
    """Follow a drift of 0.1 on a model whose change is linear in the rates. Return the number of measurements."""
    measure_drift = Mock(side_effect=lambda: (sensitivity * controller.rate_sum) ** 2)
    for step in range(1, num_steps + 1):
        controller.step(step, num_steps, factor * controller.get_learning_rate(num_steps), 0.1, measure_drift)
    return measure_drift.call_count


@pytest.mark.parametrize("sensitivity", [1.0, 30.0, 1000.0])
def test_controller_reaches_its_target_at_any_sensitivity(sensitivity):
    controller = DriftController(max_settled_growth=2)
    assert take_round(controller, sensitivity) == 6
    assert take_round(controller, sensitivity) == 1
    assert controller.drift == pytest.approx(0.1)


@pytest.mark.parametrize(("changes", "expected"), [({"factor": 0.5}, 0.025), ({"num_steps": 128}, 0.1)])
def test_settled_controller_needs_no_search_for_a_smaller_step_or_a_longer_round(changes, expected):
    controller = DriftController(max_settled_growth=2)
    take_round(controller, 30.0)
    for _ in range(2):
        take_round(controller, 30.0, **changes)
        assert controller.drift == pytest.approx(expected)


@pytest.mark.parametrize("sensitivity", [10.0, 100.0])
def test_first_round_makes_up_for_the_small_steps_of_its_search(sensitivity):
    controller = DriftController(max_settled_growth=2)
    take_round(controller, sensitivity)
    assert controller.drift == pytest.approx(0.1)


def test_rounds_that_differ_by_chance_stay_near_the_target():
    controller = DriftController(max_settled_growth=2)
    drifts = []
    for round in range(20):  # answering each in full would miss by a factor of 2.4
        take_round(controller, 100.0 * 1.25 ** (-1) ** round, num_steps=4)
        drifts.append(controller.drift)
    assert min(drifts[2:]) > 0.05
    assert max(drifts[2:]) < 0.2


def test_large_overshoot_is_corrected_at_once():
    controller = DriftController(max_settled_growth=2)
    for sensitivity in (30.0, 30.0, 300.0, 300.0):
        take_round(controller, sensitivity)
    assert controller.drift == pytest.approx(0.1)


@pytest.mark.parametrize("num_good_rounds", [0, 2])
def test_failed_measurement_keeps_the_rate(num_good_rounds):
    controller = DriftController(max_settled_growth=2)
    for _ in range(num_good_rounds):
        take_round(controller, 30.0)
    rate = controller.get_learning_rate(32)
    take_round(controller, math.nan)
    assert controller.get_learning_rate(32) == rate


def test_controller_bounds_the_rate_if_nothing_moves():
    controller = DriftController(max_settled_growth=2)
    take_round(controller, 0.0)
    assert controller.get_learning_rate(32) == MAX_LEARNING_RATE


@pytest.mark.parametrize(("modality", "growth"), [("image", 2), ("text", 1)])
def test_settled_rate_is_bounded_when_the_gradients_vanish(modality, growth):
    controller = DriftController(MAX_SETTLED_GROWTH[modality])
    take_round(controller, 30.0)
    settled_rate = controller.get_learning_rate(32)
    for _ in range(5):
        take_round(controller, 0.1)
    assert controller.get_learning_rate(32) == growth * settled_rate


@pytest.mark.parametrize("modality", ["image", "text"])
def test_short_round_does_not_lower_the_drift_of_the_next(modality):
    controller = DriftController(MAX_SETTLED_GROWTH[modality])
    take_round(controller, 30.0, num_steps=16)
    take_round(controller, 45.0, num_steps=2)  # few steps cancel each other less
    take_round(controller, 30.0, num_steps=16)
    assert controller.drift == pytest.approx(0.1, rel=0.15)


def test_new_target_scales_the_rate_beyond_its_bound():
    controller = DriftController(MAX_SETTLED_GROWTH["text"])
    take_round(controller, 30.0)
    rate = controller.get_learning_rate(32)
    controller.scale_target(4)
    assert controller.get_learning_rate(32) == pytest.approx(2 * rate)
