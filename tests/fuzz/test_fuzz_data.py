"""Prompt files, image files, and datasets of images, texts and preference pairs."""

from __future__ import annotations

import csv
import io
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import example, given
from hypothesis import strategies as st
from PIL import ExifTags, Image, ImageCms

from raftdiff import Sample, SampleStore
from raftdiff.config.schema import DataConfig
from raftdiff.data.images import decode_image, to_tensor
from raftdiff.data.prompts import load_prompts, serialize_source
from raftdiff.data.user_data import count_images, load_images, load_texts, read_folder
from support.fuzzing import (
    TEXTS,
    allow_clear_error,
    corrupted,
    edited_trees,
    encode,
    jsonl_files,
    maybe_corrupted,
    parquet_files,
    rarely,
    temporary_folder,
)

pytestmark = pytest.mark.slow

# ------------------------------------------------------------------------------------------------ prompts

PROMPT_ROWS = [
    {"prompt": f"a red circle {index}", "tag": "x", "count": index, "include": [{"class": "cat"}], "ratio": 0.5}
    for index in range(3)
]


@st.composite
def text_files(draw: st.DrawFn) -> bytes:
    lines = draw(st.lists(st.just("a red circle") | TEXTS, max_size=4))
    encoding = draw(st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-32"]))
    return draw(maybe_corrupted("\n".join(lines).encode(encoding, "surrogatepass")))


@st.composite
def csv_files(draw: st.DrawFn) -> bytes:
    cells = [list(PROMPT_ROWS[0])] + [list(row.values()) for row in PROMPT_ROWS]
    file = io.StringIO()
    writer = csv.writer(file, lineterminator=draw(st.sampled_from(["\n", "\r\n", "\r"])))
    writer.writerows(row for row in draw(edited_trees(cells)) if isinstance(row, list))
    return draw(maybe_corrupted(encode(file.getvalue())))


def check_prompt_file(name: str, content: bytes) -> None:
    """Check that accepted prompts come back unchanged from a prompt file and from a run folder."""
    with temporary_folder() as folder:
        (folder / name).write_bytes(content)
        prompts = None
        with allow_clear_error():
            prompts = load_prompts(folder / name)
        if prompts is None:
            return

        # Compare by repr, because NaN differs from itself.
        assert repr(load_prompts(serialize_source(prompts), verbatim=True)) == repr(prompts)

        samples = [Sample(id=str(index), prompt=prompt, seed=0, text="x") for index, prompt in enumerate(prompts)]
        store = SampleStore(folder / "run")
        store.write_samples(1, 0, samples)
        assert repr([sample.prompt for sample in store.read_samples(1)]) == repr(prompts)


@given(content=text_files())
def test_text_prompts_round_trip_or_are_rejected(content):
    check_prompt_file("prompts.txt", content)


@given(content=jsonl_files(PROMPT_ROWS))
@example(content=rb'{"prompt": "a", "two\nlines": "\u0000"}')
@example(content=rb'{"prompt": "a", "%b": "\u0000"}' % (b"x" * 5000))
@example(content=rb'{"prompt\n": 1}')
@example(content=rb'{"prompt\n": [{"role": "user", "content": 1}]}')
def test_jsonl_prompts_round_trip_or_are_rejected(content):
    check_prompt_file("prompts.jsonl", content)


@given(content=csv_files())
def test_csv_prompts_round_trip_or_are_rejected(content):
    check_prompt_file("prompts.csv", content)


@given(content=parquet_files(PROMPT_ROWS))
def test_parquet_prompts_round_trip_or_are_rejected(content):
    check_prompt_file("prompts.parquet", content)


# ------------------------------------------------------------------------------------------------ images

IMAGE_MODES = {
    "PNG": ["1", "L", "LA", "P", "RGB", "RGBA", "I;16"],
    "JPEG": ["L", "RGB", "CMYK"],
    "WEBP": ["RGB", "RGBA"],
    "BMP": ["1", "L", "P", "RGB"],
    "TIFF": ["1", "L", "LA", "P", "RGB", "RGBA", "CMYK", "LAB", "I;16", "I", "F"],
    "GIF": ["L", "P", "RGB"],
}
SRGB_PROFILE = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()


def encode_image(image: Image.Image, image_format: str = "PNG", **options: object) -> bytes:
    file = io.BytesIO()
    image.save(file, image_format, **options)
    return file.getvalue()


@st.composite
def image_files(draw: st.DrawFn) -> bytes:
    """Generate valid images of each format and mode, with EXIF data, a color profile or a second frame."""
    image_format = draw(st.sampled_from(list(IMAGE_MODES)))
    mode = draw(st.sampled_from(IMAGE_MODES[image_format]))
    noise = np.random.default_rng(0).integers(0, 256, (12, 16, 3), dtype=np.uint8)
    if mode == "I;16":
        image = Image.fromarray(noise[:, :, 0].astype(np.uint16) * 257)
    else:
        image = Image.fromarray(noise).convert(mode)
    image.info.clear()  # the conversion to LAB adds a profile with the current time

    options = {}
    if draw(st.booleans()):
        exif = Image.Exif()
        exif[ExifTags.Base.Orientation] = draw(st.integers(0, 9))
        options |= {"exif": exif, "icc_profile": SRGB_PROFILE}
    if image_format in ("GIF", "WEBP", "TIFF") and draw(st.booleans()):
        options |= {"save_all": True, "append_images": [image.rotate(180)]}
    return encode_image(image, image_format, **options)


@given(content=image_files().flatmap(corrupted))
def test_image_is_decoded_to_rgb_or_rejected(content):
    with allow_clear_error():
        image = to_tensor(decode_image("image", content))
        assert image.dtype == torch.uint8
        assert image.shape[0] == 3
        assert image.numel() > 0


# ------------------------------------------------------------------------------------------------ datasets

RED = encode_image(Image.new("RGB", (8, 8), "red"))
BLUE = encode_image(Image.new("RGB", (8, 8), "blue"))

CAPTION_ROWS = [{"file_name": "a.png", "text": "red"}, {"file_name": "b.png", "caption": "blue"}]
FILE_PAIR_ROWS = [
    {"chosen": "a.png", "rejected": "b.png", "text": "red"},
    {"jpg_0": "a.png", "jpg_1": "b.png", "label_0": 0.5, "caption": "blue"},
    {"jpg_0": "a.png", "jpg_1": "b.png", "label_0": 1, "caption": "blue"},
]
IMAGE_ROWS = [{"image": RED, "text": "red"}, {"image": BLUE, "text": "blue"}]
IMAGE_PAIR_ROWS = [
    {"jpg_0": RED, "jpg_1": BLUE, "label_0": 1.0, "caption": "red"},
    {"jpg_0": BLUE, "jpg_1": RED, "label_0": 0.5, "caption": "blue"},
]
TEXT_ROWS = [{"prompt": "one", "completion": "1"}, {"prompt": "two", "completion": "2"}]
TEXT_PAIR_ROWS = [{"prompt": "one", "chosen": "1", "rejected": "2"}, {"prompt": "two", "chosen": "2", "rejected": "1"}]

PAIRS = st.shared(st.booleans(), key="pairs")


def dataset_rows(single_rows: list[dict], pair_rows: list[dict]) -> st.SearchStrategy[list[dict]]:
    """Generate the rows that match the value of `PAIRS` in the same input."""
    return PAIRS.map(lambda pairs: pair_rows if pairs else single_rows)


def check_image_dataset(path: Path, pairs: bool) -> None:
    config = DataConfig(path=str(path))
    rows = list(load_images(config, pairs=pairs, sizes=[(8, 8)]))
    assert count_images(config, pairs=pairs) == len(rows)


def check_text_dataset(name: str, content: bytes, pairs: bool) -> None:
    with temporary_folder() as folder, allow_clear_error():
        (folder / name).write_bytes(content)
        config = DataConfig(path=str(folder / name))
        for prompt, *completions in load_texts(config, pairs=pairs):
            assert len(completions) == (2 if pairs else 1)
            "".join([prompt.text, *completions]).encode()  # raises unless all are strings that can be stored


@given(
    pairs=PAIRS,
    metadata=dataset_rows(CAPTION_ROWS, FILE_PAIR_ROWS).flatmap(jsonl_files),
    image=rarely(5).flatmap(lambda is_corrupt: corrupted(RED) if is_corrupt else st.just(RED)),
)
def test_image_folder_is_loaded_or_rejected(pairs, metadata, image):
    with temporary_folder() as folder, allow_clear_error():
        (folder / "a.png").write_bytes(image)
        (folder / "b.png").write_bytes(BLUE)
        (folder / "metadata.jsonl").write_bytes(metadata)
        check_image_dataset(folder, pairs)
        if not pairs:
            list(read_folder(folder, folder / "cache")())


@given(pairs=PAIRS, content=dataset_rows(IMAGE_ROWS, IMAGE_PAIR_ROWS).flatmap(parquet_files), as_folder=st.booleans())
def test_parquet_images_are_loaded_or_rejected(pairs, content, as_folder):
    with temporary_folder() as folder, allow_clear_error():
        file = folder / "images.parquet"
        file.write_bytes(content)
        check_image_dataset(folder if as_folder else file, pairs)


@given(pairs=PAIRS, content=dataset_rows(TEXT_ROWS, TEXT_PAIR_ROWS).flatmap(jsonl_files))
def test_jsonl_texts_are_loaded_or_rejected(pairs, content):
    check_text_dataset("texts.jsonl", content, pairs)


@given(pairs=PAIRS, content=dataset_rows(TEXT_ROWS, TEXT_PAIR_ROWS).flatmap(parquet_files))
def test_parquet_texts_are_loaded_or_rejected(pairs, content):
    check_text_dataset("texts.parquet", content, pairs)
