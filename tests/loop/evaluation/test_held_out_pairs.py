"""Preferences that are held out judge the model."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.types import Example, Prompt, Sample
from raftdiff.loop.rounds import run_rounds
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.storage.metrics import read_metrics
from raftdiff.verdict.evaluation import HELD_OUT_PAIRS
from support.data import write_preferences
from support.tiny_runs import make_pipeline_run, make_three_weights_run, make_tiny_config

OFFLINE = {"name": "dpo", "options": {"source": "offline", "beta": 4.0, "relative": False}}


def make_preference_config(path: Path, *, held_out: float = 0.0, **settings: Any) -> RunConfig:
    data = {"path": str(path / "data"), "eval_fraction": held_out}
    return make_tiny_config(path, rounds=1, algorithm=OFFLINE, data=data, rewards=[], **settings)


def make_pair(number: int, chosen: float, rejected: float) -> Example:
    """Two noisy images of these colors, for a prompt of their own."""

    def sample(color: float, seed: int) -> Sample:
        noise = torch.randn(3, 2, 2, generator=torch.Generator().manual_seed(seed))
        return Sample(id=f"{seed}", prompt=Prompt(text=f"picture {number}"), seed=0, latents=noise / 10 + color)

    return Example(sample=sample(chosen, 2 * number), others=(Example(sample=sample(rejected, 2 * number + 1)),))


@pytest.mark.integration
def test_held_out_pairs_report_preference_accuracy(tmp_path):
    config = make_preference_config(tmp_path, training={"learning_rate": 0.05, "batch_size": 4, "steps": 20})
    run = make_three_weights_run(config, data=[make_pair(i, 0.5, -0.5) for i in range(8)])
    held_out = [
        make_pair(i, 0.5, -0.5) if i % 10 else make_pair(i, -0.5, 0.5) for i in range(10, 30)
    ]  # some see it differently
    result = run_rounds(replace(run, rewards=[], held_out_data=held_out))
    base, aligned = result.base[0], result.aligned[0]
    assert (base.metrics[HELD_OUT_PAIRS].mean, base.metrics[HELD_OUT_PAIRS].count) == (0.5, 20)
    fraction, gain = aligned.metrics[HELD_OUT_PAIRS], aligned.gains[HELD_OUT_PAIRS]
    assert fraction.mean == 0.9 and 0.5 < fraction.low < 0.9 < fraction.high <= 1 and gain.low == fraction.low - 0.5
    assert "reward" not in aligned.metrics
    assert "90% of 20 held-out pairs" in result.verdict.message
    assert HELD_OUT_PAIRS in result.report_path.read_text(encoding="utf-8")
    assert read_metrics(result.folder / "metrics.jsonl")[1].evaluations[0].metrics[HELD_OUT_PAIRS] == fraction


@pytest.mark.integration
def test_pairs_are_held_out_by_prompt(tmp_path):
    write_preferences(tmp_path / "data", lines=60)
    config = make_preference_config(tmp_path, held_out=0.2, training={"learning_rate": 1e-3})
    run = make_pipeline_run(config)
    sides = [{pair.sample.prompt.text for pair in pairs} for pairs in (run.data, run.held_out_data)]
    assert not sides[0] & sides[1] and len(sides[0]) + len(sides[1]) == 60 and 4 <= len(sides[1]) <= 20
    planned = build_static_plan(run.config, run.algorithm)
    report = run_rounds(run).reports[1]
    [judging] = [cost for cost in report.costs if cost.stage == "judge"]
    assert judging.passes == len(run.held_out_data) * planned.passes["judge"]
    assert report.selected == len(run.data)
    assert report.evaluations[0].metrics[HELD_OUT_PAIRS].count == len(run.held_out_data)


def test_invalid_preference_setup_is_rejected(tmp_path):
    for settings, message in (
        ({"algorithm": {"name": "raft"}, "data": {"eval_fraction": 0.2}}, "data.eval_fraction is for preferences"),
        ({"algorithm": {"name": "raft"}, "rewards": []}, "at least one reward needs a weight"),
    ):
        data = {"path": str(tmp_path / "data")} | settings.pop("data", {})
        with pytest.raises(ConfigError, match=message):
            build_algorithm(make_tiny_config(tmp_path, data=data, **settings))
