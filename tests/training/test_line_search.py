"""The search for the length of a step, on models whose drift is a power of it."""

from __future__ import annotations

import math

import pytest

from raftdiff.training.line_search import choose_length, search_line


@pytest.mark.parametrize(
    ("trials", "expected"),
    [
        ([(1.0, 0.4)], 0.5),
        ([(2.0, 25.6), (1.0, 1.6)], 0.5),  # the drift has the exponent 4
        ([(2.0, 0.5), (1.0, 0.4)], 0.5),  # an exponent below 2 is noise
        ([(1.0, 1e-9)], 3.0),
        ([(1.0, 0.0)], 3.0),  # lost in rounding
        ([(1.0, math.nan)], 1 / 3),  # the model overflows
    ],
)
def test_length_meets_the_target_on_a_power_law(trials, expected):
    assert choose_length(trials, 0.1) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("factor", "exponent", "lengths"),
    [
        (0.11, 2, [1]),
        (0.4, 2, [1, 0.5]),
        (0.064, 2, [1, 1.25]),
        (1.6, 4, [1, 1 / 3, 0.5]),
        (0.001, 2, [1, 2]),  # the longest allowed
        (0.0, 2, [1, 2]),
    ],
)
def test_search_leaves_the_weights_at_the_target_or_the_longest_length(factor, exponent, lengths):
    changes = [0.25]
    trials = search_line(
        lambda start, end: changes.append(end - start),
        lambda: factor * sum(changes) ** exponent,
        0.1,
        start=0.25,
        guess=1.0,
        max_length=2.0,
    )
    assert [length for length, _ in trials] == pytest.approx(lengths)
    assert sum(changes) == pytest.approx(lengths[-1])
