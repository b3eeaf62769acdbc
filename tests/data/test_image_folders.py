"""Folders as people have them: what lies beside the images is neither learned, nor left out without a word."""

from __future__ import annotations

import io
import unicodedata
from pathlib import Path

import pytest
from PIL import Image

from raftdiff.core.errors import DataError
from raftdiff.data.image_folders import count_skipped_files
from raftdiff.data.user_data import count_images, load_images
from support.data import make_data_config, read_image_folder

COLORS = {"red": (255, 0, 0), "green": (0, 255, 0), "blue": (0, 0, 255)}
ACCENTED = unicodedata.normalize("NFC", "caf\u00e9")
DECOMPOSED = unicodedata.normalize("NFD", ACCENTED)  # as macOS writes it


def make_image_bytes(color: str, form: str = "PNG") -> bytes:
    file = io.BytesIO()
    Image.new("RGB", (32, 32), COLORS[color]).save(file, form)
    return file.getvalue()


def write(folder: Path, **files: str | bytes) -> Path:
    """Write files whose names are given with "/" and "." as such."""
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return folder


def load_captions(folder: Path) -> list[str]:
    return [prompt.text for prompt, _ in load_images(make_data_config(folder), sizes=[(8, 8)])]


def write_rated_folder(folder: Path, best: str = "best", worst: str = "worst") -> Path:
    text = {f"{name}/1.txt": "a square" for name in (best, worst)}
    return write(
        folder, **text, **{f"{best}/1.png": make_image_bytes("red"), f"{worst}/1.png": make_image_bytes("blue")}
    )


def test_rating_folders_ignore_unrelated_files(tmp_path):
    write_rated_folder(tmp_path)
    write(
        tmp_path,
        **{"__MACOSX/best/1.png": make_image_bytes("blue"), ".DS_Store": "", "@eaDir/1.png/SYNO": "", "Thumbs.db": ""},
    )
    write(
        tmp_path,
        **{".ipynb_checkpoints/1-checkpoint.png": make_image_bytes("blue"), "logs/a.log": "", "desktop.ini": ""},
    )
    (tmp_path / "to sort").mkdir()
    [(_, learned)] = load_images(make_data_config(tmp_path), sizes=[(8, 8)])
    assert learned.pixels[:, 4, 4].tolist() == [255, 0, 0]
    assert count_images(make_data_config(tmp_path)) == count_images(make_data_config(tmp_path), pairs=True) == 1


@pytest.mark.parametrize(("best", "worst"), [("Best", "WORST"), ("good", "bad"), ("chosen", "rejected"), ("4", "3")])
def test_rating_folders_accept_synonyms(tmp_path, best, worst):
    [(_, chosen, rejected)] = load_images(
        make_data_config(write_rated_folder(tmp_path, best, worst)), pairs=True, sizes=[(8, 8)]
    )
    assert chosen.pixels[0].min() == 255 and rejected.pixels[2].min() == 255
    assert count_images(make_data_config(tmp_path)) == 1


def test_worst_images_alone_are_not_trained_on(tmp_path):
    write(tmp_path, **{"worst/1.png": make_image_bytes("blue"), "worst/1.txt": "a square"})
    with pytest.raises(DataError, match="no image is rated 4, 5 or best"):
        count_images(make_data_config(tmp_path))


@pytest.mark.parametrize("other", ["new/1.png", "1.png"])
def test_mixed_rated_and_unrated_images_are_rejected(tmp_path, other):
    write(write_rated_folder(tmp_path), **{other: make_image_bytes("green")})
    with pytest.raises(
        DataError, match=r"by rating, in best and worst, and others that are not rated, such as (new|1)"
    ):
        count_images(make_data_config(tmp_path))


def test_numeric_folders_beyond_rating_range_are_classes(tmp_path):
    write(tmp_path, **{f"{digit}/x.png": make_image_bytes("red") for digit in range(10)})
    assert load_captions(tmp_path) == [*map(str, range(10))]


def test_masks_and_trainer_files_are_counted_and_skipped(tmp_path):
    write(
        tmp_path,
        **{
            "a.png": make_image_bytes("red"),
            "a.txt": "a",
            "a-masklabel.png": make_image_bytes("green"),
            "a_sd.npz": "",
        },
    )
    write(
        tmp_path,
        **{
            "b.jpg": make_image_bytes("red", "JPEG"),
            "b.txt": "b",
            "B_mask.PNG": make_image_bytes("green"),
            "dataset.toml": "",
        },
    )
    write(
        tmp_path,
        **{"masks/a.png": make_image_bytes("green"), "_latent_cache/a.safetensors": "", "._a.png": "", "a.json": "{}"},
    )
    write(
        tmp_path, **{"carnival_mask.png": make_image_bytes("red"), "carnival_mask.txt": "a mask"}
    )  # no image is called carnival
    assert load_captions(tmp_path) == ["a", "b", "a mask"]
    found = count_skipped_files(tmp_path)
    file_types = ("-masklabel.png", "_mask.png", "masks/", "hidden", ".npz", ".toml", ".safetensors", ".json")
    assert found.ignored == dict.fromkeys(file_types, 1)
    assert not found.unknown


def test_kohya_regularization_images_are_skipped(tmp_path):
    write(
        tmp_path,
        **{"img/10_sks dog/1.png": make_image_bytes("red"), "reg/1_dog/1.png": make_image_bytes("blue"), "log/x": "x"},
    )
    assert load_captions(tmp_path) == ["sks dog"]


def test_phone_and_web_formats_load_and_others_are_reported(tmp_path, caplog):
    forms = {"a.avif": "AVIF", "b.jfif": "JPEG", "c.jp2": "JPEG2000", "d.JPE": "JPEG", "e.webp": "WEBP"}
    write(tmp_path, **{name: make_image_bytes("red", form) for name, form in forms.items()})
    write(tmp_path, **{f"{name[0]}.txt": name for name in forms})
    write(tmp_path, **{"f.heic": "", "f.txt": "f", "g.jxl": "", "h.heic": "", "README.txt": "my photos"})
    assert load_captions(tmp_path) == [*forms]
    assert count_images(make_data_config(tmp_path)) == len(forms)
    assert f"not read: 2 .heic, 2 .txt without an image, 1 .jxl; the first: {tmp_path / 'f.heic'}" in caplog.text


@pytest.mark.parametrize("form", ["PNG", "JPEG", "WEBP", "AVIF", "JPEG2000", "BMP", "TIFF", "GIF"])
def test_truncated_image_is_detected_early(tmp_path, form):
    whole = make_image_bytes("red", form)
    write(tmp_path, **{"a.png": whole[: len(whole) * 3 // 4], "a.txt": "a"})
    with pytest.raises(DataError, match=r"a\.png: the image cannot be read"):
        count_images(make_data_config(tmp_path))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.png", "a.TXT"),
        ("IMG_1.JPG", "img_1.txt"),
        (f"{ACCENTED}.png", f"{DECOMPOSED}.txt"),
        ("a.b.png", "a.b.Caption"),
        ("a.png", "a.png.txt"),
    ],
)
def test_captions_match_windows_and_macos_file_names(tmp_path, name, text):
    assert load_captions(write(tmp_path, **{name: make_image_bytes("red"), text: "a square"})) == ["a square"]


def test_names_differing_in_case_stay_distinct(tmp_path):
    write(
        tmp_path,
        **{"a.png": make_image_bytes("red"), "a.txt": "small", "A.png": make_image_bytes("red"), "A.txt": "large"},
    )
    assert load_captions(tmp_path) == ["large", "small"]


def test_webui_sidecar_gives_only_prompt(tmp_path):
    text = "a (red:1.2) square\nNegative prompt: blur\nSteps: 20, Sampler: Euler a, Seed: 1"
    assert load_captions(write(tmp_path, **{"a.png": make_image_bytes("red"), "a.txt": text})) == ["a red square"]


@pytest.mark.parametrize(
    "listed", [f"photos/{DECOMPOSED}.png", f"Photos/{ACCENTED.upper()}.PNG", f"photos\\{ACCENTED}.png"]
)
def test_table_matches_normalized_file_names(tmp_path, listed):
    write(
        tmp_path,
        **{f"photos/{ACCENTED}.png": make_image_bytes("red"), "metadata.csv": f"file_name,text\n{listed},coffee\n"},
    )
    assert load_captions(tmp_path) == ["coffee"]


def test_folder_symlinks_are_followed_once(tmp_path):
    write(tmp_path, **{"elsewhere/1.png": make_image_bytes("red"), "elsewhere/1.txt": "a square"})
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "photos").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "elsewhere" / "circle").symlink_to(tmp_path / "data")
    assert load_captions(tmp_path / "data") == ["a square"]


def test_sidecar_captions_are_not_read_as_table(tmp_path):
    write(tmp_path, **{"train_1.png": make_image_bytes("red"), "train_1.txt": "a square", "train_1.json": "{}"})
    assert load_captions(tmp_path) == ["a square"]


def test_unused_negative_prompt_is_reported(tmp_path, caplog):
    write(
        tmp_path,
        **{"a.png": make_image_bytes("red"), "metadata.csv": "file_name,text,negative_prompt\na.png,red,blurry\n"},
    )
    assert count_images(make_data_config(tmp_path)) == 1
    assert "the column negative_prompt is not used" in caplog.text


def test_repeats_come_only_from_folder_name_prefix(tmp_path):
    for name in ("1000_dog", "10_route66_sign", "2024_summer", "b52_bomber"):
        (tmp_path / name).mkdir()
        Image.new("RGB", (8, 8)).save(tmp_path / name / "a.png")
    assert [sample.prompt.text for sample in read_image_folder(tmp_path)] == [
        "dog",
        "route66_sign",
        "2024_summer",
        "b52_bomber",
    ]


def write_named_pairs(folder: Path, *, rejected_captions: bool = True) -> Path:
    """Write 12 pairs for 3 prompts. The green value of an image is its number."""
    for side, red, extension in (("chosen", 255, "png"), ("rejected", 0, "bmp")):
        (folder / side).mkdir()
        for index in range(12):
            Image.new("RGB", (8, 8), (red, index, 0)).save(folder / side / f"{index}.{extension}")
            if side == "chosen" or rejected_captions:
                (folder / side / f"{index}.txt").write_text(f"prompt {index % 3}")
    return folder


@pytest.mark.parametrize("rejected_captions", [True, False])
def test_files_of_the_same_name_are_one_pair(tmp_path, rejected_captions):
    data = make_data_config(write_named_pairs(tmp_path, rejected_captions=rejected_captions))
    pairs = [
        (prompt.text, chosen.pixels[:2, 0, 0].tolist(), rejected.pixels[:2, 0, 0].tolist())
        for prompt, chosen, rejected in load_images(data, pairs=True, sizes=[(8, 8)])
    ]
    assert sorted(pairs) == sorted((f"prompt {index % 3}", [255, index], [0, index]) for index in range(12))


def test_file_without_its_partner_is_reported(tmp_path, caplog):
    write_named_pairs(tmp_path, rejected_captions=False)
    (tmp_path / "rejected" / "7.bmp").unlink()
    assert count_images(make_data_config(tmp_path), pairs=True) == 11
    assert "7.png" in caplog.text


def test_equal_names_with_other_captions_are_paired_by_caption(tmp_path):
    write_named_pairs(tmp_path)
    for index in range(12):
        (tmp_path / "rejected" / f"{index}.txt").write_text(f"prompt {(index + 1) % 3}")
    assert count_images(make_data_config(tmp_path), pairs=True) == 48


@pytest.mark.parametrize(
    ("files", "warning"),
    [
        ({"img/1_sks/a.png": None, "reg/1_dog/a.png": None}, "not used: reg"),
        ({"a.png": None, "b.png": None, "metadata.csv": "file_name,text\na.png,red\n"}, "1 images are not used"),
    ],
)
def test_unused_images_are_reported(tmp_path, caplog, files, warning):
    write(tmp_path, **{name: text or make_image_bytes("red") for name, text in files.items()})
    assert count_images(make_data_config(tmp_path)) == 1
    assert warning in caplog.text
