"""Folders as people have them: what lies beside the images is neither learned, nor left out without a word."""

from __future__ import annotations

import io
import unicodedata
from pathlib import Path

import pytest
from PIL import Image

from raftdiff.core.errors import DataError
from raftdiff.data.image_folders import describe_skipped_files
from raftdiff.data.user_data import count_images, load_images
from support.data import make_data_config, read_image_folder

COLORS = {"red": (255, 0, 0), "green": (0, 255, 0), "blue": (0, 0, 255)}
ACCENTED = unicodedata.normalize("NFC", "caf\u00e9")
DECOMPOSED = unicodedata.normalize("NFD", ACCENTED)  # as macOS writes it


def image(color: str, form: str = "PNG") -> bytes:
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


def captions(folder: Path) -> list[str]:
    return [prompt.text for prompt, _ in load_images(make_data_config(folder), sizes=[(8, 8)])]


def rated(folder: Path, best: str = "best", worst: str = "worst") -> Path:
    text = {f"{name}/1.txt": "a square" for name in (best, worst)}
    return write(folder, **text, **{f"{best}/1.png": image("red"), f"{worst}/1.png": image("blue")})


def test_what_other_programs_leave_beside_best_and_worst_does_not_unrate_them(tmp_path):
    rated(tmp_path)
    write(tmp_path, **{"__MACOSX/best/1.png": image("blue"), ".DS_Store": "", "@eaDir/1.png/SYNO": "", "Thumbs.db": ""})
    write(tmp_path, **{".ipynb_checkpoints/1-checkpoint.png": image("blue"), "logs/a.log": "", "desktop.ini": ""})
    (tmp_path / "to sort").mkdir()
    [(_, learned)] = load_images(make_data_config(tmp_path), sizes=[(8, 8)])
    assert learned.pixels[:, 4, 4].tolist() == [255, 0, 0]
    assert count_images(make_data_config(tmp_path)) == count_images(make_data_config(tmp_path), pairs=True) == 1


@pytest.mark.parametrize(("best", "worst"), [("Best", "WORST"), ("good", "bad"), ("chosen", "rejected"), ("4", "3")])
def test_folders_can_rate_in_other_words(tmp_path, best, worst):
    [(_, chosen, rejected)] = load_images(make_data_config(rated(tmp_path, best, worst)), pairs=True, sizes=[(8, 8)])
    assert chosen.pixels[0].min() == 255 and rejected.pixels[2].min() == 255
    assert count_images(make_data_config(tmp_path)) == 1


def test_the_worst_images_are_not_learned_if_there_are_no_others(tmp_path):
    write(tmp_path, **{"worst/1.png": image("blue"), "worst/1.txt": "a square"})
    with pytest.raises(DataError, match="no image is rated 4, 5 or best"):
        count_images(make_data_config(tmp_path))


@pytest.mark.parametrize("other", ["new/1.png", "1.png"])
def test_images_that_are_not_rated_are_refused_beside_rated_ones(tmp_path, other):
    write(rated(tmp_path), **{other: image("green")})
    with pytest.raises(
        DataError, match=r"by rating, in best and worst, and others that are not rated, such as (new|1)"
    ):
        count_images(make_data_config(tmp_path))


def test_numbers_that_go_beyond_ratings_are_classes(tmp_path):
    write(tmp_path, **{f"{digit}/x.png": image("red") for digit in range(10)})
    assert captions(tmp_path) == [*map(str, range(10))]


def test_masks_and_files_of_other_trainers_are_counted_and_not_learned(tmp_path):
    write(tmp_path, **{"a.png": image("red"), "a.txt": "a", "a-masklabel.png": image("green"), "a_sd.npz": ""})
    write(tmp_path, **{"b.jpg": image("red", "JPEG"), "b.txt": "b", "B_mask.PNG": image("green"), "dataset.toml": ""})
    write(tmp_path, **{"masks/a.png": image("green"), "_latent_cache/a.safetensors": "", "._a.png": "", "a.json": "{}"})
    write(tmp_path, **{"carnival_mask.png": image("red"), "carnival_mask.txt": "a mask"})  # no image is called carnival
    assert captions(tmp_path) == ["a", "b", "a mask"]
    found = describe_skipped_files(tmp_path)
    assert found.keys() == {"ignored"} and {*found["ignored"].split(", ")} == {
        *("1 -masklabel.png", "1 _mask.png", "1 masks/", "1 hidden", "1 .npz", "1 .toml", "1 .safetensors", "1 .json")
    }


def test_kohyas_regularization_images_are_not_learned(tmp_path):
    write(tmp_path, **{"img/10_sks dog/1.png": image("red"), "reg/1_dog/1.png": image("blue"), "log/x": "x"})
    assert captions(tmp_path) == ["sks dog"]


def test_images_are_read_in_the_formats_of_phones_and_browsers_and_others_are_named(tmp_path, caplog):
    forms = {"a.avif": "AVIF", "b.jfif": "JPEG", "c.jp2": "JPEG2000", "d.JPE": "JPEG", "e.webp": "WEBP"}
    write(tmp_path, **{name: image("red", form) for name, form in forms.items()})
    write(tmp_path, **{f"{name[0]}.txt": name for name in forms})
    write(tmp_path, **{"f.heic": "", "f.txt": "f", "g.jxl": "", "h.heic": "", "README.txt": "my photos"})
    assert captions(tmp_path) == [*forms]
    assert count_images(make_data_config(tmp_path)) == len(forms)
    assert f"not read: 2 .heic, 2 .txt without an image, 1 .jxl; the first: {tmp_path / 'f.heic'}" in caplog.text


@pytest.mark.parametrize("form", ["PNG", "JPEG", "WEBP", "AVIF", "JPEG2000", "BMP", "TIFF", "GIF"])
def test_an_image_that_is_cut_off_is_found_before_the_run(tmp_path, form):
    whole = image("red", form)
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
def test_a_caption_belongs_to_the_image_that_has_its_name_on_windows_and_macos(tmp_path, name, text):
    assert captions(write(tmp_path, **{name: image("red"), text: "a square"})) == ["a square"]


def test_names_that_differ_in_their_case_alone_stay_apart(tmp_path):
    write(tmp_path, **{"a.png": image("red"), "a.txt": "small", "A.png": image("red"), "A.txt": "large"})
    assert captions(tmp_path) == ["large", "small"]


def test_a_text_file_that_the_web_ui_writes_gives_its_prompt_alone(tmp_path):
    text = "a (red:1.2) square\nNegative prompt: blur\nSteps: 20, Sampler: Euler a, Seed: 1"
    assert captions(write(tmp_path, **{"a.png": image("red"), "a.txt": text})) == ["a red square"]


@pytest.mark.parametrize(
    "listed", [f"photos/{DECOMPOSED}.png", f"Photos/{ACCENTED.upper()}.PNG", f"photos\\{ACCENTED}.png"]
)
def test_a_table_finds_images_whose_names_other_systems_changed(tmp_path, listed):
    write(tmp_path, **{f"photos/{ACCENTED}.png": image("red"), "metadata.csv": f"file_name,text\n{listed},coffee\n"})
    assert captions(tmp_path) == ["coffee"]


def test_links_to_folders_are_followed_once(tmp_path):
    write(tmp_path, **{"elsewhere/1.png": image("red"), "elsewhere/1.txt": "a square"})
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "photos").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "elsewhere" / "circle").symlink_to(tmp_path / "data")
    assert captions(tmp_path / "data") == ["a square"]


def test_the_texts_of_single_images_are_no_table(tmp_path):
    write(tmp_path, **{"train_1.png": image("red"), "train_1.txt": "a square", "train_1.json": "{}"})
    assert captions(tmp_path) == ["a square"]


def test_a_negative_prompt_beside_captions_is_said_to_be_unused(tmp_path, caplog):
    write(tmp_path, **{"a.png": image("red"), "metadata.csv": "file_name,text,negative_prompt\na.png,red,blurry\n"})
    assert count_images(make_data_config(tmp_path)) == 1
    assert "the column negative_prompt is not used" in caplog.text


def test_only_a_number_at_the_beginning_of_a_folders_name_counts_repeats(tmp_path):
    for name in ("10_route66_sign", "b52_bomber"):
        (tmp_path / name).mkdir()
        Image.new("RGB", (8, 8)).save(tmp_path / name / "a.png")
    assert [sample.prompt.text for sample in read_image_folder(tmp_path)] == ["route66_sign", "b52_bomber"]
