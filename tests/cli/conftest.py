"""A tiny pipeline, and runs of it that commands are called on."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.cli import run_cli
from support.tiny_runs import make_tiny_pipeline


def make_plain_config(model: Path, output: Path) -> dict[str, Any]:
    """A run of one round, as a configuration file has it."""
    return {
        "output": str(output),
        "rounds": 1,
        "model": {"path": str(model)},
        "adapter": {"rank": 2},
        "prompts": {"source": ["a red circle", "a blue square"]},
        "rewards": [{"name": "jpeg"}],
        "sampling": {"samples_per_prompt": 2, "num_inference_steps": 2, "guidance_scale": 1.0},
        "training": {"steps": 2, "batch_size": 2},
        "evaluation": {"every": 1, "seeds_per_prompt": 1},
        "tracker": "none",
    }


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a tiny pipeline."""
    folder = tmp_path_factory.mktemp("model")
    make_tiny_pipeline().save_pretrained(folder)
    return folder


@pytest.fixture
def write_run_config(tmp_path: Path, model: Path) -> Callable[..., Path]:
    """Writes a run.yaml with some settings changed; returns its path."""

    def write(**changes: Any) -> Path:
        config = make_plain_config(model, tmp_path / "runs")
        for name, value in changes.items():
            config[name] = config.get(name, {}) | value if isinstance(value, dict) else value
        path = tmp_path / "run.yaml"
        path.write_text(yaml.safe_dump(config), encoding="utf-8")
        return path

    return write


@pytest.fixture(scope="session")
def finished_run(tmp_path_factory: pytest.TempPathFactory, model: Path) -> Path:
    """The folder of a run that `raftdiff train` made."""
    folder = tmp_path_factory.mktemp("finished")
    (folder / "run.yaml").write_text(yaml.safe_dump(make_plain_config(model, folder)), encoding="utf-8")
    result = run_cli("train", folder / "run.yaml", "--name", "made")
    assert result.code == 0, result.err
    assert "the model changes little in" in result.out
    assert "report " in result.out and str(folder / "made" / "made.safetensors") in result.out
    return folder / "made"
