"""The file for ComfyUI that every run of images writes."""

from __future__ import annotations

import html
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import ModelMixin
from PIL import Image
from safetensors.torch import save_file

import raftdiff
from raftdiff.assembly.build import build
from raftdiff.config.overrides import read_run_config
from raftdiff.core.errors import ConfigError
from raftdiff.core.layout import RunPaths
from raftdiff.core.registry import REWARDS
from raftdiff.core.types import BlindTest, Sample
from raftdiff.data.images import to_tensor
from raftdiff.loop.rounds import run_rounds
from raftdiff.pipelines.lora.files import find_lora_file, read_header
from raftdiff.pipelines.lora.read import read_lora
from raftdiff.reporting.result import Result
from raftdiff.reporting.sidecars import SIGNATURE
from raftdiff.storage.sample_shards import read_tensors
from raftdiff.storage.samples import open_evaluation_store
from raftdiff.workflows.export import convert_for_comfyui
from raftdiff.workflows.report import record_blind_test
from support.cli import run_cli
from support.tiny_runs import ADAPTER_FILE, RecordingDisplay, make_tiny_config, make_tiny_pipeline

pytestmark = pytest.mark.integration


def train(folder: Path, **adapter: Any) -> Result:
    make_tiny_pipeline().save_pretrained(folder / "base")
    settings = {"model": {"path": str(folder / "base")}, "rewards": [{"name": "jpeg"}], "adapter": adapter}
    return run_rounds(build(make_tiny_config(folder, rounds=1, **settings)))


def assert_same_lora(file: Path, folder: Path) -> None:
    pipeline = make_tiny_pipeline()
    torch.testing.assert_close(read_lora(file, pipeline), read_lora(folder, pipeline), rtol=2e-3, atol=1e-6)


@pytest.fixture(scope="module")
def result(tmp_path_factory) -> Result:
    return train(tmp_path_factory.mktemp("runs"), alpha=5, targets="all", triggers=["sks"])


@pytest.fixture
def renamed(result, tmp_path) -> RunPaths:
    return RunPaths(shutil.copytree(result.folder, tmp_path / "renamed"))


def test_run_writes_its_lora(result):
    assert result.comfyui_path == result.folder / "run.safetensors"
    assert_same_lora(result.comfyui_path, result.lora_path)


def test_preview_and_trigger_are_beside_each_file(result, tmp_path):
    exported = raftdiff.export_lora(result.folder, format="kohya", output=tmp_path / "v1.5.safetensors")
    [sample] = read_tensors(open_evaluation_store(result.folder, 1.0).list_samples(1)[:1])
    for stem in (result.folder / "run", tmp_path / "v1.5"):
        assert json.loads(Path(f"{stem}.json").read_bytes())["activation text"] == "sks"
        with Image.open(f"{stem}.png") as preview:
            assert torch.equal(to_tensor(preview), sample.image)
    for file in (result.comfyui_path, exported):
        assert read_header(file)["ss_sd_model_name"] == "base"


def test_export_replaces_only_its_own_sidecars(result, tmp_path, caplog):
    (tmp_path / "mine.json").write_text(json.dumps({"activation text": "old", **SIGNATURE}))
    Image.new("RGB", (3, 3)).save(tmp_path / "mine.png")
    photo = (tmp_path / "mine.png").read_bytes()
    raftdiff.export_lora(result.folder, format="kohya", output=tmp_path / "mine.safetensors")
    assert json.loads((tmp_path / "mine.json").read_bytes())["activation text"] == "sks"
    assert (tmp_path / "mine.png").read_bytes() == photo
    assert "mine.png is kept" in caplog.text


def test_run_folder_stands_for_the_unrounded_lora(result):
    assert find_lora_file(result.folder) == result.lora_path / ADAPTER_FILE


def test_terminal_report_and_card_name_the_file_and_trigger(renamed):
    terminal = run_cli("resume", renamed.folder).out
    first_screen = renamed.report.read_text(encoding="utf-8").partition("<section")[0].replace("&#34;", '"')
    card = (renamed.lora / "README.md").read_text(encoding="utf-8").replace("\\", "")
    result = raftdiff.rewrite_report(renamed.folder)
    for text in (terminal, first_screen, card, repr(result)):
        assert "renamed.safetensors" in text
        assert 'trigger "sks"' in text
        assert "this LoRA" in text
    assert terminal.count("renamed.safetensors") == 1
    assert "renamed.safetensors to ComfyUI/models/loras" in first_screen
    assert "renamed.safetensors to ComfyUI/models/loras" in card
    assert first_screen.count("<img") == 4


def test_verdict_and_cautions_are_the_same_everywhere(renamed):
    terminal = run_cli("resume", renamed.folder).out
    report = html.unescape(renamed.report.read_text(encoding="utf-8"))
    card = (renamed.lora / "README.md").read_text(encoding="utf-8").replace("\\", "")
    result = raftdiff.rewrite_report(renamed.folder)
    evaluation = repr(raftdiff.evaluate_lora(renamed.folder))
    [caution] = result.verdict.cautions
    for text in (terminal, report, card, repr(result), evaluation):
        for sentence in (result.verdict.summary, caution, result.verdict.message):
            assert sentence in text
    assert evaluation.startswith(f"{result.verdict}\nStrength 1 is round 1, as it was trained.\nreport  ")


def test_lora_that_is_advised_against_is_not_offered(renamed):
    record_blind_test(renamed, BlindTest(round=1, wins=0, losses=18, outcome="worse"))
    for file in (renamed.report, renamed.lora / "README.md"):
        text = file.read_text(encoding="utf-8")
        assert "Do not use this LoRA" in text
        assert "ComfyUI" not in text


@pytest.mark.parametrize("best_round", [1, 2])
def test_file_follows_the_exported_round_and_the_name(renamed, best_round):
    assert raftdiff.rewrite_report(renamed.folder).comfyui_path == renamed.folder / "run.safetensors"
    bonus = 100 if best_round == 2 else -100
    rounds = [0]

    class JpegWithBonus(REWARDS.load("jpeg")):
        def score(self, samples: Sequence[Sample]) -> torch.Tensor:
            return super().score(samples) + bonus * (rounds[-1] == 2)

    config = read_run_config(renamed.folder).model_copy(update={"rounds": 2})
    display = RecordingDisplay(lambda round, stage: rounds.append(round))
    run_rounds(build(config, rewards={"jpeg": JpegWithBonus()}, display=display), resume=True)
    assert renamed.list_saved_rounds() == [1, 2]
    assert list(renamed.folder.glob("*.safetensors")) == [renamed.comfyui_lora]
    assert not list(renamed.folder.glob("run.*"))
    assert {path.suffix for path in renamed.folder.glob("renamed.*")} == {".safetensors", ".png", ".json"}
    assert_same_lora(renamed.comfyui_lora, renamed.round_lora(best_round))


def test_failed_write_is_noted_and_leaves_no_older_file(renamed, monkeypatch):
    def write_half(tensors: dict[str, torch.Tensor], path: Any, metadata: dict[str, str] | None) -> None:
        if renamed.comfyui_lora.name in str(path):
            path.write_bytes(b"half")
            raise OSError("disk error")
        save_file(tensors, path, metadata)

    monkeypatch.setattr("safetensors.torch.save_file", write_half)
    result = run_rounds(build(read_run_config(renamed.folder)), resume=True)
    [note] = result.notes
    assert "ComfyUI" in note
    assert result.comfyui_path is None
    assert not list(renamed.folder.glob("*.safetensors*"))


def test_round_is_converted_without_the_weights_of_the_model(result, tmp_path, monkeypatch):
    monkeypatch.delattr(ModelMixin, "from_pretrained")
    convert_for_comfyui(result.folder, tmp_path / "first.safetensors", round=1)
    assert (tmp_path / "first.safetensors").read_bytes() == result.comfyui_path.read_bytes()


def test_dora_is_converted_only_with_the_weights_of_the_model(tmp_path):
    result = train(tmp_path, method="dora")
    assert_same_lora(result.comfyui_path, result.lora_path)
    with pytest.raises(ConfigError, match="--round 1 --format kohya"):
        convert_for_comfyui(result.folder, tmp_path / "first.safetensors")


def test_full_fine_tune_has_no_file(tmp_path):
    result = train(tmp_path, method="full", rank=None)
    assert result.comfyui_path is None
    assert result.notes == ()
