"""Runs with several rewards: running statistics and fronts survive a kill, and reward hacking is noticed."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import pstdev
from typing import Any

import pytest
import torch

from raftdiff.assembly.rewards import build_reward
from raftdiff.config.schema import RewardConfig
from raftdiff.core.reward import WeightedReward
from raftdiff.functional import objectives
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.result import Result
from raftdiff.reporting.tables import build_metric_rows
from raftdiff.reward_models.function import FunctionReward
from raftdiff.runtime.processes.interrupts import Interrupted
from raftdiff.stages.stored_scores import build_combination, load_scores
from raftdiff.storage.samples import SampleStore
from support.tiny_runs import RecordingDisplay, make_three_weights_run, make_tiny_config, read_exported_adapter, redness

pytestmark = pytest.mark.integration

TWO = [{"name": "redness"}, {"name": "greenness", "weight": 0.5}]


def greenness(images: Sequence[Any], prompts: Sequence[str]) -> list[float]:
    """The green less the blue of each image, 0 to 255."""
    means = [image.resize((1, 1), 4).getpixel((0, 0)) for image in images]
    return [float(green - blue) for _, green, blue in means]


def moderate(images: Sequence[Any], prompts: Sequence[str]) -> list[float]:
    """How close the redness is to 60: what a run towards red first gains, then loses."""
    return [-abs(60 - value) for value in redness(images, prompts)]


def run_to_end(config, *, resume: bool = False, **parts) -> Result:
    run = make_three_weights_run(config, **parts)
    functions = {"redness": redness, "greenness": greenness}
    rewards = [
        WeightedReward(reward=FunctionReward(functions[r.name], r.name), weight=r.weight) for r in config.rewards
    ]
    return run_rounds(replace(run, rewards=rewards), resume=resume)


def make_terminating_display(round: int, stage: str) -> RecordingDisplay:
    return RecordingDisplay(
        lambda at, name: os.kill(os.getpid(), signal.SIGTERM) if (at, name) == (round, stage) else None
    )


# ------------------------------------------------------------------------------------------------ combining


def test_running_statistics_cover_all_rounds(tmp_path):
    result = run_to_end(make_tiny_config(tmp_path, rewards=TWO, combine="worst-case"))
    store = SampleStore(result.folder)
    assert result.reports[0].moments == {}
    for report in result.reports[1:]:
        scores = [v for r in range(1, report.round + 1) for v in store.read_scores(r)["greenness"].values()]
        assert report.moments["greenness"].count == len(scores) == 8 * report.round
        everything = objectives.compute_moments(torch.tensor(scores))
        assert report.moments["greenness"].mean == pytest.approx(everything.mean)
        assert report.moments["greenness"].variance == pytest.approx(everything.variance)


@pytest.mark.slow
def test_resume_with_running_statistics_is_exact(tmp_path):
    rewards = [{"name": "redness"}, {"name": "greenness", "weight": 0.5}]
    settings = {"rewards": rewards, "combine": "soft-max-min"}
    whole = run_to_end(make_tiny_config(tmp_path / "whole", **settings))
    for stage in ("score", "train", "evaluate"):
        config = make_tiny_config(tmp_path / stage, **settings)
        with pytest.raises(Interrupted):
            run_to_end(config, display=make_terminating_display(2, stage))
        resumed = run_to_end(config, resume=True)
        assert read_exported_adapter(resumed.folder) == read_exported_adapter(whole.folder)
        assert [r.moments for r in resumed.reports] == [r.moments for r in whole.reports]


def test_running_statistics_count_reused_samples_once(tmp_path):
    rest = {"name": "rest", "options": {"thresholds": [0.0, 0.5], "gate": False}}
    result = run_to_end(make_tiny_config(tmp_path, rewards=TWO, combine="max-median", rounds=3, algorithm=rest))
    assert [r.phase.sampled_round for r in result.reports[1:]] == [1, 1, 3]
    assert [r.moments["redness"].count for r in result.reports[1:]] == [8, 8, 16]


def test_pareto_selection_trains_on_per_prompt_front(tmp_path):
    pareto = {"options": {"selection": "pareto"}}
    config = make_tiny_config(tmp_path, rewards=TWO, rounds=1, sampling={"samples_per_prompt": 6}, algorithm=pareto)
    result = run_to_end(config)
    selected = {example.sample.id for example in SampleStore(result.folder).read_selection(1)}
    for group in load_scores(SampleStore(result.folder), 1, build_combination(config, result.reports, sampled_round=1)):
        points = {s.sample.id: (s.scores["redness"], s.scores["greenness"]) for s in group.samples}
        for sample_id, (red, green) in points.items():
            dominated = any((r >= red and g >= green) and (r, g) != (red, green) for r, g in points.values())
            assert (sample_id in selected) == (not dominated)


def test_report_shows_that_a_penalty_falls(tmp_path):
    rewards = [{"name": "redness", "weight": -1}, {"name": "greenness"}]
    config = make_tiny_config(tmp_path, rewards=rewards, evaluation={"seeds_per_prompt": 4})
    result = run_to_end(config)
    assert result.aligned[0].gains["redness"].high < 0
    html = result.report_path.read_text(encoding="utf-8")
    assert '<span class="better">falls</span>' in html


def test_report_shows_all_rewards(tmp_path):
    html = run_to_end(make_tiny_config(tmp_path, rewards=TWO)).report_path.read_text(encoding="utf-8")
    assert "Trade-offs between rewards" in html and "with greenness: " in html
    alone = run_to_end(make_tiny_config(tmp_path / "alone")).report_path.read_text(encoding="utf-8")
    assert "Trade-offs between rewards" not in alone


# ------------------------------------------------------------------------------------------------ sentinel


def make_hacking_config(output: Path):
    return make_tiny_config(
        output,
        rounds=8,
        prompts={"source": [f"shape {index}" for index in range(8)]},
        sampling={"samples_per_prompt": 8},
        training={"steps": 5, "learning_rate": 0.1},
        evaluation={"held_out_rewards": [{"name": "moderate"}], "min_diversity": 0, "early_stopping": False},
    )


@pytest.fixture(scope="module")
def warned_run(tmp_path_factory):
    display = RecordingDisplay()
    config = make_hacking_config(tmp_path_factory.mktemp("warn"))
    return run_to_end(config, held_out_rewards=[FunctionReward(moderate, "moderate")], display=display), display


def test_sentinel_warns_at_each_reward_hacking_alarm(warned_run):
    result, display = warned_run
    levels = [report.evaluations[0].metrics["moderate"].mean for report in result.reports]
    assert 0 < levels.index(max(levels)) < 8 and levels[-1] < levels[0]
    assert len(result.reports) == 9
    assert "round 8 is over-optimized" in display.text
    assert "Round 8 is over-optimized, and was not exported" in result.verdict.message
    assert result.verdict.kind == "healthy"
    assert not [message for message in display.messages if message.startswith("round 1 ")]


class StatisticReward(FunctionReward):
    is_statistic = True


def test_statistics_do_not_affect_verdict(tmp_path, warned_run):
    display = RecordingDisplay()
    result = run_to_end(
        make_hacking_config(tmp_path), held_out_rewards=[StatisticReward(moderate, "moderate")], display=display
    )
    last, judged = result.reports[-1].evaluations[0], warned_run[0].reports[-1].evaluations[0]
    assert last.gains["moderate"] == judged.gains["moderate"] and last.gains["moderate"].high < 0
    assert not result.verdict.alarm
    assert "over-optimized" not in display.text
    [row] = [row for row in build_metric_rows(result.base, [last], ["redness"]) if row.metric == "moderate"]
    assert (row.role, row.verdict) == ("", "unsure")


@pytest.mark.parametrize(("name", "options"), [("jpeg", {}), ("image-stats", {"metric": "sharpness"}), ("length", {})])
def test_size_and_detail_rewards_are_statistics(name, options):
    assert build_reward(RewardConfig(name=name, options=options)).reward.is_statistic


def test_mean_reward_of_the_samples_rises_on_the_scale_of_the_base_model(tmp_path):
    config = make_tiny_config(
        tmp_path, rounds=4, sampling={"samples_per_prompt": 8}, evaluation={"seeds_per_prompt": 8}
    )
    base, first, *_, last = run_rounds(make_three_weights_run(config)).reports
    std = pstdev(base.evaluations[0].per_sample["redness"])
    rise = last.rewards["reward"] - first.rewards["reward"]
    assert rise > 0.5
    assert rise == pytest.approx((last.rewards["redness"] - first.rewards["redness"]) / std, rel=0.05)
