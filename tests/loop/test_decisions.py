"""Whether a run continues, goes back or stops, on constructed evaluations."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from raftdiff.assembly.prompts import MIN_HELD_OUT
from raftdiff.core.types import Moments, Phase
from raftdiff.loop.early_stopping import Decision, decide
from support.simulated_runs import SimulatedRun

EVERY = 6  # rounds between evaluations


def steer(run: SimulatedRun, rounds: int = 24, first_saved_round: int = 0) -> list[Decision]:
    """Return the decisions of a run that has these evaluations in rounds 6, 12 and so on, and follows each decision."""
    config = run.config.model_copy(update={"rounds": rounds})
    reports = run.reports[:1]
    decisions = [Decision("continue")]
    for round in range(1, EVERY * (len(run.reports) - 1) + 1):
        undone = round - 1 - decisions[-1].round if decisions[-1].action == "go back" else 0
        phase = Phase(sampled_round=round, undone_rounds=undone)
        evaluations = () if round % EVERY else run.reports[round // EVERY].evaluations
        reports.append(replace(reports[0], round=round, selected=1, phase=phase, evaluations=evaluations))
        decisions.append(decide(config, reports, range(first_saved_round, round)))
        assert evaluations or decisions[-1].action == "continue"
    return decisions[EVERY::EVERY]


def test_sudden_loss_is_harm_and_no_lack_of_signal():
    run = SimulatedRun(prompts=48).add(clip=0).add(clip=0.1).add(clip=0.11).add(clip=-1).add(clip=0.2)
    decisions = steer(run)
    assert [decision.action for decision in decisions] == ["continue", "continue", "go back", "continue"]
    assert decisions[2].round == 12


def test_flat_reward_stops_after_three_evaluations():
    run = SimulatedRun()
    score_N = run.draw_scores(0)
    for _ in range(4):
        run.add(clip=score_N + run.draw_scores(0, 0.05))
    assert [decision.action for decision in steer(run)] == ["continue", "continue", "stop"]


@pytest.mark.parametrize("gain", [-0.05, 2.0])
def test_large_loss_in_a_held_out_reward_is_harm(gain):
    run = SimulatedRun().add(clip=0, oracle=0)
    for _ in range(3):
        run.add(clip=gain, oracle=-1.5)
    decisions = steer(run)
    assert [decision.action for decision in decisions] == ["go back", "go back", "stop"]
    assert '`evaluation.accepted_losses: ["oracle"]`' in decisions[0].advice


def test_run_stops_if_the_round_to_go_back_to_has_no_checkpoint():
    run = SimulatedRun(prompts=48).add(clip=0).add(clip=-1)
    assert [decision.action for decision in steer(run)] == ["go back"]
    assert [decision.action for decision in steer(run, first_saved_round=1)] == ["stop"]


def test_smallest_held_out_set_protects_a_run():
    run = SimulatedRun(prompts=MIN_HELD_OUT, seeds=4).add(clip=0, oracle=0).add(clip=2, oracle=-1.5)
    assert [decision.action for decision in steer(run)] == ["go back"]


def test_accepted_loss_is_no_harm():
    run = SimulatedRun(accepted_losses="oracle").add(clip=0, oracle=0).add(clip=2, oracle=-1.5)
    assert steer(run) == [Decision("continue")]


def test_undone_round_sets_no_peak_for_a_held_out_reward():
    run = SimulatedRun().add(clip=0, oracle=0).add(clip=-2, oracle=3).add(clip=2, oracle=0.5)
    assert [decision.action for decision in steer(run)] == ["go back", "continue"]


def test_falling_held_out_cost_is_no_harm():
    run = SimulatedRun(held_out_rewards=[{"name": "cost", "weight": -1}]).add(clip=0, cost=0).add(clip=2, cost=-2)
    assert steer(run) == [Decision("continue")]


@pytest.mark.parametrize(
    ("successes", "training_variance", "action"),
    [
        ((2, 1, 2), 0.0, "continue"),
        ((1, 2, 0), 0.0, "continue"),
        ((0, 0, 0), 0.03, "continue"),
        ((0, 0, 0), 0.0, "stop"),
    ],
)
def test_rare_successes_are_a_signal(successes, training_variance, action):
    run = SimulatedRun({"solved": 1.0})
    for count in (0, *successes):
        run.add(solved=(np.arange(run.size) < count).astype(float))
    moments = {"solved": Moments(count=1000, mean=training_variance, variance=training_variance)}
    run.reports[0] = replace(run.reports[0], moments=moments)
    assert steer(run)[-1].action == action
