"""The format number of a run folder, and the runs of earlier versions."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest
import yaml

from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import (
    RUN_FORMAT,
    diff_configs,
    dump_config,
    dump_saved_config,
    find_removed_settings,
    load_config,
    load_given_config,
    load_saved_config,
)
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, ResumeError
from raftdiff.core.layout import RunPaths
from raftdiff.loop.rounds import run_rounds
from raftdiff.runtime.interrupts import Interrupted
from raftdiff.workflows.report import rewrite_report
from support.tiny_runs import RecordingDisplay, make_three_weights_run, make_tiny_config

SAVED_BY_0_4 = Path(__file__).with_name("saved-0.4.0.yaml")  # the resolved defaults, as that version wrote them
DRAFT = {"steps": 1, "keep": 2}


def change(text: str, changes: dict[str, Any]) -> str:
    """Set dotted keys in a YAML text."""
    values = yaml.safe_load(text)
    for key, value in changes.items():
        *sections, name = key.split(".")
        parent = values
        for section in sections:
            parent = parent.setdefault(section, {})
        parent[name] = value
    return yaml.safe_dump(values)


def write_0_4(folder: Path, changes: dict[str, Any]) -> Path:
    path = RunPaths(folder).config
    path.write_text(change(SAVED_BY_0_4.read_text(), changes))
    return path


def test_saved_config_has_the_format_number_and_starts_another_run(tmp_path):
    config = resolve(RunConfig())
    path = tmp_path / "config.yaml"
    path.write_text(dump_saved_config(config))
    assert path.read_text().startswith(f"format: {RUN_FORMAT}\n")
    assert load_saved_config(path) == config
    assert load_config(path) == config


def test_later_format_is_rejected(tmp_path):
    path = tmp_path / "config.yaml"
    path.write_text(change(dump_saved_config(RunConfig()), {"format": RUN_FORMAT + 1}))
    with pytest.raises(ConfigError, match="upgrade raftdiff"):
        load_saved_config(path)


def test_run_of_0_3_is_rejected_in_one_line(tmp_path):
    values = yaml.safe_load(SAVED_BY_0_4.read_text())
    del values["training"]["target_drift"]
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(values))
    with pytest.raises(ConfigError, match="LoRA files still load") as error:
        load_saved_config(tmp_path / "config.yaml")
    assert "\n" not in str(error.value)


def test_run_of_0_4_keeps_its_method():
    saved = load_saved_config(SAVED_BY_0_4)
    assert resolve(saved) == saved
    assert diff_configs(resolve(RunConfig()), saved)["sampling.rollout_steps"] == (10, 25)
    assert find_removed_settings(SAVED_BY_0_4) == {}


@pytest.mark.parametrize(("algorithm", "steps"), [("raft", 25), ("reward-gradient", 7)])
def test_trajectory_steps_of_0_4_apply_to_the_algorithms_that_used_them(tmp_path, algorithm, steps):
    path = write_0_4(tmp_path, {"algorithm": {"name": algorithm}, "sampling.trajectory_steps": 7})
    assert resolve(load_saved_config(path)).sampling.rollout_steps == steps


def test_run_of_0_4_keeps_published_ocr_rule(tmp_path):
    path = write_0_4(tmp_path, {"rewards": [{"name": "ocr", "options": {}}]})
    assert load_saved_config(path).rewards[0].options == {"rule": "flow-grpo"}
    path.write_text(dump_saved_config(RunConfig(rewards=["ocr"])))
    assert load_saved_config(path).rewards[0].options == {}


def test_run_of_0_4_without_trigger_is_not_asked_again(tmp_path):
    path = write_0_4(tmp_path, {"algorithm": {"name": "sft"}, "references": "photos", "adapter.triggers": None})
    assert load_saved_config(path).adapter.triggers == []


@pytest.mark.parametrize("algorithm", ["raft", "nft", "ram"])
def test_algorithms_of_0_4_lose_their_norm_weight(tmp_path, algorithm):
    path = write_0_4(tmp_path, {"algorithm": {"name": algorithm, "options": {"norm_weight": 0.0}}})
    assert "norm_weight" not in resolve(load_saved_config(path)).algorithm.options


def test_policy_gradient_of_0_4_with_a_fixed_rate_keeps_its_batch_size(tmp_path):
    changes = {"algorithm": {"name": "policy-gradient"}, "training.learning_rate": 1e-4, "training.batch_size": None}
    assert resolve(load_saved_config(write_0_4(tmp_path, changes))).training.batch_size == 8


def test_plugin_keeps_an_option_that_raft_has_lost(tmp_path):
    path = write_0_4(tmp_path, {"algorithm": {"name": "mine:Mine", "options": {"norm_weight": 0.5}}})
    assert load_saved_config(path).algorithm.options == {"norm_weight": 0.5}


def test_given_settings_of_0_4_open(tmp_path):
    paths = RunPaths(tmp_path)
    changes = {"sampling.trajectory_steps": 7, "sampling.draft": DRAFT, "evaluation.plateau_rounds": 3}
    paths.given_config.write_text(change("rounds: 9", changes))
    assert load_given_config(paths) == RunConfig(rounds=9, sampling={"rollout_steps": 7})


@pytest.mark.parametrize("key", ["sampling.draft", "evaluation.on_reward_hacking", "evaluation.plateau_rounds"])
def test_removed_setting_in_a_users_file_is_explained(tmp_path, key):
    (tmp_path / "run.yaml").write_text(change("rounds: 9", {key: None}))
    with pytest.raises(ConfigError, match=f"'{key}' .it was removed"):
        load_config(tmp_path / "run.yaml")


def train_like_0_4(output: Path, changes: dict[str, Any], display: RecordingDisplay | None = None) -> RunConfig:
    """Train one round that saves these settings and no format number. Return the settings for a second round."""
    config = resolve(make_tiny_config(output, rounds=1))
    with pytest.MonkeyPatch.context() as patch:
        for module in ("resume", "checkpointing"):
            patch.setattr(f"raftdiff.loop.{module}.dump_saved_config", lambda run: change(dump_config(run), changes))
        run_rounds(make_three_weights_run(config, display=display))
    return load_saved_config(config.paths.config).model_copy(update={"rounds": 2})


@pytest.mark.integration
def test_run_of_0_4_resumes_without_its_stopping_rule_and_logs_that(tmp_path):
    config = train_like_0_4(tmp_path, {"sampling.draft": None, "evaluation.on_reward_hacking": "stop"})
    display = RecordingDisplay()
    assert run_rounds(make_three_weights_run(config, display=display), resume=True).reports[-1].round == 2
    assert "resuming without evaluation.on_reward_hacking" in display.text
    assert yaml.safe_load(config.paths.config.read_text())["format"] == RUN_FORMAT


@pytest.mark.integration
def test_round_that_0_4_left_unfinished_starts_again(tmp_path):
    def stop_in_training(round: int, stage: str) -> None:
        if stage == "train":
            display.advance = lambda *_: signal.raise_signal(signal.SIGTERM)

    display = RecordingDisplay(stop_in_training)
    with pytest.raises(Interrupted):
        train_like_0_4(tmp_path, {}, display)
    display = RecordingDisplay()
    run_rounds(make_three_weights_run(resolve(make_tiny_config(tmp_path, rounds=1)), display=display), resume=True)
    assert "round 1 starts again: raftdiff 0.4.0" in display.text


@pytest.mark.integration
@pytest.mark.parametrize(("key", "value"), [("sampling.draft", DRAFT), ("algorithm.options.anchor_below", 0.3)])
def test_run_of_0_4_that_trained_with_a_removed_setting_opens_but_does_not_resume(tmp_path, key, value):
    config = train_like_0_4(tmp_path, {key: value})
    rewrite_report(config.folder)
    with pytest.raises(ResumeError, match=key):
        run_rounds(make_three_weights_run(config), resume=True)


def test_policy_gradients_of_0_5_keep_all_their_steps(tmp_path):
    config = resolve(RunConfig(algorithm="policy-gradient", sampling={"num_inference_steps": 30}))
    values = yaml.safe_load(dump_saved_config(config))
    del values["algorithm"]["options"]["timestep_fraction"]
    values["sampling"]["rollout_steps"] = None
    path = tmp_path / "config.yaml"
    path.write_text(yaml.safe_dump(values))
    resumed = resolve(load_saved_config(path))
    assert resumed.algorithm.options["timestep_fraction"] == 1
    assert resumed.sampling.rollout_steps == 30
