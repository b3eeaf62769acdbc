"""Votes train a reward, and a run trains on that."""

from __future__ import annotations

import csv
import json
import logging
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from raftdiff.assembly.build import build
from raftdiff.assembly.checks import check_run
from raftdiff.assembly.resolve import resolve
from raftdiff.config.loading import load_preset, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError, DataError, ResumeError
from raftdiff.loop.rounds import run_rounds
from raftdiff.planning.static_plan import build_static_plan
from raftdiff.reward_models.preferences.reward import HEAD_FILE, PreferenceReward
from raftdiff.reward_models.preferences.votes import describe_vote_model, train_vote_model
from raftdiff.workflows.evaluate import evaluate_lora
from support.cli import run_cli
from support.gradients import check_gradients
from support.references import BLUE, RED, save_tiny_dino, write_examples
from support.tiny_app import save_model
from support.tiny_runs import make_tiny_config


def write_votes(folder: Path, chosen: str = "red", rejected: str = "blue") -> None:
    """Write 50 votes without captions."""
    write_examples(folder / "red", 50, RED)
    write_examples(folder / "blue", 50, BLUE)
    rows = [{"chosen": f"{chosen}/{index}.png", "rejected": f"{rejected}/{index}.png"} for index in range(50)]
    (folder / "votes.jsonl").write_text("\n".join(map(json.dumps, rows)))


def change(config: RunConfig, **settings: Any) -> RunConfig:
    return parse_config(config.model_dump(mode="json") | settings, where="test")


@pytest.fixture(scope="module")
def finished(tmp_path_factory) -> RunConfig:
    folder = tmp_path_factory.mktemp("votes")
    write_votes(folder)
    config = make_tiny_config(
        folder / "runs",
        rounds=1,
        model={"path": str(save_model(folder / "model"))},
        data=str(folder / "votes.jsonl"),
        rewards=[{"name": "preference", "options": {"model": str(save_tiny_dino(folder / "dino"))}}],
    )
    run_rounds(build(config))
    return config


@pytest.fixture
def copied(finished, tmp_path) -> RunConfig:
    """The run without its cache."""
    shutil.copytree(finished.folder, tmp_path / finished.name)
    return change(finished, output=str(tmp_path))


@pytest.mark.integration
def test_run_reports_accuracy_and_does_not_imitate_the_votes(finished, caplog):
    with caplog.at_level(logging.INFO, logger="raftdiff"):
        run = build(finished)
    assert "50 votes predicts 100%" in caplog.text
    assert "enough to train on" in caplog.text
    assert not run.data


@pytest.mark.integration
def test_saved_reward_ranks_new_images(finished, tmp_path):
    for name, color in (("a", (190, 60, 60)), ("b", (60, 60, 190))):
        (write_examples(tmp_path, 1, color) / "0.png").rename(tmp_path / f"{name}.png")
        (tmp_path / f"{name}.txt").write_text("a square")
    reward = ["--reward=preference", f"--option=preference.path={finished.paths.reward}", "--reward=jpeg"]
    assert run_cli("score", tmp_path, *reward).code == 0
    red, blue = csv.DictReader((tmp_path / "scores.csv").read_text().splitlines())
    assert float(red["preference"]) - float(blue["preference"]) == pytest.approx(2, abs=0.7)
    search = ["--prompts=a square", "--seeds=1", "--best-of=2", f"--output={tmp_path / 'best'}"]
    result = run_cli("sample", f"--lora={finished.folder}", *search, *reward)
    assert result.code == 0, result.err


def test_saved_reward_has_gradients(finished):
    check_gradients(PreferenceReward(finished.paths.reward), 14, within=0.05)


@pytest.mark.integration
def test_resume_and_evaluate_use_the_saved_reward(copied, caplog):
    result = run_rounds(build(change(copied, rounds=2)), resume=True)
    evaluation = evaluate_lora(copied.folder)
    assert evaluation.base[0].per_sample["preference"] == pytest.approx(result.base[0].per_sample["preference"])
    assert not list(Path(copied.output).glob(".cache/votes-*"))
    assert "its scores may differ" not in caplog.text


@pytest.mark.integration
def test_resume_restores_a_half_copied_reward(copied):
    head = copied.paths.reward / HEAD_FILE
    original = head.read_bytes()
    head.unlink()
    run_rounds(build(copied), resume=True)
    assert head.read_bytes() == original


@pytest.mark.integration
def test_resume_rejects_other_votes_and_keeps_the_reward(copied):
    folder = Path(copied.data.path).parent
    original = (copied.paths.reward / HEAD_FILE).read_bytes()
    write_votes(folder, "blue", "red")
    try:
        with pytest.raises(ResumeError, match="votes.jsonl changed"):
            run_rounds(build(copied), resume=True)
    finally:
        write_votes(folder)
    assert (copied.paths.reward / HEAD_FILE).read_bytes() == original


@pytest.mark.integration
def test_dpo_trains_on_the_pairs(finished):
    data = {"path": finished.data.path, "uncaptioned": "empty", "limit": 4}
    result = run_rounds(build(change(finished, name="dpo", algorithm="dpo", data=data)))
    assert result.reports[1].selected == 4
    assert result.reports[1].requested == 0
    assert "collect at least 50" in describe_vote_model(result.config.paths.reward)


def test_votes_without_a_pattern_ask_for_more(tmp_path):
    train_vote_model([(index, 50 + index) for index in range(50)], torch.eye(100), tmp_path / "model", {})
    description = describe_vote_model(tmp_path / "model")
    assert "predicts 50%" in description
    assert "More votes are needed" in description


def test_votes_that_cancel_out_are_rejected(tmp_path):
    with pytest.raises(DataError, match="cancel out"):
        train_vote_model([(0, 1), (1, 0)], torch.eye(2), tmp_path / "model", {})


@pytest.mark.parametrize("preset", ["sdxl-votes", "shapes-votes"])
def test_presets_take_dpo_at_its_defaults(preset):
    config = resolve(change(load_preset(preset), algorithm="dpo"))
    assert check_run(config).trains_on == "data"
    assert (config.rounds, config.training.epochs, config.training.steps) == (4, 2, None)


@pytest.mark.parametrize("algorithm", ["raft", "rest", "nft", "reward-gradient"])
def test_other_algorithms_train_only_on_samples(algorithm):
    config = resolve(change(load_preset("sdxl-votes"), algorithm=algorithm, model="shapes"))
    assert build_static_plan(config, check_run(config)).data == 0


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"data": None}, "votes in data.path"),
        ({"data": {"path": "votes", "eval_fraction": 0.2}}, "data.eval_fraction"),
        ({"data": {"path": "votes", "mix_ratio": 0.5}}, "data.mix_ratio"),
        ({"model": {"modality": "text"}, "sampling": {}}, "votes on images"),
        ({"evaluation": {"held_out_rewards": ["preference"]}}, "only one"),
    ],
)
def test_conflicting_settings_are_rejected(settings, message):
    with pytest.raises(ConfigError, match=message):
        check_run(resolve(change(load_preset("shapes-votes"), **settings)))
