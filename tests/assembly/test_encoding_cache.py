"""Prompts and the user's data are encoded once: by one of the processes, and for all runs."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest
import torch
from diffusers import AutoencoderKL
from PIL import Image

from raftdiff.assembly import user_data
from raftdiff.core.errors import ResumeError
from raftdiff.loop.rounds import run_rounds
from raftdiff.storage.cache import Cache
from support.data import write_preferences
from support.processes import run_distributed
from support.tiny_runs import make_pipeline_run, make_tiny_config, make_tiny_pipeline, read_exported_adapter

pytestmark = pytest.mark.integration

DPO = {"name": "dpo", "options": {"source": "offline", "beta": 4.0, "relative": False}}


def write_numbered_preferences(folder: Path, lines: int) -> Path:
    """Write pairs of pure red and blue images, whose green value is the number of their row."""
    folder.mkdir()
    rows = []
    for row in range(lines):
        Image.new("RGB", (16, 16), (255, row, 0)).save(folder / f"red-{row}.png")
        Image.new("RGB", (16, 16), (0, row, 255)).save(folder / f"blue-{row}.png")
        rows.append(json.dumps({"chosen": f"red-{row}.png", "rejected": f"blue-{row}.png", "text": f"picture {row}"}))
    (folder / "metadata.jsonl").write_text("\n".join(rows), encoding="utf-8")
    return folder


@pytest.fixture
def encoding_log(monkeypatch, tmp_path) -> Path:
    """A file with a line for each numbered image that any process encodes. Parts of the data have two pairs."""
    monkeypatch.setattr(user_data, "EXAMPLES_PER_SHARD", 2)
    log = tmp_path / "encoded"
    log.touch()
    encode = AutoencoderKL.encode

    def log_and_encode(vae: AutoencoderKL, pixels: torch.Tensor, **options: Any) -> Any:
        colors = (127.5 * (pixels.mean((2, 3)) + 1)).round().int().tolist()
        rows = [green for red, green, blue in colors if abs(red - blue) == 255]  # not the probe
        with log.open("a") as file:
            file.writelines(f"{os.getpid()} picture {row}\n" for row in rows)
        return encode(vae, pixels, **options)

    monkeypatch.setattr(AutoencoderKL, "encode", log_and_encode)
    return log


def pop_log_lines(log: Path) -> list[list[str]]:
    """The lines since the last call, as process and prompt."""
    lines = log.read_text().splitlines()
    log.write_text("")
    return [line.split(" ", 1) for line in lines]


def test_data_cache_is_reused_and_resume_reencodes_only_corrupt_entries(tmp_path, encoding_log):
    data = write_numbered_preferences(tmp_path / "data", lines=5)
    configs = [
        make_tiny_config(tmp_path, name=name, rounds=1, algorithm=DPO, data={"path": str(data)}) for name in "ab"
    ]
    first = run_rounds(make_pipeline_run(configs[0]))
    assert len(pop_log_lines(encoding_log)) == 10
    second = run_rounds(make_pipeline_run(configs[1]))
    assert pop_log_lines(encoding_log) == [] and read_exported_adapter(first.folder) == read_exported_adapter(
        second.folder
    )
    [part] = tmp_path.glob(".cache/data-*/samples/round-0000/part-00001.arrow")
    part.write_bytes(part.read_bytes()[:-1])
    run = make_pipeline_run(configs[1])
    assert [text for _, text in pop_log_lines(encoding_log)] == ["picture 2", "picture 2", "picture 3", "picture 3"]
    assert [pair.sample.prompt.text for pair in run.data] == [f"picture {i}" for i in range(5)]
    (data / "red-0.png").touch()
    make_pipeline_run(configs[0])
    assert len(pop_log_lines(encoding_log)) == 10  # the data have changed


def test_truncated_prompts_and_captions_are_counted(tmp_path, caplog):
    data, long = write_preferences(tmp_path / "data", lines=3), " ".join(["a red circle"] * 9)
    metadata = data / "metadata.jsonl"
    metadata.write_text(metadata.read_text().replace("picture 1", long))
    prompts = {
        "prompts": {"source": ["a red circle", f"{long} 1", f"{long} 2"]},
        "evaluation": {"prompts": [f"{long} 3"]},
    }
    for name in ("a", "b"):  # the second run finds the data encoded
        caplog.clear()
        make_pipeline_run(make_tiny_config(tmp_path, name=name, algorithm=DPO, data={"path": str(data)}, **prompts))
        assert [record.message for record in caplog.records if "tokens" in record.message] == [
            f"{found} are longer than the 20 tokens that the model reads: it ignores the rest of them"
            for found in ("3 of 4 prompts", "1 of 3 captions")
        ]


def test_training_images_keep_aspect_ratio(tmp_path):
    data = write_preferences(tmp_path / "data", lines=6)
    Image.new("RGB", (90, 20), (250, 20, 20)).save(data / "wide.png")
    metadata = data / "metadata.jsonl"
    wide = metadata.read_text().replace('"red.png"', '"wide.png"', 3)
    metadata.write_text(wide)
    settings = {"path": str(data), "limit": 5, "aspect_ratio_buckets": True}
    run = make_pipeline_run(make_tiny_config(tmp_path, rounds=1, algorithm=DPO, data=settings))
    sizes = [tuple(pair.sample.image.shape[1:]) for pair in run.data]
    assert len(sizes) == 5 and sizes[0][1] > sizes[0][0] and sizes == [sizes[0]] * 3 + [(16, 16)] * 2
    assert [pair.others[0].sample.image.shape for pair in run.data] == [pair.sample.image.shape for pair in run.data]
    assert run_rounds(run).reports[-1].training["loss"] > 0


def test_larger_limit_encodes_only_missing_rows(tmp_path):
    data = write_preferences(tmp_path / "data", lines=6)

    def texts(limit: int | None) -> list[str]:
        settings = {"path": str(data), "limit": limit}
        return [
            pair.sample.prompt.text
            for pair in make_pipeline_run(make_tiny_config(tmp_path, algorithm=DPO, data=settings)).data
        ]

    assert texts(2) == ["picture 0", "picture 1"]
    assert texts(None) == [f"picture {i}" for i in range(6)]


def test_resume_rejects_changed_data(tmp_path):
    data = write_preferences(tmp_path / "data", lines=5)
    config = make_tiny_config(tmp_path, rounds=1, algorithm=DPO, data={"path": str(data)})
    run_rounds(make_pipeline_run(config))
    longer = config.model_copy(update={"rounds": 2})
    metadata = data / "metadata.jsonl"
    lines = metadata.read_text()
    metadata.write_text(lines.replace("picture 3", "picture 9"))
    with pytest.raises(ResumeError, match=r"the data in .* changed since .*round-0001.* was written: restore them"):
        run_rounds(make_pipeline_run(longer), resume=True)
    metadata.write_text(lines)  # the same content, written later
    assert len(run_rounds(make_pipeline_run(longer), resume=True).reports) == 3


@pytest.mark.slow
def test_each_process_encodes_contiguous_shard(tmp_path, encoding_log):
    data = write_numbered_preferences(tmp_path / "data", lines=7)
    config = make_tiny_config(tmp_path, algorithm=DPO, data={"path": str(data)})
    run_distributed(lambda: make_pipeline_run(config), 4)
    lines = pop_log_lines(encoding_log)
    by_process = {process: sorted({text for p, text in lines if p == process}) for process, _ in lines}
    assert len(lines) == 14
    pieces = sorted(by_process.values())
    assert [len(piece) for piece in pieces] == [2, 2, 2, 1]
    assert [text for piece in pieces for text in piece] == [f"picture {i}" for i in range(7)]


@pytest.mark.slow
def test_prompt_cache_is_reused_per_model(tmp_path):
    def calls(name: str, **changes: float) -> int:
        pipeline = make_tiny_pipeline()
        for parameter in pipeline.text_encoder.parameters():
            parameter.data *= changes.get("scale", 1.0)
        calls = []
        pipeline.text_encoder.register_forward_pre_hook(lambda *_: calls.append(1))
        run_rounds(make_pipeline_run(make_tiny_config(tmp_path, name=name, rounds=1), pipeline=pipeline))
        return len(calls)

    assert calls("first") > 2
    assert calls("second") == 2  # the checks of the scheduler and of the cache
    assert calls("third", scale=2.0) > 2
    assert [entry.description for entry in Cache(tmp_path).entries()] == ["prompts encoded for shapes"] * 2


def test_changed_data_under_tilde_path_is_reencoded(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    metadata = write_preferences(tmp_path / "data", lines=1) / "metadata.jsonl"
    config = make_tiny_config(tmp_path, algorithm=DPO, data={"path": "~/data"})
    make_pipeline_run(config)
    metadata.write_text(metadata.read_text().replace("picture 0", "another caption"))
    assert make_pipeline_run(config).data[0].sample.prompt.text == "another caption"


def test_changed_referenced_image_is_reencoded(tmp_path):
    data = write_preferences(tmp_path / "data", lines=1)
    config = make_tiny_config(tmp_path, algorithm=DPO, data={"path": str(data / "metadata.jsonl")})
    before = make_pipeline_run(config).data_fingerprint
    Image.new("RGB", (32, 32), "green").save(data / "red.png")
    assert make_pipeline_run(config).data_fingerprint != before
