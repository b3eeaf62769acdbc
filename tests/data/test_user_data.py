"""The user's own images and preferences: both forms, and each way in which they can be wrong."""

from __future__ import annotations

import io
import json
import random
import zlib
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from PIL import Image

from raftdiff.config.schema import DataConfig
from raftdiff.core.errors import DataError
from raftdiff.data import images as rgb
from raftdiff.data.user_data import count_images, load_images, read_folder
from support.data import make_data_config, read_image_folder


def make_png(color: tuple[int, int, int] = (200, 10, 30), size: tuple[int, int] = (8, 8), form: str = "PNG") -> bytes:
    file = io.BytesIO()
    Image.new("RGB", size, color).save(file, form)
    return file.getvalue()


def write_folder(path: Path, *lines: object, **files: bytes) -> Path:
    for name, content in (files or {"a": make_png()}).items():
        (path / f"{name}.png").write_bytes(content)
    text = "\n".join(line if isinstance(line, str) else json.dumps(line) for line in lines)
    (path / "metadata.jsonl").write_text(text, encoding="utf-8")
    return path


def get_error_message(path: Path, *, pairs: bool = False) -> str:
    with pytest.raises(DataError) as exc_info:
        count_images(make_data_config(path), pairs=pairs)
        list(load_images(make_data_config(path), pairs=pairs, sizes=[(4, 4)]))
    assert "\n" not in str(exc_info.value)
    return str(exc_info.value)


def test_folder_loads_captions_and_resized_images(tmp_path):
    lines = [
        {"file_name": "a.png", "text": "a red circle"},
        "",
        {"file_name": "b.png", "caption": "a blue \u2028 square"},
    ]
    pairs = list(
        load_images(
            make_data_config(write_folder(tmp_path, *lines, a=make_png(), b=make_png((0, 0, 255), (20, 8)))),
            sizes=[(4, 6)],
        )
    )
    assert [prompt.text for prompt, _ in pairs] == ["a red circle", "a blue \u2028 square"]
    assert all(image.pixels.shape == (3, 4, 6) and image.pixels.dtype == torch.uint8 for _, image in pairs)
    assert pairs[0][1].pixels[:, 2, 3].tolist() == [200, 10, 30]


def test_image_is_resized_and_center_cropped(tmp_path):
    stripes = Image.new("RGB", (24, 8))
    stripes.paste((0, 255, 0), (8, 0, 16, 8))
    file = io.BytesIO()
    stripes.save(file, "PNG")
    path = write_folder(tmp_path, {"file_name": "a.png", "text": "x"}, a=file.getvalue())
    ((_, image),) = load_images(make_data_config(path), sizes=[(8, 8)])
    assert image.pixels[1].min() == 255 and image.pixels[0].max() == 0


@pytest.mark.parametrize("struct", [True, False])
@pytest.mark.parametrize("column", ["text", "caption", "prompt"])
def test_parquet_loads_captions_and_images(tmp_path, struct, column):
    images = [make_png(), make_png((0, 255, 0), form="JPEG")]
    cells = [{"bytes": image, "path": None} for image in images] if struct else images
    pq.write_table(pa.table({"image": cells, column: ["one", "two"]}), tmp_path / "d.parquet")
    pairs = list(load_images(make_data_config(tmp_path / "d.parquet"), sizes=[(8, 8)]))
    assert [prompt.text for prompt, _ in pairs] == ["one", "two"] and pairs[0][1].pixels[0].unique().tolist() == [200]


def test_folder_to_score_keeps_sizes_and_names(tmp_path):
    [(sample, name)] = read_folder(
        write_folder(tmp_path, {"file_name": "a.png", "text": "x"}, a=make_png(size=(5, 9))), tmp_path
    )()
    assert name == "a.png" and sample.image.shape == (3, 9, 5) and sample.prompt.text == "x"


def test_exif_orientation_is_applied(tmp_path):
    exif = Image.Exif()
    exif[0x0112] = 6  # turned by 90 degrees
    file = io.BytesIO()
    Image.new("RGB", (10, 4)).save(file, "JPEG", exif=exif)
    samples = read_image_folder(write_folder(tmp_path, {"file_name": "a.png", "text": "x"}, a=file.getvalue()))
    assert samples[0].image.shape == (3, 10, 4)


def test_corrupt_exif_is_ignored(tmp_path):
    file = io.BytesIO()
    Image.new("RGB", (8, 8)).save(file, "JPEG", exif=b"Exif\0\0MM\xa1*\0\0\0\x08")
    path = write_folder(tmp_path, {"file_name": "a.png", "text": "x"}, a=file.getvalue())
    assert [prompt.text for prompt, _ in load_images(make_data_config(path), sizes=[(4, 4)])] == ["x"]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ({"file_name": "a.png"}, "1 of 1 images have no caption, such as"),
        ({"file_name": "a.png", "text": 3}, "line 1; set data.columns.caption (there are file_name, text), or"),
        ({"text": "x"}, "line 1: there is no column 'image'; name another in data.columns: there are text"),
        ({"file_name": None, "text": "x"}, "line 1: there is no image in the column `file_name`"),
        ("[1]", "line 1: not a JSON object"),
        ("{", "line 1: not JSON"),
        ({"file_name": "b.png", "text": "x"}, "line 1: there is no image 'b.png'"),
        ({"file_name": "../secret.png", "text": "x"}, "there is no image '../secret.png'"),
        ({"file_name": "/etc/hostname", "text": "x"}, "there is no image '/etc/hostname'"),
        ({"file_name": "link.png", "text": "x"}, "there is no image 'link.png'"),
        ({"file_name": "a\0.png", "text": "x"}, "line 1: a NUL character"),
        ({"file_name": ".", "text": "x"}, "there is no image '.'"),
        ({"file_name": "a" * 5000, "text": "x"}, "line 1: there is no image 'aaa"),
        ({"file_name": "a/" * 5000, "text": "x"}, "line 1: there is no image 'a/a"),
        ({"file_name": "\ud83d.png", "text": "x"}, "line 1: half of a surrogate pair, U+D83D"),
        ({"file_name": "circle.png", "text": "x"}, "line 1: there is no image 'circle.png'"),
        ({"file_name": "a.png", "text": "\ud83d"}, "line 1: half of a surrogate pair, U+D83D"),
        ("[" * 100_000, "line 1: not JSON (maximum recursion"),
        ('{"text": %s}' % ("9" * 5000), "line 1: not JSON (Exceeds the limit"),
    ],
)
def test_invalid_line_is_reported(tmp_path, line, message):
    (tmp_path / "secret.png").write_bytes(make_png())
    inside = tmp_path / "inside"
    inside.mkdir()
    (inside / "link.png").symlink_to(tmp_path / "secret.png")
    (inside / "circle.png").symlink_to("circle.png")
    assert message in get_error_message(write_folder(inside, line))


@pytest.mark.parametrize(
    "content", [b"", b"not an image", b"<svg xmlns='http://www.w3.org/2000/svg'/>", make_png(form="JPEG")[:-9]]
)
def test_non_image_file_is_reported(tmp_path, content):
    path = write_folder(tmp_path, {"file_name": "a.png", "text": "x"}, a=content)
    assert "line 1: the image cannot be read" in get_error_message(path)


def test_corrupt_image_is_read_or_rejected(tmp_path):
    rng = random.Random(0)
    whole = make_png(size=(40, 40))
    for _ in range(60):
        corrupted = bytearray(whole)
        for _ in range(3):
            corrupted[rng.randrange(len(corrupted))] = rng.randrange(256)
        path = write_folder(tmp_path, {"file_name": "a.png", "text": "x"}, a=bytes(corrupted))
        try:
            list(load_images(make_data_config(path), sizes=[(4, 4)]))
        except DataError as exc_info:
            assert "line 1" in str(exc_info)


def test_pixel_limit_is_checked_before_decoding(tmp_path, monkeypatch):
    monkeypatch.setattr(rgb, "MAX_PIXELS", 63)
    path = write_folder(tmp_path, {"file_name": "a.png", "text": "x"})
    assert "line 1: 8x8 pixels are too many (at most 63)" in get_error_message(path)


def test_oversized_image_is_rejected(tmp_path):
    header = make_png()[:16] + (60_000).to_bytes(4, "big") * 2 + make_png()[24:]
    header = header[:29] + zlib.crc32(header[12:29]).to_bytes(4, "big") + header[33:]
    assert "line 1: " in get_error_message(write_folder(tmp_path, {"file_name": "a.png", "text": "x"}, a=header))


def test_unsupported_sources_are_rejected(tmp_path):
    assert "contains no prompts or examples; docs/data.md shows the forms" in get_error_message(tmp_path)
    assert "nothing: there is no such file or folder; give a folder with images" in get_error_message(
        tmp_path / "nothing"
    )
    (tmp_path / "metadata.jsonl").write_bytes(b'{"file_name": "a.png", "text": "\x81"}')
    assert "metadata.jsonl, line 1: the byte 0x81, which is not UTF-8" in get_error_message(tmp_path)
    (tmp_path / "x.parquet").write_bytes(b"no parquet")
    assert "x.parquet: cannot be read" in get_error_message(tmp_path / "x.parquet")
    pq.write_table(pa.table({"image": [None], "text": ["x"]}), tmp_path / "y.parquet")
    assert "y.parquet, row 1: there is no image in the column `image`" in get_error_message(tmp_path / "y.parquet")
    pq.write_table(pa.table({"image": [make_png()]}), tmp_path / "z.parquet")
    assert f"no caption, such as {tmp_path}/z.parquet, row 1;" in get_error_message(tmp_path / "z.parquet")


def test_gray_and_transparent_images_become_rgb(tmp_path):
    file = io.BytesIO()
    Image.fromarray(np.full((4, 4), 7, dtype=np.uint8)).save(file, "PNG")
    samples = read_image_folder(write_folder(tmp_path, {"file_name": "a.png", "text": "x"}, a=file.getvalue()))
    assert samples[0].image.unique().tolist() == [7]


# -- preferences -------------------------------------------------------------------------------------------------------

RED, BLUE = (255, 0, 0), (0, 0, 255)


def write_pick_a_pic(path: Path, labels: list, **columns: list) -> Path:
    """A parquet file of red images against blue ones, with some of the further columns that Pick-a-Pic has."""
    count = len(labels)
    plain = {
        "are_different": [True] * count,
        "caption": [f"caption {i}" for i in range(count)],
        "jpg_0": [make_png(RED, form="JPEG")] * count,
        "jpg_1": [make_png(BLUE, form="JPEG")] * count,
        "label_0": labels,
        "label_1": [None] * count,
    }
    columns = {name: column for name, column in (plain | columns).items() if column}
    pq.write_table(pa.table(columns), path)
    return path


def load_pair_colors(path: Path) -> list[tuple[str, str, str]]:
    """Caption, and the colors of the preferred and of the other image."""

    def color(image: torch.Tensor) -> str:
        assert image.shape == (3, 4, 6) and image.dtype == torch.uint8
        return "red" if image[0].min() > 250 else "blue" if image[2].min() > 250 else "other"

    return [
        (prompt.text, color(a.pixels), color(b.pixels))
        for prompt, a, b in load_images(make_data_config(path), pairs=True, sizes=[(4, 6)])
    ]


def test_pick_a_pic_puts_winner_first_and_drops_ties(tmp_path):
    pairs = load_pair_colors(write_pick_a_pic(tmp_path / "p.parquet", [1.0, 0.5, 0.0]))
    assert pairs == [("caption 0", "red", "blue"), ("caption 2", "blue", "red")]


def test_pairs_are_counted_without_reading_their_images(tmp_path):
    corrupted = [b"not an image"] * 3
    pairs = write_pick_a_pic(tmp_path / "pairs.parquet", [1.0, 0.5, 0.0], jpg_0=corrupted, jpg_1=corrupted)
    assert count_images(make_data_config(pairs), pairs=True) == 2  # no tie
    with pytest.raises(DataError, match=r"p\.parquet: every pair is a tie"):
        count_images(make_data_config(write_pick_a_pic(tmp_path / "p.parquet", [0.5])), pairs=True)


def test_parquet_files_are_read_in_name_order(tmp_path):
    write_pick_a_pic(tmp_path / "train-00001.parquet", [0.0])
    write_pick_a_pic(tmp_path / "train-00000.parquet", [0.5, 1.0])
    assert load_pair_colors(tmp_path) == [("caption 1", "red", "blue"), ("caption 0", "blue", "red")]
    pq.write_table(
        pa.table({"image": [make_png(), make_png(BLUE)], "text": ["one", "two"]}), tmp_path / "train-00000.parquet"
    )
    pq.write_table(pa.table({"image": [make_png()], "text": ["three"]}), tmp_path / "train-00001.parquet")
    assert [prompt.text for prompt, _ in load_images(make_data_config(tmp_path), sizes=[(4, 4)])] == [
        "one",
        "two",
        "three",
    ]


def test_folder_gives_preferences_by_file_names(tmp_path):
    line = {"chosen": "b.png", "rejected": "a.png", "text": "a square"}
    path = write_folder(tmp_path, line, "", a=make_png(RED, (20, 8)), b=make_png(BLUE))
    assert load_pair_colors(path) == [("a square", "blue", "red")]


def test_preference_schemas_work_in_both_formats(tmp_path):
    line = {"jpg_0": "a.png", "jpg_1": "b.png", "label_0": 0, "caption": "x"}
    assert load_pair_colors(write_folder(tmp_path, line, a=make_png(RED), b=make_png(BLUE))) == [("x", "blue", "red")]
    table = pa.table(
        {"prompt": ["y"], "chosen": [make_png(RED)], "rejected": [{"bytes": make_png(BLUE), "path": None}]}
    )
    pq.write_table(table, tmp_path / "p.parquet")
    assert load_pair_colors(tmp_path / "p.parquet") == [("y", "red", "blue")]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"jpg_1": []},
            "row 1: no preference: it needs `chosen` and `rejected`, or the columns of a dataset in docs/data.md",
        ),
        ({"label_0": []}, "there are are_different, caption, jpg_0, jpg_1, label_1"),
        ({"label_0": [-1]}, "row 1: `label_0` is -1, not a number from 0 to 1"),
        ({"label_0": ["left"]}, "row 1: `label_0` is 'left', not a number"),
        ({"label_0": pa.array([None], pa.float64())}, "row 1: `label_0` is None, not a number"),
        ({"label_0": [float("nan")]}, "row 1: `label_0` is nan, not a number"),
        ({"caption": []}, "1 of 1 pairs have no caption, such as"),
        ({"jpg_0": [b"not an image"]}, "row 1, jpg_0: the image cannot be read"),
        ({"jpg_0": ["a.jpg"]}, "row 1: there is no image 'a.jpg' in"),
    ],
)
def test_invalid_preference_row_is_reported(tmp_path, change, message):
    assert message in get_error_message(write_pick_a_pic(tmp_path / "p.parquet", [1.0], **change), pairs=True)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ({"chosen": "a.png", "text": "x"}, "line 1: no preference: it needs"),
        ({"file_name": "a.png", "text": "x"}, "there are file_name, text"),
        ({"chosen": "a.png", "rejected": "c.png", "text": "x"}, "line 1: there is no image 'c.png'"),
        ({"chosen": "a.png", "rejected": "../a.png", "text": "x"}, "line 1: there is no image '../a.png'"),
        ({"chosen": "a.png", "rejected": None, "text": "x"}, "line 1: there is no image in the column `rejected`"),
        ({"chosen": "a.png", "rejected": "b.png", "text": "x"}, "line 1, rejected: the image cannot be read"),
        ({"chosen": "a.png", "rejected": "a.png"}, "1 of 1 pairs have no caption, such as"),
    ],
)
def test_invalid_preference_line_is_reported(tmp_path, line, message):
    assert message in get_error_message(write_folder(tmp_path, line, a=make_png(), b=b"corrupt"), pairs=True)


def test_image_folder_columns_reach_rewards(tmp_path):
    Image.new("RGB", (8, 8)).save(tmp_path / "a.png")
    (tmp_path / "metadata.jsonl").write_text('{"file_name": "a.png", "text": "two cats", "include": [{"count": 2}]}')
    [scored] = read_image_folder(tmp_path)
    [(trained, _)] = load_images(DataConfig(path=str(tmp_path)), sizes=[(8, 8)])
    assert scored.prompt.metadata == trained.metadata == {"include": [{"count": 2}]}
    (tmp_path / "metadata.jsonl").write_text(r'{"file_name": "a.png", "text": "cats", "camera": "\u0000", "n": 2}')
    [scored] = read_image_folder(tmp_path)
    assert (scored.prompt.text, scored.prompt.metadata) == ("cats", {"n": 2})
