"""The intervals of a round that was chosen among several."""

from __future__ import annotations

import math
from dataclasses import replace

from raftdiff.verdict.choice import correct_for_choice
from support.simulated_runs import SimulatedRun


def test_intervals_are_widened_and_none_is_made_up():
    run = SimulatedRun(prompts=1, seeds=32).add(clip=0).add(clip=2)
    pair = replace(run.pair, num_candidates=2)
    [corrected] = correct_for_choice(run.history, pair).aligned
    assert corrected.gains["clip"].low < pair.aligned[0].gains["clip"].low
    assert math.isnan(corrected.gains["diversity"].low)
