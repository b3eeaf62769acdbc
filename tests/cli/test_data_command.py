"""`raftdiff data` reports what a run would train on, and runs reject the same data before any model loads."""

from __future__ import annotations

import json

import pytest
from PIL import Image

from support.cli import run_cli, run_cli_failing


@pytest.fixture
def photos(tmp_path):
    """Three photos with captions, one without, and one that is truncated."""
    folder = tmp_path / "photos"
    folder.mkdir()
    for i, size in enumerate([(64, 64), (64, 64), (96, 48), (64, 64), (64, 64)]):
        Image.new("RGB", size, (50 * i, 0, 0)).save(folder / f"{i}.jpg")
        (folder / f"{i}.txt").write_text(f"photo number {i}")
    (folder / "3.txt").unlink()
    (folder / "4.jpg").write_bytes((folder / "4.jpg").read_bytes()[:-50])
    return folder


def test_summary_counts_rows_and_draws_contact_sheet(photos, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = run_cli("data", "photos", "--size", 64, "--uncaptioned", "skip", "--no-aspect-ratio-buckets")
    found = {line.split("  ")[0]: " ".join(line.split("  ")[1:]).strip() for line in result.out.splitlines()}
    assert found["images"] == "3 of 5"
    assert found["no caption"] == "1, the first: photos/3.jpg"
    assert found["corrupt"].startswith("1, the first: photos/4.jpg: the image cannot be read")
    assert (found["prompts"], found["sizes"], found["trained at"]) == ("3 words", "64x64 to 96x48", "64x64")
    assert found["enlarged"].startswith("1, because they are smaller") and found["cropped"].startswith("1 lose more")
    assert result.code == 2 and "4.jpg: the image cannot be read" in result.err
    sheet = (tmp_path / "runs" / "contact-sheets" / "photos.html").read_text()
    assert sheet.count("<figure") == 3 and "photo number 2</figcaption>" in sheet
    (photos / "4.jpg").unlink()
    result = run_cli("data", "photos", "--size=64", "--uncaptioned=empty", "--contact-sheet=sheet.html")
    assert result.code == 0 and "64x64: 3, 80x48: 1" in result.out
    assert "(no caption)" in (tmp_path / "sheet.html").read_text()
    assert "set data.uncaptioned to skip or empty" in run_cli("data", "photos").err


def test_summary_counts_sidecar_files(photos, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Image.new("L", (64, 64)).save(photos / "0-masklabel.png")
    for name in ("0_sd.npz", "5.heic"):
        (photos / name).touch()
    found = run_cli("data", "photos", "--size", 64, "--uncaptioned", "skip").out
    assert "ignored     1 -masklabel.png, 1 .npz" in found
    assert "not read    1 .heic; the first: photos/5.heic" in found
    (photos / "metadata.csv").write_text("file_name,text,negative_prompt\n0.jpg,a photo,blurry\n")
    found = run_cli("data", "photos", "--size", 64).out
    assert "not used    negative_prompt" in found and "ignored     4 unlisted" in found


def test_preferences_and_texts_are_recognized(photos, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [{"path1": f"{i}.jpg", "path2": "0.jpg", "prompt": "a photo"} for i in (1, 2)]
    (photos / "train.json").write_text(json.dumps(rows))
    result = run_cli("data", photos / "train.json").out
    assert "HPDv3" in result and "pairs        2\n" in "\n".join(line.rstrip() for line in result.splitlines())
    texts = tmp_path / "texts.jsonl"
    texts.write_text('{"prompt": "1 + 1 =", "chosen": " 2", "rejected": " 3"}\n')
    assert "pairs of texts  1" in run_cli("data", texts).out
    prompts = tmp_path / "prompts.txt"
    prompts.write_text("# animals\na cat --n blurry\na dog\n")
    found = run_cli("data", prompts).out
    assert "distinct prompts  2 " in found and "not used          --n (in 1 of 2 prompts)" in found
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text('{"prompt": "a cat", "negative_prompt": "blurry"}\n')
    assert "not used          negative_prompt (in 1 of 1 prompts)" in run_cli("data", prompts).out


def test_run_rejects_invalid_data_early(photos, write_run_config):
    settings = {"model": {"path": "no/model"}, "algorithm": {"name": "sft"}, "data": {"path": str(photos)}}
    assert "4.jpg: the image cannot be read" in run_cli_failing("train", write_run_config(**settings))
    (photos / "4.jpg").unlink()
    assert "1 of 4 images have no caption, such as" in run_cli_failing("train", write_run_config(**settings))
