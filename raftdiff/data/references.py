"""Read and check folders of example images. They need no captions."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from PIL import Image, ImageOps

from raftdiff.config.schema import DataConfig, ReferencesConfig
from raftdiff.core.errors import DataError, short_repr
from raftdiff.core.references import ReferenceImage, ReferenceSet
from raftdiff.storage.files import describe_file, wrap_read_errors

from .image_folders import (
    CAPTION_EXTENSIONS,
    MIN_GOOD_RATING,
    RATINGS,
    find_train_folder,
    iter_directories,
    read_captions,
)
from .images import FORMATS, decode_image
from .readers import READERS, iter_file_rows
from .rows import DataRow, find_file, validate_text
from .webui_syntax import escape_brackets, strip_webui_syntax

# Names of subfolders whose images are not examples: kohya's images of the class, and those with low ratings.
OTHER_FOLDERS = ("reg", *(name for name, rating in RATINGS.items() if rating < MIN_GOOD_RATING and name.isalpha()))
MIN_IMAGES = 2
MIN_RECOMMENDED_IMAGES = 10
MAX_SHORT_SIDE = 512  # pixels; encoders take less
MAX_CACHED_IMAGES = 256  # a photograph takes 1.5 MB
MAX_CACHED_DIGESTS = 65_536  # the app checks the folders after each edit of its form


class ExampleData(DataConfig):
    """Example images as the data of supervised training. A run derives this from `references`, and never saves it."""

    captions: dict[str, str]
    """The plain caption, or "", of each image file."""
    trigger: str | None

    @classmethod
    def from_references(cls, config: ReferencesConfig, *, held_out: bool = False) -> ExampleData:
        """Read the training or the held-out examples of a folder. Raises DataError like `load_references`."""
        references = load_references(config)
        files = sorted(str(image.path) for image in (references.held_out if held_out else references.train))
        found = _read_example_captions(Path(config.path))
        captions = {file: found[Path(file).resolve()] for file in files}
        return cls(path=config.path, uncaptioned="empty", captions=captions, trigger=config.trigger)

    def iter_rows(self) -> Iterator[DataRow]:
        """Yield each image with the trigger and its caption."""
        for file, caption in self.captions.items():
            text = add_trigger(caption, self.trigger)
            yield DataRow(file, {"file_name": Path(file), "caption": escape_brackets(text)})

    def describe_captions(self) -> str:
        """Return one line that shows a caption as it is trained with, and counts the images without one."""
        captions = list(self.captions.values())
        parts = []
        if first := next(filter(None, captions), None):
            example = short_repr(add_trigger(first, self.trigger))
            parts.append(f"the examples are trained with captions such as {example}")
        if num_missing := captions.count(""):
            text = "the trigger alone"
            if self.trigger is None:
                text = "an empty prompt; if the model takes prompts, add captions or set references.trigger"
            parts.append(f"{num_missing} of the {len(captions)} examples have no caption and are trained with {text}")
        return "; ".join(parts)


def _read_example_captions(folder: Path) -> dict[Path, str]:
    """Return a plain text for each image, by its resolved path. A metadata table takes precedence."""
    captions = {file.resolve(): caption for file, caption in read_captions(folder).items()}
    for table in sorted(path for path in folder.rglob("metadata.*") if path.suffix in READERS):
        for row in iter_file_rows(table):
            name = row.values.get(row.image_column)
            if isinstance(name, str) and row.caption:
                with suppress(OSError, RuntimeError):  # a name that is too long, or circular links
                    captions[find_file(table.parent, validate_text(name, row.where)).resolve()] = row.caption
    return captions


def add_trigger(text: str, trigger: str | None) -> str:
    """Put a trigger in front of a plain prompt or caption, unless it has these words already.

    Example:
        >>> add_trigger("on a desk", "sks"), add_trigger("a SKS dog", "sks"), add_trigger("two desks", "sks")
        ('sks, on a desk', 'a SKS dog', 'sks, two desks')
    """
    if trigger is None:
        return text
    trigger = strip_webui_syntax(trigger)
    if re.search(rf"(?<!\w){re.escape(trigger)}(?!\w)", text, re.IGNORECASE):
        return text
    return f"{trigger}, {text}" if text else trigger


def load_references(config: ReferencesConfig) -> ReferenceSet:
    """Decode all example images to check them, and hold some out.

    Args:
        config: the folders. Subfolders are included; captions, masks and the files of other trainers are ignored.

    Returns:
        The examples. Unless `eval_fraction` is 0, at least one is held out and at least one is not.

    Raises:
        DataError: a folder is missing, has too few images or has subfolders of other images (`reg`, `test`, `bad`), a
            file cannot be read, or two files have equal pixels.
    """
    liked = _read_folder("references.path", Path(config.path))
    if len(liked) < MIN_IMAGES:
        raise DataError(
            f"references.path: {config.path} has only one image, so a copy of it would score best; add more, ideally "
            f"{MIN_RECOMMENDED_IMAGES} to 200"
        )
    disliked = _read_folder("references.disliked", Path(config.disliked)) if config.disliked else []
    _check_no_duplicates([*liked, *disliked])
    _check_no_other_images(Path(config.path), liked)

    num_held_out = 0
    if config.eval_fraction:
        num_held_out = round(config.eval_fraction * len(liked))
        num_held_out = min(max(1, num_held_out), len(liked) - 1)
    return ReferenceSet(train=liked[num_held_out:], held_out=liked[:num_held_out], disliked=disliked)


def describe_references(references: ReferenceSet) -> str:
    """Return one line with the numbers of examples, and a caution if there are few."""
    line = f"example images: {len(references.train)} for training, {len(references.held_out)} held out"
    if references.disliked:
        line += f", {len(references.disliked)} disliked"
    if len(references.liked) < MIN_RECOMMENDED_IMAGES:
        line += f"; with fewer than {MIN_RECOMMENDED_IMAGES}, the reward also follows their chance details"
    return line


def _read_folder(setting: str, folder: Path) -> list[ReferenceImage]:
    """Return the images below a folder, at least one, sorted by digest."""
    with wrap_read_errors(folder):
        if not folder.is_dir():
            raise DataError(f"{setting}: there is no folder {folder}; give a folder of images")
        directories = list(iter_directories(folder))
    images = []
    for directory in directories:
        for name in directory.unknown:
            if not name.lower().endswith(CAPTION_EXTENSIONS):
                raise DataError(
                    f"{setting}: {directory.path / name} is not named like a file in one of the formats "
                    f"{', '.join(FORMATS)}; convert it, or move it out of the folder"
                )
        for name in directory.images:
            path = directory.path / name
            images.append(ReferenceImage(path=path, digest=_hash_pixels(path, describe_file(path.absolute()))))
    if not images:
        raise DataError(f"{setting}: {folder} has no images; add some, or give another folder")
    return sorted(images, key=lambda image: image.digest)


def _check_no_other_images(folder: Path, images: Sequence[ReferenceImage]) -> None:
    """Raise DataError if the names of the subfolders say that only some of the images are examples."""
    _, siblings = find_train_folder(folder)
    subfolders = sorted({image.path.parent.relative_to(folder).parts for image in images} - {()})
    top_names = {names[0] for names in subfolders}
    is_rated = "5" in top_names and top_names <= RATINGS.keys()  # without a 5, numbers are more likely a count
    for names in subfolders:
        is_other_top = names[0] in siblings or (is_rated and RATINGS[names[0]] < MIN_GOOD_RATING)
        if is_other_top or any(name.lower() in OTHER_FOLDERS for name in names):
            raise DataError(
                f"references.path: the images in {folder.joinpath(*names)} do not look like examples; give the "
                "subfolder that has the examples, or move these away"
            )


@lru_cache(MAX_CACHED_DIGESTS)
def _hash_pixels(path: Path, cache_key: bytes) -> str:
    image = _decode_and_shrink(path, cache_key)
    return hashlib.sha256(f"{image.size}".encode() + image.tobytes()).hexdigest()[:16]


def _check_no_duplicates(images: Sequence[ReferenceImage]) -> None:
    """Reject duplicates, which would count twice, and could be both trained on and held out."""
    num_duplicates = len(images) - len({image.digest for image in images})
    by_digest: dict[str, ReferenceImage] = {}
    for image in images:
        first = by_digest.setdefault(image.digest, image)
        if first is image:
            continue
        if first.path.absolute() == image.path.absolute():
            raise DataError(f"references.disliked: {image.path} is in references.path too; use separate folders")
        total = f" ({num_duplicates} duplicates in all)" if num_duplicates > 1 else ""
        raise DataError(f"references: {first.path} and {image.path} are the same image; remove one of them{total}")


def open_reference(path: Path) -> Image.Image:
    """Decode an example image, with a cache, because the checks, each reward and the report all read it.

    Returns:
        A new RGB image whose shorter side is at most `MAX_SHORT_SIDE`.

    Raises:
        DataError: the file cannot be decoded.
    """
    return _decode_and_shrink(path, describe_file(path.absolute())).copy()


@lru_cache(MAX_CACHED_IMAGES)
def _decode_and_shrink(path: Path, cache_key: bytes) -> Image.Image:
    image = decode_image(str(path), path)
    if min(image.size) > MAX_SHORT_SIDE:
        return ImageOps.cover(image, (MAX_SHORT_SIDE, MAX_SHORT_SIDE), Image.Resampling.LANCZOS)
    return image
