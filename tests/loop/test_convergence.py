"""When a run without a given length stops, on simulated learning curves and in a whole run."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest

from raftdiff.config.overrides import read_run_config
from raftdiff.core.types import Phase
from raftdiff.loop.convergence import describe_convergence
from raftdiff.loop.early_stopping import decide
from raftdiff.storage.metrics import read_metrics
from support.cli import run_cli
from support.simulated_runs import SimulatedRun

ROUND_ERROR = 1 / 8  # of the mean of 64 scores with a std of 1
RUN = SimulatedRun().add(clip=0)
CONFIG = RUN.config.model_copy(
    update={
        "rounds": 96,
        "min_rounds": 12,
        "prompts": RUN.config.prompts.model_copy(update={"per_round": 16}),
        "sampling": RUN.config.sampling.model_copy(update={"samples_per_prompt": 4}),
        "evaluation": RUN.config.evaluation.model_copy(update={"every": 12}),
    }
)
[BASE] = RUN.reports
STD = float(np.std(BASE.evaluations[0].per_sample["reward"]))


def make_reports(rewards):
    trained = replace(BASE, evaluations=(), selected=32)
    return [BASE, *(replace(trained, round=t, rewards={"reward": STD * r}) for t, r in enumerate(rewards, 1))]


def list_lengths(curve) -> list[int]:
    """Return the rounds at which 100 runs stop, whose true gain in stds is a function of the round."""
    lengths = []
    for seed in range(100):
        noise = np.random.default_rng(seed).normal(0, ROUND_ERROR, CONFIG.rounds)
        reports = make_reports([curve(round) + value for round, value in enumerate(noise)])
        stops = (round for round in range(1, CONFIG.rounds) if describe_convergence(CONFIG, reports[: round + 1]))
        lengths.append(next(stops, CONFIG.rounds))
    return lengths


def test_easy_task_stops_soon():
    assert np.quantile(list_lengths(lambda round: 1.5 * (1 - math.exp(-round / 2.5))), 0.9) <= 20


def test_noise_stops_soon():
    assert np.median(list_lengths(lambda round: 0)) <= 20


def test_weak_and_steady_gain_continues():
    assert np.mean(np.array(list_lengths(lambda round: 0.025 * round)) == CONFIG.rounds) >= 0.75


def test_falling_trend_within_the_noise_is_no_reason_to_stop():
    reports = make_reports([0.2, 0.3, 0.0, 0.3, 0.4, 0.7, 0.3, 0.2, 0.2, 0.2, 0.4, 0.5])
    assert describe_convergence(CONFIG, reports) is None


def test_flat_training_reward_continues_if_an_evaluation_shows_a_gain():
    base, evaluated = SimulatedRun().add(clip=0).add(clip=1).reports
    reports = [base, *make_reports([0.01, -0.01] * 6)[1:]]
    assert describe_convergence(CONFIG, reports)
    reports[-1] = replace(reports[-1], evaluations=evaluated.evaluations)
    assert describe_convergence(CONFIG, reports) is None


@pytest.mark.parametrize(
    ("rewards", "reason"), [([0] + [2] * 11, "has converged"), ([0.01, -0.01] * 6, "does not rise")]
)
def test_stop_says_why_and_how_to_continue(rewards, reason):
    decision = decide(CONFIG, make_reports(rewards), range(12))
    assert decision.action == "stop"
    assert reason in decision.reason
    assert "--rounds 24" in decision.reason


@pytest.mark.parametrize(("first_gain", "action"), [(2, "stop"), (None, "go back")])
def test_converged_run_goes_back_after_harm_only_if_no_round_was_good(first_gain, action):
    run = SimulatedRun().add(clip=0, oracle=0).add(clip=first_gain or 0, oracle=0).add(clip=2, oracle=-1.5)
    base, good, harmful = run.reports
    reports = [base, *make_reports([0] + [2] * 23)[1:]]
    reports[12] = replace(reports[12], evaluations=good.evaluations if first_gain else ())
    reports[24] = replace(reports[24], evaluations=harmful.evaluations)
    assert decide(CONFIG, reports, range(24)).action == action


@pytest.mark.parametrize("num_rounds", [8, 13])
def test_run_stops_only_after_its_least_rounds_and_at_a_checkpoint(num_rounds):
    assert describe_convergence(CONFIG, make_reports([0] * num_rounds)) is None


def test_undone_rounds_do_not_count():
    reports = make_reports([0] * 16)
    reports[13] = replace(reports[13], phase=Phase(sampled_round=13, undone_rounds=12))
    assert describe_convergence(CONFIG, reports) is None


def test_run_with_a_given_length_or_without_early_stopping_takes_all_rounds():
    evaluation = CONFIG.evaluation.model_copy(update={"early_stopping": False})
    for changes in ({"min_rounds": None}, {"evaluation": evaluation}):
        assert describe_convergence(CONFIG.model_copy(update=changes), make_reports([0] * 12)) is None


@pytest.mark.integration
def test_stopped_run_is_evaluated_stays_stopped_and_can_be_extended(tmp_path):
    settings = [
        f"--output={tmp_path}",
        "--name=flat",
        "--prompts=[a red circle, two blue squares on a black background]",  # too few for the evaluations to stop it
        "--rewards=jpeg",
        "--sampling={batch_size: 64, num_inference_steps: 2}",
        "--training={optimizer: adamw, learning_rate: 1.0e-12, steps: 1}",
        "--evaluation={max_final_seeds: 0, other_prompts: []}",
        "--tracker=none",
    ]
    result = run_cli("train", *settings)
    assert result.code == 0, result.err
    assert "more rounds would not pay" in " ".join((result.out + result.err).split())
    paths = read_run_config(tmp_path / "flat").paths
    last = read_metrics(paths.metrics)[-1]
    assert 12 <= last.round < 96
    assert last.evaluations

    assert run_cli("resume", paths.folder).code == 0
    assert read_metrics(paths.metrics)[-1].round == last.round
    assert run_cli("resume", paths.folder, f"--rounds={last.round + 1}").code == 0
    assert read_metrics(paths.metrics)[-1].round == last.round + 1
