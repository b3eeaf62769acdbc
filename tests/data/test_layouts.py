"""Data as people have them: folders and files in published formats are read without conversion."""

from __future__ import annotations

import io
import json
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from datasets import Dataset, DatasetDict
from datasets import Image as ImageFeature
from PIL import Image
from PIL.PngImagePlugin import PngInfo

from raftdiff.core.errors import DataError
from raftdiff.data import readers
from raftdiff.data.user_data import count_images, load_images
from support.data import make_data_config

COLORS = {"red": (255, 0, 0), "green": (0, 255, 0), "blue": (0, 0, 255)}
NAMES = {color: name for name, color in COLORS.items()}


def make_image_bytes(color: str, form: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    Image.new("RGB", (8, 8), COLORS[color]).save(file, form, **options)
    return file.getvalue()


def write(folder: Path, files: dict[str, str | bytes]) -> None:
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())


def write_tar(path: Path, files: dict[str, str | bytes]) -> None:
    with tarfile.open(path, "w") as archive:
        for name, content in files.items():
            data = content if isinstance(content, bytes) else content.encode()
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))


def make_png_with_text(color: str, **texts: str) -> bytes:
    info = PngInfo()
    for name, text in texts.items():
        info.add_text(name, text)
    return make_image_bytes(color, pnginfo=info)


def make_exif_comment(text: str) -> Image.Exif:
    exif = Image.Exif()
    exif.get_ifd(0x8769)[0x9286] = b"UNICODE\0" + text.encode("utf-16-be")
    return exif


# -- images with captions ----------------------------------------------------------------------------------------------


def write_text_files(folder: Path) -> Path:
    write(
        folder,
        {
            "a.png": make_image_bytes("red"),
            "a.txt": "a red  square\n",
            "sub/b.jpg": make_image_bytes("blue", "JPEG"),
            "sub/b.caption": "blue",
        },
    )
    return folder


def write_metadata_csv(folder: Path) -> Path:
    write(folder, {"metadata.csv": 'file_name,text\r\na.png,"red, square"\r\nb/c.png,blue\r\n'})
    write(
        folder,
        {
            "a.png": make_image_bytes("red"),
            "b/c.png": make_image_bytes("blue"),
            "unlisted.png": make_image_bytes("green"),
        },
    )
    return folder


def write_metadata_parquet(folder: Path) -> Path:
    write(folder, {"a.png": make_image_bytes("red"), "b.png": make_image_bytes("blue")})
    pq.write_table(pa.table({"file_name": ["a.png", "b.png"], "caption": ["a", "b"]}), folder / "metadata.parquet")
    return folder


def write_image_folder(folder: Path) -> Path:
    write(
        folder,
        {
            "train/rose/1.png": make_image_bytes("red"),
            "train/sky/1.png": make_image_bytes("blue"),
            "test/sky/2.png": make_image_bytes("green"),
        },
    )
    return folder


def write_one_split(folder: Path) -> Path:
    write(folder, {"train/metadata.csv": "file_name,text\na.png,red", "train/a.png": make_image_bytes("red")})
    return folder


def write_kohya(folder: Path) -> Path:
    write(folder, {"10_sks rose/1.png": make_image_bytes("red")})
    return folder


def write_webdataset(folder: Path) -> Path:
    """As img2dataset writes it."""
    first = {
        "0.jpg": make_image_bytes("red", "JPEG"),
        "0.txt": "red",
        "0.json": '{"url": "x"}',
        "1.png": make_image_bytes("blue"),
    }
    write_tar(folder / "00000.tar", first | {"1.txt": "blue"})
    write_tar(folder / "00001.tar", {"2.json": '{"caption": "green"}', "2.png": make_image_bytes("green")})
    pq.write_table(pa.table({"caption": ["red", "blue"], "url": ["x", "y"]}), folder / "00000.parquet")
    write(folder, {"00000_stats.json": "{}"})
    return folder


def write_saved_dataset(folder: Path) -> Path:
    data = {"image": [{"bytes": make_image_bytes("red"), "path": None}], "text": ["red"]}
    of_split = Dataset.from_dict(data).cast_column("image", ImageFeature())
    DatasetDict({"train": of_split, "test": of_split}).save_to_disk(folder / "saved")
    return folder / "saved"


def write_hub_copy(folder: Path) -> Path:
    (folder / "data").mkdir()
    write(folder, {"README.md": "---\nconfigs: []\n---"})
    for split, color in (("train", "red"), ("validation", "blue")):
        table = pa.table({"image": [{"bytes": make_image_bytes(color), "path": "a.png"}], "prompt": [color]})
        pq.write_table(table, folder / "data" / f"{split}-00000-of-00001.parquet")
    return folder


def write_web_ui(folder: Path) -> Path:
    text = "a (red:1.2) ((square)), <lora:flat:0.8>\nNegative prompt: blur\nSteps: 20, Sampler: Euler a, Seed: 1"
    write(
        folder,
        {
            "a.png": make_png_with_text("red", parameters=text),
            "b.jpg": make_image_bytes("blue", "JPEG", exif=make_exif_comment("sky\nSteps: 4, X: 1")),
        },
    )
    return folder


def write_comfyui(folder: Path) -> Path:
    """The default graph, and one of Flux, whose prompt comes from a node with a text."""
    graph = {
        "9": {"class_type": "SaveImage", "inputs": {"images": ["8", 0]}},
        "8": {"class_type": "VAEDecode", "inputs": {"samples": ["3", 0], "vae": ["4", 2]}},
        "3": {"class_type": "KSampler", "inputs": {"seed": 1, "positive": ["6", 0], "negative": ["7", 0]}},
        "7": {"class_type": "CLIPTextEncode", "inputs": {"text": "blur", "clip": ["4", 1]}},
        "6": {"class_type": "CLIPTextEncode", "inputs": {"text": "a red square", "clip": ["4", 1]}},
        "4": {"class_type": "CheckpointLoaderSimple", "inputs": {"ckpt_name": "x.safetensors"}},
    }
    flux = {
        "1": {"class_type": "PrimitiveString", "inputs": {"value": "the sky"}},
        "2": {"class_type": "CLIPTextEncode", "inputs": {"text": ["1", 0], "clip": ["3", 0]}},
        "4": {"class_type": "FluxGuidance", "inputs": {"guidance": 3.5, "conditioning": ["2", 0]}},
        "5": {"class_type": "BasicGuider", "inputs": {"model": ["3", 1], "conditioning": ["4", 0]}},
        "6": {"class_type": "SamplerCustomAdvanced", "inputs": {"noise": ["7", 0], "guider": ["5", 0]}},
        "8": {"class_type": "SaveImage", "inputs": {"images": ["6", 0]}},
    }
    write(folder, {"a.png": make_png_with_text("red", prompt=json.dumps(graph), workflow="{}")})
    write(folder, {"b.png": make_png_with_text("blue", prompt=json.dumps(flux))})
    return folder


def write_good_ratings(folder: Path) -> Path:
    for rating, color in (("1", "green"), ("4", "red"), ("5", "blue")):
        write(folder, {f"{rating}/x.png": make_image_bytes(color), f"{rating}/x.txt": color})
    return folder


# What is read: captions, and the color of the image or those of the preferred and the rejected one.
IMAGES: dict[Callable[[Path], Path], list[tuple[str, ...]]] = {
    write_text_files: [("a red square", "red"), ("blue", "blue")],
    write_metadata_csv: [("red, square", "red"), ("blue", "blue")],
    write_metadata_parquet: [("a", "red"), ("b", "blue")],
    write_image_folder: [("rose", "red"), ("sky", "blue")],
    write_one_split: [("red", "red")],
    write_kohya: [("sks rose", "red")],
    write_webdataset: [("red", "red"), ("blue", "blue"), ("green", "green")],
    write_saved_dataset: [("red", "red")],
    write_hub_copy: [("red", "red")],
    write_web_ui: [("a red square", "red"), ("sky", "blue")],
    write_comfyui: [("a red square", "red"), ("the sky", "blue")],
    write_good_ratings: [("blue", "blue"), ("red", "red")],
}


# -- preferences -------------------------------------------------------------------------------------------------------


def write_pick_a_pic(folder: Path) -> Path:
    images = {"jpg_0": [make_image_bytes("red", "JPEG")] * 3, "jpg_1": [make_image_bytes("blue", "JPEG")] * 3}
    labels = {"label_0": [1.0, 0.5, 0.0], "label_1": [0.0, 0.5, 1.0], "has_label": [True] * 3}
    pq.write_table(pa.table({"caption": ["a", "b", "c"], **images, **labels}), folder / "train-00000.parquet")
    return folder


def write_hpdv2(folder: Path) -> Path:
    write(
        folder,
        {
            "train/1.jpg": make_image_bytes("red"),
            "train/2.jpg": make_image_bytes("blue"),
            "test/1.jpg": make_image_bytes("green"),
            "test.json": "[]",
        },
    )
    row = {"image_path": ["1.jpg", "2.jpg"], "human_preference": [0, 1], "prompt": "a", "user_hash": "x"}
    write(folder, {"train.json": json.dumps([row], indent=1)})
    return folder


def write_hpdv2_test(folder: Path) -> Path:
    write(folder, {f"test/{i}.jpg": make_image_bytes(color) for i, color in enumerate(COLORS)})
    row = {"prompt": "a", "image_path": ["0.jpg", "1.jpg", "2.jpg"], "rank": [2, 3, 1], "raw_annotations": []}
    write(folder, {"test.json": json.dumps([row])})
    return folder / "test.json"


def write_hpdv3(folder: Path) -> Path:
    write(folder, {"images/a.jpg": make_image_bytes("red"), "images/b.jpg": make_image_bytes("blue")})
    row = {"prompt": "a", "choice_dist": [12, 7], "confidence": 0.99, "path1": "images/a.jpg", "path2": "images/b.jpg"}
    write(folder, {"train.json": json.dumps([row | {"model1": "flux", "model2": "infinity"}])})
    return folder


def write_image_reward_db(folder: Path) -> Path:
    names = [f"images/train/train_1/{color}.webp" for color in COLORS]
    for name, color in zip(names, COLORS, strict=True):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(make_image_bytes(color, "WEBP", lossless=True))
    columns = {"image_path": names, "prompt_id": ["1"] * 3, "prompt": ["a"] * 3, "image_amount_in_total": [3] * 3}
    pq.write_table(pa.table(columns | {"rank": [1, 2, 2]}), folder / "metadata-train.parquet")
    return folder


def write_image_reward_db_pairs(folder: Path) -> Path:
    images = {
        "img_better": [{"bytes": make_image_bytes("red"), "path": None}],
        "img_worse": [{"bytes": make_image_bytes("blue"), "path": None}],
    }
    pq.write_table(pa.table({"prompt_id": ["1"], "prompt": ["a"], **images}), folder / "pairs.parquet")
    return folder / "pairs.parquet"


def write_rapidata(folder: Path) -> Path:
    images = {
        "image1": [{"bytes": make_image_bytes("red"), "path": "1"}] * 2,
        "image2": [{"bytes": make_image_bytes("blue"), "path": "2"}] * 2,
    }
    votes = {"weighted_results_image1_preference": [0.7, 0.2], "weighted_results_image2_preference": [0.3, 0.8]}
    pq.write_table(pa.table({"prompt": ["a", "b"], **images, **votes}), folder / "train.parquet")
    return folder


def write_rapidata_votes(folder: Path) -> Path:
    images = {
        "image1": [{"bytes": make_image_bytes("red"), "path": "1"}],
        "image2": [{"bytes": make_image_bytes("blue"), "path": "2"}],
    }
    pq.write_table(
        pa.table({"prompt": ["a"], **images, "votes_image1": [3], "votes_image2": [23]}), folder / "t.parquet"
    )
    return folder


def write_ratings(folder: Path) -> Path:
    for rating, name, color in (("5", "x", "red"), ("2", "x", "green"), ("1", "y", "blue"), ("5", "z", "green")):
        write(
            folder,
            {f"{rating}/{name}.png": make_image_bytes(color), f"{rating}/{name}.txt": "b" if name == "z" else "a"},
        )
    return folder


def write_best_and_worst(folder: Path) -> Path:
    text = "a square\nSteps: 20, Seed: 1"
    write(
        folder,
        {
            "best/1.png": make_png_with_text("red", parameters=text),
            "worst/2.png": make_png_with_text("blue", parameters=text),
        },
    )
    return folder


PAIRS: dict[Callable[[Path], Path], list[tuple[str, ...]]] = {
    write_pick_a_pic: [("a", "red", "blue"), ("c", "blue", "red")],
    write_hpdv2: [("a", "blue", "red")],
    write_hpdv2_test: [("a", "blue", "red"), ("a", "blue", "green"), ("a", "red", "green")],
    write_hpdv3: [("a", "red", "blue")],
    write_image_reward_db: [("a", "red", "green"), ("a", "red", "blue")],
    write_image_reward_db_pairs: [("a", "red", "blue")],
    write_rapidata: [("a", "red", "blue"), ("b", "blue", "red")],
    write_rapidata_votes: [("a", "blue", "red")],
    write_ratings: [("a", "red", "green"), ("a", "red", "blue"), ("a", "green", "blue")],
    write_best_and_worst: [("a square", "red", "blue")],
}


@pytest.mark.parametrize("make", [*IMAGES, *PAIRS], ids=lambda make: make.__name__)
def test_published_layouts_load(tmp_path, make):
    path = make(tmp_path)
    loaded = load_images(make_data_config(path), pairs=make in PAIRS, sizes=[(4, 4)])
    read = [(prompt.text, *(get_color(image.pixels) for image in images)) for prompt, *images in loaded]
    assert read == (IMAGES | PAIRS)[make]
    assert count_images(make_data_config(path), pairs=make in PAIRS) == len(read)


def get_color(pixels: Any) -> str:
    """The name of the color in the middle of an image, uint8 [3, height, width]."""
    return NAMES[tuple(255 * (value > 127) for value in pixels[:, 2, 2].tolist())]


@pytest.mark.parametrize("limit", [1, 7, 50])
def test_json_list_is_streamed(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(readers, "CHUNK", limit)
    rows = [
        {"image_path": ["1.jpg", "2.jpg"], "human_preference": [i % 2, 1 - i % 2], "prompt": f"[{i}]"} for i in range(4)
    ]
    write(
        tmp_path,
        {"1.jpg": make_image_bytes("red"), "2.jpg": make_image_bytes("blue"), "train.json": json.dumps(rows, indent=2)},
    )
    assert [prompt.text for prompt, *_ in load_images(make_data_config(tmp_path), pairs=True, sizes=[(4, 4)])] == [
        "[0]",
        "[1]",
        "[2]",
        "[3]",
    ]
    write(tmp_path, {"train.json": json.dumps(rows, indent=2)[:-20]})
    with pytest.raises(DataError, match=r"train\.json, line 35: not JSON"):
        count_images(make_data_config(tmp_path), pairs=True)


def test_columns_can_be_named(tmp_path):
    write_tar(
        tmp_path / "0.tar",
        {"a.left.png": make_image_bytes("red"), "a.right.png": make_image_bytes("blue"), "a.json": '{"title": "x"}'},
    )
    columns = {"chosen": "right.png", "rejected": "left.png", "caption": "title"}
    [(prompt, *images)] = load_images(make_data_config(tmp_path, columns=columns), pairs=True, sizes=[(4, 4)])
    assert (prompt.text, *(get_color(image.pixels) for image in images)) == ("x", "blue", "red")
    with pytest.raises(
        DataError, match=r"0\.tar, a: there is no column 'headline'; name another in data\.columns: there are .*title"
    ):
        count_images(make_data_config(tmp_path, columns={"caption": "headline"}))


def test_missing_captions_are_counted_and_skipped_or_empty(tmp_path):
    write(
        tmp_path,
        {
            "a.png": make_image_bytes("red"),
            "b.png": make_image_bytes("green"),
            "b.txt": "green",
            "c.png": make_image_bytes("blue"),
            "c.txt": " ",
        },
    )
    with pytest.raises(
        DataError, match=r"2 of 3 images have no caption, such as .*a\.png; .*set data\.uncaptioned to skip"
    ):
        count_images(make_data_config(tmp_path))
    for uncaptioned, captions in (("skip", ["green"]), ("empty", ["", "green", ""])):
        loaded = load_images(make_data_config(tmp_path, uncaptioned=uncaptioned), sizes=[(4, 4)])
        assert [prompt.text for prompt, _ in loaded] == captions
        assert count_images(make_data_config(tmp_path, uncaptioned=uncaptioned)) == len(captions)


def truncate(data: bytes) -> bytes:
    return data[: len(data) * 2 // 3]


def write_corrupt_shard(folder: Path, size: int = 1300) -> None:
    write_webdataset(folder)
    (folder / "00001.tar").write_bytes((folder / "00001.tar").read_bytes()[:size])


def write_corrupt_table(folder: Path) -> None:
    write_hub_copy(folder)
    [table] = folder.glob("data/train*")
    table.write_bytes(truncate(table.read_bytes()))


def write_other_columns(folder: Path) -> None:
    pq.write_table(pa.table({"img": [make_image_bytes("red")], "title": ["red"]}), folder / "table.parquet")


def write_incomplete_comparison(folder: Path) -> None:
    write_image_reward_db(folder)
    table = pq.read_table(folder / "metadata-train.parquet")
    pq.write_table(table.slice(0, 2), folder / "metadata-train.parquet")


def write_two_tables(folder: Path) -> None:
    write_metadata_csv(folder)
    write_metadata_parquet(folder)


def write_tables_and_shards(folder: Path) -> None:
    write_rapidata(folder)
    write_tar(folder / "0.tar", {"a.png": make_image_bytes("red")})


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda folder: None, "contains no prompts or examples; docs/data.md shows the forms"),
        (
            lambda folder: write(folder, {"images/a.png": make_image_bytes("red")}),
            "1 of 1 images have no caption, such as",
        ),
        (
            lambda folder: write(folder, {"a.png": b"<html>", "a.txt": "x"}),
            "a.png: the image cannot be read: it is not in",
        ),
        (
            lambda folder: write(folder, {"a.png": truncate(make_image_bytes("red")), "a.txt": "x"}),
            "a.png: the image cannot be read",
        ),
        (
            lambda folder: write(folder, {"a.jpg": make_image_bytes("red", "JPEG")[:-9], "a.txt": "x"}),
            "image file is truncated",
        ),
        (
            lambda folder: write(folder, {"a.png": make_image_bytes("red"), "a.txt": "x", "a.caption": "y"}),
            "has two captions, a.caption and a.txt",
        ),
        (
            write_corrupt_shard,
            "00001.tar: cannot be read: unexpected end of data; if the file is corrupt",
        ),
        (lambda folder: write_corrupt_shard(folder, 600), "00001.tar: cannot be read: unexpected end of data"),
        (
            write_other_columns,
            "table.parquet, row 1: there is no column 'image'; name another in data.columns: there are img, t",
        ),
        (write_corrupt_table, "-of-00001.parquet: cannot be read"),
        (write_incomplete_comparison, "`image_amount_in_total` is 3, but fewer rows with the same prompt_id follow"),
        (write_two_tables, "has both metadata.csv and metadata.parquet; give the path of the one to use"),
        (write_tables_and_shards, "has both 0.tar and train.parquet; give the path of the one to use"),
    ],
)
def test_invalid_data_is_rejected_when_counted(tmp_path, make, message):
    make(tmp_path)
    with pytest.raises(DataError) as exc_info:
        count_images(make_data_config(tmp_path), pairs=make is write_incomplete_comparison)
    assert message in str(exc_info.value) and "\n" not in str(exc_info.value)
