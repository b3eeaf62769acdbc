"""`raftdiff data` reports what a run would train on, and runs reject the same data before any model loads."""

from __future__ import annotations

import json
import re
import shlex
import shutil

import pytest
from PIL import Image

from raftdiff.data.prompts import load_prompts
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


def write_rows(path, *rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def test_summary_of_texts_names_the_columns_that_are_not_used(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    row = {"instruction": "Translate.", "input": "Thank you.", "output": "Danke."}
    file = write_rows(tmp_path / "alpaca.jsonl", row, row | {"source": "web"})
    mapped = run_cli("data", file, "--columns", "{prompt: instruction, completion: output}")
    assert re.search(r"not used +input, source *$", mapped.out, re.MULTILINE)
    assert re.search(r"not used +source *$", run_cli("data", file).out, re.MULTILINE)


@pytest.mark.parametrize(
    ("name", "header", "row"),
    [
        ("p.txt", "prompt\tk", "a red circle\t1"),
        ("p.txt", "k,prompt", "1,a red circle"),
        ("p.csv", "prompt", "a red circle"),
    ],
)
def test_header_below_too_many_notes_names_the_limit(tmp_path, name, header, row):
    title = "Prompts" if name == "p.csv" else "Exported notes"  # the first would pass for the header
    (tmp_path / name).write_text("\n".join([title, *(f"note {index}" for index in range(20)), header, row]))
    assert re.search("line 22: .* at most 20 lines above", run_cli_failing("data", tmp_path / name))
    (tmp_path / "p.csv").write_text("\n".join([*(f"note {index}" for index in range(20)), header, row]))
    assert [prompt.text for prompt in load_prompts(tmp_path / "p.csv")] == ["a red circle"]


@pytest.mark.parametrize(
    ("field", "rows"),
    [("instances", [{"prompt": "a", "completion": "b"}, {"prompt": "c", "completion": "d"}]), ("prompts", ["a", "c"])],
)
def test_advice_on_wrapped_rows_gives_the_rows(tmp_path, field, rows):
    file = write_rows(tmp_path / "rows.json", {"type": "text2text", field: rows})
    assert re.search(f"'{field}'.*give a list of rows", run_cli_failing("data", file))
    assert [prompt.text for prompt in load_prompts(write_rows(file, rows))] == ["a", "c"]


@pytest.mark.parametrize(
    "content",
    [
        {"data": {"rows": [{"prompt": "a"}]}},
        {"data": ["a", "c"]},
        {"0": {"prompt": "a"}, "1": {"prompt": "c"}},
        {"prompt": ["a", "c"], "completion": ["b", "d"]},
        {"prompt": {"0": "a", "1": "c"}},  # the default of pandas
        {"columns": ["prompt"], "data": [["a"], ["c"]]},
    ],
)
def test_other_objects_of_rows_or_columns_are_to_become_a_list_of_rows(tmp_path, content):
    assert "give a list of rows" in run_cli_failing("data", write_rows(tmp_path / "rows.json", content))


@pytest.mark.parametrize("size", [(12_000, 9_000), (16_320, 12_240)])
def test_photo_of_a_phone_with_too_many_pixels_is_to_be_scaled_down(tmp_path, monkeypatch, size):
    monkeypatch.chdir(tmp_path)
    Image.new("1", size).save("photo.png")
    result = run_cli("data", ".", "--uncaptioned=empty")
    assert "(at most 64000000); scale it down" in result.err
    assert "attack" not in result.out + result.err
    Image.new("1", (size[0] // 100, size[1] // 100)).save("photo.png")
    assert run_cli("data", ".", "--uncaptioned=empty").code == 0


@pytest.mark.integration
@pytest.mark.parametrize(("value", "count"), [("skip", "3/3"), ("empty", "4/4")])
def test_score_takes_the_advised_setting_for_missing_captions(photos, value, count):
    (photos / "4.jpg").unlink()
    assert "set data.uncaptioned to skip or empty" in run_cli_failing("score", photos, "--reward=jpeg")
    assert count in run_cli("score", photos, "--reward=jpeg", "--data.uncaptioned", value).out


@pytest.mark.integration
def test_score_takes_the_advised_setting_for_other_columns(tmp_path):
    file = write_rows(tmp_path / "texts.jsonl", {"question": "2+2", "answer": "four"})
    assert "data.columns" in run_cli_failing("score", file, "--reward=length")
    result = run_cli("score", file, "--reward=length", "--data.columns", "{prompt: question, completion: answer}")
    assert "1/1" in result.out


@pytest.mark.integration
def test_score_of_a_hub_id_works_after_the_advised_download(photos, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    command = shlex.split(run_cli_failing("score", "me/photos", "--reward=jpeg").split("`")[1])
    assert command[:-1] == ["hf", "download", "me/photos", "--repo-type", "dataset", "--local-dir"]
    shutil.copytree(photos, command[-1], ignore=shutil.ignore_patterns("3.*", "4.*"))
    assert "3/3" in run_cli("score", "me/photos", "--reward=jpeg").out
