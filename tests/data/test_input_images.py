"""The images of prompts: described without decoding, kept once by content, read when they are needed."""

from __future__ import annotations

import json
from pathlib import Path

import pyarrow as pa
import pytest
import torch
from PIL import Image
from pyarrow import parquet

from raftdiff.core.errors import DataError
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.input_images import parse_input_images, read_input_image, store_input_image
from raftdiff.data.prompts import load_prompts, serialize_source
from raftdiff.storage.samples import SampleStore


@pytest.fixture
def photos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with a red and a blue image. What is not a file is kept beside it."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    folder = tmp_path / "photos"
    folder.mkdir()
    for color in ("red", "blue"):
        Image.new("RGB", (4, 4), color).save(folder / f"{color}.png")
    return folder


def read_colors(prompts: list[Prompt]) -> list[dict[str, list[tuple[int, ...]]]]:
    """The first pixel of each image."""
    return [
        {
            name: [tuple(read_input_image(image)[:, 0, 0].tolist()) for image in of]
            for name, of in p.input_images.items()
        }
        for p in prompts
    ]


RED, BLUE = (255, 0, 0), (0, 0, 255)


def test_input_images_load_from_path_or_bytes(photos):
    rows = [{"prompt": "snow", "image": "red.png", "kind": 1}, {"prompt": "snow", "image": ["red.png", "blue.png"]}]
    (photos / "p.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (photos / "p.csv").write_text("prompt,image\nsnow,red.png\nsnow,blue.png\n")
    data = [(photos / f"{color}.png").read_bytes() for color in ("red", "blue")]
    structs = [{"bytes": content, "path": None} for content in data]
    parquet.write_table(pa.table({"prompt": ["snow", "snow"], "image": data}), photos / "bytes.parquet")
    parquet.write_table(pa.table({"prompt": ["snow", "snow"], "image": structs}), photos / "structs.parquet")

    prompts = load_prompts(photos / "p.jsonl", image_arguments=["image"])
    assert read_colors(prompts) == [{"image": [RED]}, {"image": [RED, BLUE]}] and prompts[0].metadata == {"kind": 1}
    for name in ("p.csv", "bytes.parquet", "structs.parquet"):
        assert read_colors(load_prompts(photos / name, image_arguments=["image"])) == [
            {"image": [RED]},
            {"image": [BLUE]},
        ]
    [without] = load_prompts(photos / "p.csv")  # a model that takes no images
    assert without.metadata == {"image": "red.png"} and not without.input_images


def test_in_memory_images_round_trip_through_file(photos):
    rows = [{"prompt": "snow", "image": Image.new("RGB", (4, 4), color), "kind": 1} for color in ("red", "blue")]
    source = serialize_source(rows, image_arguments=["image"])
    assert load_prompts(source, image_arguments=["image"]) == load_prompts(rows, image_arguments=["image"])
    assert read_colors(load_prompts(source, image_arguments=["image"])) == [{"image": [RED]}, {"image": [BLUE]}]
    assert serialize_source(["a", "b"]) == ["a", "b"]


def test_run_folder_stores_input_images(photos, tmp_path):
    prompts = load_prompts([{"prompt": "snow", "image": str(photos / "red.png")}], image_arguments=["image"])
    image, latents = torch.zeros(3, 2, 2, dtype=torch.uint8), torch.zeros(1)
    samples = [Sample(id=str(i), prompt=prompts[0], seed=i, image=image, latents=latents) for i in range(2)]
    SampleStore(tmp_path / "run").write_samples(1, 0, samples)
    (photos / "red.png").unlink()

    [one, other] = SampleStore(tmp_path / "run").list_samples(1)
    assert one.prompt == prompts[0] and one.prompt.id == prompts[0].id and one.prompt is other.prompt
    assert read_colors([one.prompt]) == [{"image": [RED]}]
    assert load_prompts(serialize_source([one.prompt]), image_arguments=["image"]) == [one.prompt]


def test_input_image_size_and_colors_match_viewer(tmp_path):
    image = Image.new("RGB", (3, 2), "red")
    exif = image.getexif()
    exif[0x0112] = 6  # rotated by a quarter
    image.save(tmp_path / "a.png", exif=exif)

    [input_image] = parse_input_images("a.png", tmp_path, "row 1")

    assert input_image.size == (3, 2)
    assert read_input_image(input_image).tolist() == [[[value] * 2] * 3 for value in (255, 0, 0)]


def test_prompt_id_depends_on_input_images(tmp_path):
    red, again, blue = (
        store_input_image(Image.new("RGB", (4, 4), color), tmp_path) for color in ("red", "red", "blue")
    )
    assert len(list(tmp_path.iterdir())) == 2  # equal images are one file

    prompts = [Prompt(text="a", input_images=images) for images in (
        {}, {"image": (red,)}, {"image": (blue,)}, {"image": (red, blue)}, {"image": (red,), "mask_image": (blue,)}
    )]  # fmt: skip
    assert len({prompt.id for prompt in prompts}) == 5
    assert Prompt(text="a", input_images={"image": (again,)}).id == prompts[1].id


def test_invalid_input_image_is_rejected(tmp_path):
    (tmp_path / "a.png").write_text("text")
    with pytest.raises(DataError, match=r"row 1: the image cannot be read: .*; save it again as PNG or JPEG"):
        parse_input_images("a.png", tmp_path, "row 1")
    with pytest.raises(DataError, match=r"row 2: .*b\.png: cannot be read: No such file"):
        parse_input_images("b.png", tmp_path, "row 2")
