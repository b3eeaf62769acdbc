"""Algorithms outside the package can define their own kinds of examples."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from raftdiff.core.algorithm import Algorithm
from raftdiff.core.types import Example, Phase
from raftdiff.loop.rounds import run_rounds
from support.tiny_runs import make_three_weights_run, make_tiny_config


class MoveToTarget(Algorithm):
    """Regresses the weights onto a target that counts the rounds. It samples nothing and needs no reward gradients."""

    trains_on = "prompts"

    def phase(self, round, reports):
        return Phase(sampled_round=round, state={"level": reports[-1].phase.state.get("level", 0.0) + 1})

    def select(self, groups, *, round, seed, phase):
        targets = {"color": torch.full((3,), phase.state["level"])}
        return [Example(sample=group.samples[0].sample, targets=targets) for group in groups]

    def loss(self, policy, batch):
        target_B3 = torch.stack([example.targets["color"] for example in batch.examples])
        return (policy.color - target_B3).square().mean(1), {"level": target_B3.mean(1)}


@pytest.mark.integration
def test_targets_and_state_reach_the_loss_and_survive_a_resume(tmp_path):
    def train(rounds: int, *, resume: bool):
        run = make_three_weights_run(make_tiny_config(tmp_path, rounds=rounds, evaluation={"early_stopping": False}))
        return run_rounds(replace(run, algorithm=MoveToTarget()), resume=resume), run

    train(2, resume=False)
    result, run = train(3, resume=True)
    assert [report.training["level"] for report in result.reports[1:]] == [1.0, 2.0, 3.0]
    assert {report.selected for report in result.reports[1:]} == {len(run.prompts)}
    assert {report.requested for report in result.reports} == {0}
