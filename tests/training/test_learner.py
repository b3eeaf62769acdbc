"""The public learner, in a loop without a run folder."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

import raftdiff
from support.classes import Hue
from support.tiny_runs import ADAPTER_FILE, make_pipeline_run, make_tiny_config

pytestmark = pytest.mark.integration

DEFAULT_RECIPE = {
    "algorithm": {"options": {"baseline": True}},
    "training": {"learning_rate": "auto", "timesteps": "balanced", "steps": None, "batch_size": 1},
    "rounds": 3,
}


def start(output: Path, **settings) -> tuple[raftdiff.Run, raftdiff.Learner]:
    run = make_pipeline_run(make_tiny_config(output, **DEFAULT_RECIPE | settings))
    base_samples = raftdiff.sample_held_out(run.policy, run.held_out, run.config)
    return run, raftdiff.Learner(run.policy, run.algorithm, run.config, base_samples)


def take_round(run: raftdiff.Run, learner: raftdiff.Learner) -> dict[str, float]:
    with learner.use_ema():
        samples = raftdiff.sample_candidates(run.policy, run.prompts, run.config, learner.round + 1)
    return learner.update(raftdiff.score_groups(samples, run.rewards, run.config))


@pytest.mark.parametrize("num_saved_rounds", [0, 1])
def test_saved_learner_continues_with_the_same_weights(tmp_path, num_saved_rounds):
    run, learner = start(tmp_path)
    for _ in range(num_saved_rounds):
        take_round(run, learner)
    learner.save(tmp_path / "learner.safetensors")
    expected = [take_round(run, learner) for _ in range(3)]
    assert {"drift", "total_drift", "step_scale"} <= expected[-1].keys()

    other_run, loaded = start(tmp_path)
    loaded.load(tmp_path / "learner.safetensors")
    assert [take_round(other_run, loaded) for _ in range(3)] == expected
    torch.testing.assert_close(loaded.state(), learner.state(), rtol=0, atol=0)
    assert not run.config.folder.exists()


def test_example_with_a_numpy_weight_trains_like_one_with_a_float(tmp_path):
    def train(weight: float) -> dict[str, float]:
        run, learner = start(tmp_path)
        samples = raftdiff.sample_candidates(run.policy, run.prompts, run.config, 1)
        groups = raftdiff.score_groups(samples, run.rewards, run.config)
        return learner.update(groups, after_select=lambda examples: [replace(e, weight=weight) for e in examples])

    assert train(np.float64(0.5)) == train(0.5)


def test_drift_needs_samples_of_the_base_model(tmp_path):
    run, _ = start(tmp_path)
    with pytest.raises(raftdiff.ConfigError, match="base_samples"):
        take_round(run, raftdiff.Learner(run.policy, run.algorithm, run.config))


@pytest.mark.parametrize("method", ["use_ema", "use_average"])
def test_average_is_neither_trained_nor_saved_in_place_of_the_weights(tmp_path, method):
    run, learner = start(tmp_path)
    with getattr(learner, method)():
        with pytest.raises(raftdiff.ConfigError, match="use_ema"):
            take_round(run, learner)
        with pytest.raises(raftdiff.ConfigError, match="use_ema"):
            learner.save(tmp_path / "learner.safetensors")


def test_schedule_that_has_ended_takes_no_further_round(tmp_path):
    run, learner = start(tmp_path, rounds=1, training={"schedule": "linear"})
    with torch.no_grad():  # as in a caller's sampling loop
        take_round(run, learner)
    with pytest.raises(raftdiff.ConfigError, match="training.schedule"):
        take_round(run, learner)


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({"adapter": {"alpha": 8}}, "adapter.alpha is 2.0 in the file and 8.0 here"),
        ({"adapter": {"rank": 4}}, "adapter.rank is 2 in the file and 4 here$"),
        ({"adapter": {"rank_stabilized": True}}, "adapter.rank_stabilized"),
        ({"training": {"optimizer": "adamw"}}, "training.optimizer"),
    ],
)
def test_state_of_other_settings_is_rejected(tmp_path, settings, name):
    start(tmp_path)[1].save(tmp_path / "learner.safetensors")
    with pytest.raises(raftdiff.WeightsError, match=name):
        start(tmp_path, **settings)[1].load(tmp_path / "learner.safetensors")


@pytest.mark.parametrize(("name", "content"), [("", "a folder"), (ADAPTER_FILE, "an exported LoRA")])
def test_exported_lora_is_no_state(tmp_path, name, content):
    run, learner = start(tmp_path)
    run.policy.export(tmp_path / "lora")
    with pytest.raises(raftdiff.WeightsError, match=rf"is {content}.*adapter\.init_from"):
        learner.load(tmp_path / "lora" / name)


@pytest.mark.parametrize(("targets", "expected"), [((0.25, 0.25, 0.5), [1, 0.5, 0.5]), ((), [1, 1])])
def test_pair_with_a_rare_class_counts_more_if_shares_have_targets(tmp_path, targets, expected):
    class ListedHue(Hue):
        def classify(self, samples):
            return torch.eye(3)[[hues[sample.id] for sample in samples]]

    run, learner = start(tmp_path)
    samples = raftdiff.sample_candidates(run.policy, run.prompts, run.config, 1)
    # The scores are log(1), log(0.5) and log(2): the first prompt spans twice the range of the next two.
    hues = dict(zip([sample.id for sample in samples], [2, 1, 0, 1, 0, 2, 1, 1], strict=True))
    history = raftdiff.RewardHistory()
    groups = raftdiff.score_groups(samples, [ListedHue(targets)], run.config, history=history)
    selected = []
    learner.update(groups, history=history, after_select=lambda examples: selected.extend(examples) or [])
    assert [example.weight for example in selected] == pytest.approx(expected)
