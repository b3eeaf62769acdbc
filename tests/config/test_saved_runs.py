"""The format number of a run folder, and the runs of earlier versions."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from raftdiff.assembly.resolve import resolve
from raftdiff.config.formats import RUN_FORMAT
from raftdiff.config.loading import (
    dump_saved_config,
    load_config,
    load_given_config,
    load_saved_config,
)
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths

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


def test_run_of_0_4_without_trigger_is_not_asked_again(tmp_path):
    path = write_0_4(tmp_path, {"algorithm": {"name": "sft"}, "references": "photos", "adapter.triggers": None})
    assert load_saved_config(path).adapter.triggers == []


@pytest.mark.parametrize("algorithm", ["raft", "nft"])
def test_algorithms_of_0_4_lose_their_norm_weight(tmp_path, algorithm):
    path = write_0_4(tmp_path, {"algorithm": {"name": algorithm, "options": {"norm_weight": 0.0}}})
    assert "norm_weight" not in resolve(load_saved_config(path)).algorithm.options


def test_plugin_keeps_an_option_that_raft_has_lost(tmp_path):
    path = write_0_4(tmp_path, {"algorithm": {"name": "mine:Mine", "options": {"norm_weight": 0.5}}})
    assert load_saved_config(path).algorithm.options == {"norm_weight": 0.5}


def test_given_settings_of_0_4_open_and_start_another_run(tmp_path, caplog):
    paths = RunPaths(tmp_path)
    changes = {"sampling.trajectory_steps": 7, "sampling.draft": DRAFT, "evaluation.plateau_rounds": 3}
    paths.given_config.write_text(change("rounds: 9", changes))
    assert load_given_config(paths) == RunConfig(rounds=9)
    assert load_config(paths.given_config) == RunConfig(rounds=9)
    assert "ignoring sampling.draft" in caplog.text


def test_removed_setting_in_a_users_file_is_unknown(tmp_path):
    (tmp_path / "run.yaml").write_text(change("rounds: 9", {"sampling.draft": DRAFT}))
    with pytest.raises(ConfigError, match="unknown key 'sampling.draft'"):
        load_config(tmp_path / "run.yaml")


@pytest.mark.parametrize(
    ("number", "modality", "algorithm", "is_kept"),
    [
        (4, "image", "raft", False),
        (4, "text", "raft", True),
        (4, "image", "nft", True),
        (4, "image", "policy-gradient", True),
        (5, "image", "raft", True),
        (RUN_FORMAT, "image", "raft", True),
    ],
)
def test_only_a_kl_weight_without_a_unit_is_dropped(tmp_path, caplog, number, modality, algorithm, is_kept):
    changes = {"model.modality": modality, "algorithm.name": algorithm, "algorithm.options.kl_weight": 0.01}
    (tmp_path / "run.yaml").write_text(change(f"format: {number}", changes))
    assert load_config(tmp_path / "run.yaml").algorithm.options == ({"kl_weight": 0.01} if is_kept else {})
    assert ("kl_weight" not in caplog.text) == is_kept
