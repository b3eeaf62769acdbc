"""The cache of `plan_run`: what reuses an entry, and what must not."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftdiff import ConfigError, Plan, plan_run
from raftdiff.config.loading import parse_config
from raftdiff.planning import cache
from support import tiny_models

pytestmark = pytest.mark.integration


@pytest.fixture
def model(tmp_path) -> Path:
    tiny_models.FAMILIES["sd3"]().save_pretrained(tmp_path / "model")
    return tmp_path / "model"


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(cache, "FOLDER", str(tmp_path / "plans"))


def list_profiles(folder: Path) -> dict[Path, int]:
    """Return the inode of each cached profile. Every trace writes a new file."""
    return {entry: entry.stat().st_ino for entry in folder.glob("plans/profile-*")}


def make_plan(model: Path, gpu: str = "RTX 4090", **overrides: Any) -> Plan:
    settings = {"model": {"path": str(model)}, "prompts": ["a fox"], "rewards": ["clip"], "adapter": {"rank": 4}}
    return plan_run(parse_config(settings | overrides, where="test"), gpu=gpu)


def test_other_rounds_prompts_and_gpus_reuse_profile(model, tmp_path):
    first = make_plan(model)
    profiles = list_profiles(tmp_path)
    assert len(profiles) == 1
    other = make_plan(model, gpu="H100", rounds=7, prompts=["a fox", "a hen"])
    assert (other.speed.device, len(other.rounds), other.prompts) == ("an H100", 1 + 7, 2)
    assert make_plan(model).speed == first.speed
    assert list_profiles(tmp_path) == profiles


@pytest.mark.slow
def test_second_plan_imports_no_model_library(model, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    arguments = ["plan", "--preset=sdxl-taste", f"--model.path={model}", "--gpu=H100"]
    arguments += ["--model.height=64", "--model.width=64"]  # the tiny model has no position embeddings for 1024 pixels
    command = [sys.executable, "-X", "importtime", "-m", "raftdiff", *arguments]
    subprocess.run(command, capture_output=True, check=True)
    second = subprocess.run([*command, "--rounds=9"], capture_output=True, text=True, check=True)
    assert second.stdout.startswith("On an H100")
    imported = {line.rpartition("|")[2].strip() for line in second.stderr.splitlines()}
    assert imported & {"torch", "diffusers", "transformers", "torchvision"} == {"torch"}


@pytest.mark.slow
def test_changed_adapters_and_model_files_are_traced_again(model):
    parameters = make_plan(model).speed.parameters
    assert make_plan(model, adapter={"rank": 8}).speed.parameters == 2 * parameters

    file = model / "transformer" / "config.json"
    config = json.loads(file.read_text())
    config["num_layers"] += 1
    file.write_text(json.dumps(config))
    assert make_plan(model).speed.parameters > parameters


@pytest.mark.parametrize("changed_file", ["editable/__init__.py", "library-2.0.dist-info"])
@pytest.mark.slow
def test_changed_code_is_traced_again(model, tmp_path, monkeypatch, request, changed_file):
    (tmp_path / "editable").mkdir()
    (tmp_path / "editable" / "__init__.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(cache, "SOURCE_PACKAGES", ("editable",))
    forget_hash = cache._hash_installed_code.cache_clear  # as in a new process
    request.addfinalizer(forget_hash)
    forget_hash()
    make_plan(model)
    (tmp_path / changed_file).write_text("# new")
    forget_hash()
    make_plan(model)
    assert len(list_profiles(tmp_path)) == 2


@pytest.mark.slow
def test_corrupt_profile_is_ignored(model, tmp_path):
    expected = make_plan(model).speed
    [entry] = tmp_path.glob("plans/profile-*")
    entry.write_bytes(entry.read_bytes()[:100])
    assert make_plan(model).speed == expected


def test_unwritable_cache_is_ignored(model, tmp_path):
    (tmp_path / "plans").touch()
    assert make_plan(model).speed is not None


def test_invalid_reward_option_is_rejected_after_valid_one(model):
    make_plan(model)
    for _ in range(2):
        with pytest.raises(ConfigError, match="unknown_option"):
            make_plan(model, rewards=[{"name": "clip", "options": {"unknown_option": 1}}])
