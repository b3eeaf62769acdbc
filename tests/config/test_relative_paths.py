"""A run whose paths were relative opens from any working directory."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import get_args

import pytest

from raftdiff.app.runs import RunFolder, RunIndex
from raftdiff.app.state import AppConfig, load_app_state
from raftdiff.config.loading import dump_config, dump_saved_config, list_settings
from raftdiff.config.overrides import read_run_config
from raftdiff.config.paths import PATH_OPTIONS, PATH_SETTINGS, make_paths_absolute
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import MissingExtraError
from raftdiff.core.registry import JUDGES, REWARDS, _get_option_types, model_path
from support.cli import run_cli
from support.tiny_app import save_model, write_lora
from support.tiny_runs import PROMPTS, make_tiny_config


def run_to_success(*arguments: object) -> str:
    result = run_cli(*arguments)
    assert result.code == 0, result.err
    return result.out + result.err


@pytest.mark.integration
@pytest.mark.parametrize("output", ["runs", "../runs"])
def test_commands_open_run_from_another_directory(output: str, tmp_path: Path, monkeypatch, caplog):
    project = tmp_path / "project"
    save_model(project / "model")
    write_lora(project / "style", seed=0)
    shutil.copytree(model_path("shapes", "clip"), project / "scorer")
    (project / "prompts.txt").write_text("\n".join(PROMPTS))
    config = make_tiny_config(
        Path(output),
        rounds=1,
        model={"path": "model", "loras": [{"path": "style", "weight": 0.01}]},
        prompts={"source": "prompts.txt"},
        rewards=[{"name": "clip", "options": {"model": "scorer"}}],
    )
    (project / "run.yaml").write_text(dump_config(config))
    monkeypatch.chdir(project)
    run_to_success("train", "run.yaml")
    folder = config.folder.resolve()
    assert read_run_config(config.folder).model.path == "model"

    (tmp_path / "other" / "place" / "model").mkdir(parents=True)  # not the run's
    monkeypatch.chdir(tmp_path / "other" / "place")
    run_to_success("sample", "--lora", folder, "--prompts", "a", "--seeds=1", "--output", "images")
    run_to_success("evaluate", folder)
    run_to_success("export", folder, "--format", "kohya", "--output", "kohya.safetensors")
    state = load_app_state(AppConfig(runs=folder.parent, loras=[str(folder)]), RunIndex(folder.parent))
    assert Path(state.model.path) == project / "model"
    assert state.warnings == []
    assert Path(RunFolder(folder, "run").given_config.model.path) == project / "model"
    messages = run_to_success("resume", folder, "--rounds", "2")
    assert "may differ" not in messages + caplog.text
    monkeypatch.chdir(project)
    run_to_success("resume", folder, "--rounds", "3")


def test_moved_project_and_run_without_record_use_the_files_beside_them(tmp_path: Path):
    folder = tmp_path / "moved" / "runs" / "run"
    folder.mkdir(parents=True)
    (folder / "config.yaml").write_text(dump_saved_config(make_tiny_config(Path("runs"), model={"path": "model"})))
    for project in ("moved", "original"):
        (tmp_path / project / "model").mkdir(parents=True)
    assert Path(read_run_config(folder).model.path) == tmp_path / "moved" / "model"
    (folder / "working_directory.txt").write_text(str(tmp_path / "original"))
    assert Path(read_run_config(folder).model.path) == tmp_path / "moved" / "model"


def test_only_paths_become_absolute(tmp_path: Path):
    for name in ("shapes", "train", "t5", "mine.pt"):
        (tmp_path / name).touch()
    nested = {"name": "clip", "options": {"model": "t5"}}
    options = {"split": "train", "pattern": ".", "model": "shapes", "file": "mine.pt", "rewards": [nested]}
    config = RunConfig.model_validate(
        {
            "model": {"path": "shapes", "vae": "owner/name", "text_encoders": {"text_encoder": "t5"}},
            "prompts": {"source": ["train", "mine.pt"]},
            "rewards": [{"name": "mine:Reward", "options": options}],
            "data": {"path": "shapes"},
        }
    )
    expected = config.model_dump()
    expected["model"]["text_encoders"]["text_encoder"] = str(tmp_path / "t5")
    expected["rewards"][0]["options"]["file"] = str(tmp_path / "mine.pt")
    expected["rewards"][0]["options"]["rewards"] = [{"name": "clip", "options": {"model": str(tmp_path / "t5")}}]
    expected["data"]["path"] = str(tmp_path / "shapes")
    assert make_paths_absolute(config, [tmp_path]).model_dump() == expected


def test_all_path_settings_and_options_are_listed():
    settings = list_settings(RunConfig)
    assert set(PATH_SETTINGS) <= settings.keys()
    declared = {key for key, field in settings.items() if "_expand_home" in repr((field.annotation, field.metadata))}
    assert declared - set(PATH_SETTINGS) == {"model.text_encoders"}

    options = set()
    for registry in (REWARDS, JUDGES):
        for name in filter(registry.is_builtin, registry.names()):
            try:
                hints = _get_option_types(registry.load(name))
            except MissingExtraError:
                continue
            options |= {option for option, hint in hints.items() if Path in (hint, *get_args(hint))}
    assert options - set(PATH_OPTIONS) == set()
