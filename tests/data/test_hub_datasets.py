"""The user's data as a dataset of the Hub, at a URL, and as `datasets` saves it."""

from __future__ import annotations

import io
import os
import re
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from datasets import Dataset
from PIL import Image

from raftdiff.core.errors import DataError
from raftdiff.data.sources import describe_files
from raftdiff.data.user_data import count_images, load_images
from support.data import make_data_config
from support.hub import serve_hub


def make_noise_png(seed: int, size: tuple[int, int] = (64, 64)) -> bytes:
    """A PNG file that does not compress."""
    file = io.BytesIO()
    Image.fromarray(np.random.default_rng(seed).integers(0, 256, (*size, 3), dtype=np.uint8)).save(file, "PNG")
    return file.getvalue()


def write_shards(folder: Path, shards: int = 2, rows: int = 4) -> Path:
    folder.mkdir(parents=True)
    for shard in range(shards):
        numbers = range(shard * rows, (shard + 1) * rows)
        table = pa.table(
            {"text": [f"picture {i}" for i in numbers], "image": [make_noise_png(i, (256, 256)) for i in numbers]}
        )
        pq.write_table(table, folder / f"train-{shard:05d}.parquet", row_group_size=2)
    pq.write_table(pa.table({"text": ["another"], "image": [make_noise_png(99)]}), folder / "validation-00000.parquet")
    return folder


def load_captions(path: str | Path, **settings: Any) -> list[str]:
    return [prompt.text for prompt, _ in load_images(make_data_config(path), sizes=[(8, 8)], **settings)]


@pytest.mark.integration
def test_hub_dataset_is_read_lazily(tmp_path):
    data = write_shards(tmp_path / "data")
    size = sum(file.stat().st_size for file in data.iterdir())
    with serve_hub("me/images", tmp_path) as hub:
        assert count_images(make_data_config("me/images")) == 8
        assert count_images(make_data_config("me/images", limit=3)) == 3
        assert sum(hub.sent) < 0.2 * size  # no image among them
        hub.sent.clear()
        assert load_captions("me/images", wanted=lambda i: i >= 6) == ["picture 6", "picture 7"]
        assert sum(hub.sent) < 0.5 * size
        assert load_captions("me/images:validation") == ["another"]


@pytest.mark.integration
def test_split_shards_are_read_together(tmp_path):
    (tmp_path / "data").mkdir()
    for split in ("train_0001", "train_0002", "test"):
        table = pa.table({"text": [split], "image": [make_noise_png(0)]})
        pq.write_table(table, tmp_path / "data" / f"{split}-00000-of-00001.parquet")
    with serve_hub("me/images", tmp_path):
        assert load_captions("me/images") == ["train_0001", "train_0002"]


@pytest.mark.parametrize(
    ("name", "message"),
    [
        (
            "me/nothing",
            "there is no file or folder me/nothing, and no dataset of this name on the Hugging Face Hub (Dataset "
            "'me/nothing' doesn't exist on the Hub",
        ),
        ("me/images:test", "me/images has no split test; it has train, validation: write me/images:SPLIT"),
    ],
)
def test_missing_hub_data_is_reported(tmp_path, name, message):
    write_shards(tmp_path / "data")
    with serve_hub("me/images", tmp_path), pytest.raises(DataError, match=re.escape(message)):
        count_images(make_data_config(name))


def test_url_is_read_like_folder(tmp_path):
    folder = write_shards(tmp_path / "data")
    pattern = f"{folder.as_uri()}/train-*.parquet"
    assert load_captions(pattern) == [f"picture {i}" for i in range(8)]
    assert count_images(make_data_config(folder.as_uri())) == 9
    before = describe_files(pattern)
    assert before == describe_files(pattern) and len(before) == 2
    os.utime(folder / "train-00001.parquet", (1, 1))
    assert [a == b for a, b in zip(before, describe_files(pattern), strict=True)] == [True, False]
    for url, message in ((f"{tmp_path.as_uri()}/x/*.parquet", "no parquet files"), ("odd://x", "cannot be read")):
        with pytest.raises(DataError, match=message):
            count_images(make_data_config(url))


def test_saved_dataset_keeps_order(tmp_path):
    rows = [{"text": f"picture {i}", "image": make_noise_png(i)} for i in range(70)]
    Dataset.from_list(rows).shuffle(seed=0).save_to_disk(tmp_path / "saved")
    expected = Dataset.load_from_disk(tmp_path / "saved")["text"]
    assert load_captions(tmp_path / "saved") == list(expected)
    assert sorted(expected) == sorted(row["text"] for row in rows) != list(expected)


def test_image_gets_nearest_aspect_ratio_bucket(tmp_path):
    images = [make_noise_png(0, size) for size in ((20, 40), (39, 20), (22, 20), (5, 90))]
    pq.write_table(pa.table({"text": ["x"] * 4, "image": images}), tmp_path / "x.parquet")
    sizes = [(8, 8), (4, 8), (8, 4)]
    found = [
        tuple(image.pixels.shape[1:]) for _, image in load_images(make_data_config(tmp_path / "x.parquet"), sizes=sizes)
    ]
    assert found == [(4, 8), (8, 4), (8, 8), (4, 8)]
