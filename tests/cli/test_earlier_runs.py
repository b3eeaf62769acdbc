"""Runs of 0.6.0 and earlier do not resume, but their LoRAs and reports stay usable."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import yaml
from safetensors.torch import load_file

import raftdiff
from raftdiff.config.comparison import merge_settings
from raftdiff.config.overrides import read_run_config
from raftdiff.core.errors import ResumeError
from raftdiff.pipelines.diffusion.families import NON_PORTABLE_MODULES
from support.cli import run_cli, run_cli_failing

pytestmark = pytest.mark.integration

SAVED_SETTINGS = {
    "0.4.0": {"sampling": {"draft": {"steps": 1}}, "algorithm": {"options": {"norm_weight": 0.3}}},
    "0.5.0": {"format": 1, "evaluation": {"lpips": "weights"}},
    "0.6.0": {"format": 2},
}


@pytest.fixture(params=SAVED_SETTINGS)
def earlier_run(request, finished_run: Path, tmp_path: Path) -> Path:
    """A moved copy of a run, with the format and the removed settings of an earlier version."""
    folder = shutil.copytree(finished_run, tmp_path / "old")
    for file in (folder / "config.yaml", folder / "given.yaml"):
        values = yaml.safe_load(file.read_text())
        del values["format"]
        file.write_text(yaml.safe_dump(merge_settings(values, SAVED_SETTINGS[request.param])))
    return folder


def read_modification_times(folder: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in folder.rglob("*")}


def test_resume_rejects_a_too_old_run_without_writing_and_suggests_init_from(earlier_run):
    before = read_modification_times(earlier_run)
    assert "adapter.init_from" in run_cli_failing("resume", earlier_run, code=1)
    assert read_modification_times(earlier_run) == before


def test_python_api_does_not_resume_either(earlier_run, model):
    before = read_modification_times(earlier_run)
    with pytest.raises(ResumeError, match="init_from"):
        raftdiff.align(model, reward="jpeg", prompts=["a", "b"], output=earlier_run.parent, name="old", resume=True)
    with pytest.raises(ResumeError, match="init_from"):
        raftdiff.run_rounds(raftdiff.build(read_run_config(earlier_run)), resume=True)
    assert read_modification_times(earlier_run) == before


def test_lora_loads_exports_and_is_evaluated(earlier_run, tmp_path):
    for command in (
        ["sample", "--lora", earlier_run, "--prompts=a", "--seeds=1", "--output", tmp_path / "images"],
        ["export", earlier_run, "--format=kohya", "--output", tmp_path / "old.safetensors"],
        ["evaluate", earlier_run],
    ):
        result = run_cli(*command)
        assert result.code == 0, result.err


def test_lora_with_layers_that_are_now_left_out_is_evaluated(write_run_config, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(NON_PORTABLE_MODULES, "UNet2DConditionModel", ())
        assert run_cli("train", write_run_config(adapter={"targets": "all"}), "--name", "old").code == 0
    folder = tmp_path / "runs" / "old"
    assert "unet.conv_in.lora_A.weight" in load_file(folder / "lora" / "pytorch_lora_weights.safetensors")
    file = folder / "config.yaml"
    file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text()) | {"format": 2}))
    result = run_cli("evaluate", folder)
    assert result.code == 0, result.err


def test_report_is_written_again(earlier_run):
    (earlier_run / "report.html").unlink()
    assert raftdiff.rewrite_report(earlier_run).report_path.is_file()
