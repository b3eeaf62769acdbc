"""Read and check folders of example images. They need no captions."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from PIL import Image, ImageOps

from raftdiff.config.schema import ReferencesConfig
from raftdiff.core.errors import DataError
from raftdiff.core.references import ReferenceImage, ReferenceSet
from raftdiff.functional.near_copies import choose_held_out_images, make_thumbnail
from raftdiff.storage.cache_paths import describe_file
from raftdiff.storage.file_errors import wrap_read_errors

from .caption_tables import find_caption_tables, is_metadata_table
from .captions import TrainingData, assign_concepts
from .file_names import find_file
from .image_folders import (
    CAPTION_EXTENSIONS,
    MIN_GOOD_RATING,
    RATINGS,
    find_train_folder,
    iter_directories,
    iter_image_rows,
)
from .images import FORMATS, decode_image
from .notices import log_once
from .readers import iter_file_rows
from .rows import DataRow
from .values import validate_text
from .webui_syntax import escape_brackets

logger = logging.getLogger(__name__)

# Names of subfolders whose images are not examples: kohya's images of the class, and those with low ratings.
OTHER_FOLDERS = ("reg", *(name for name, rating in RATINGS.items() if rating < MIN_GOOD_RATING and name.isalpha()))
MIN_IMAGES = 2
MIN_RECOMMENDED_IMAGES = 10
MAX_SHORT_SIDE = 512  # pixels; encoders take less
MAX_CACHED_IMAGES = 256  # a photograph takes 1.5 MB
MAX_CACHED_DIGESTS = 65_536  # the app checks the folders after each edit of its form


def iter_reference_rows(data: TrainingData, files: Collection[str] | None = None) -> Iterator[DataRow]:
    """Read example images as the rows of an image folder. A metadata table gives captions, but selects no images.

    Args:
        data: the folder, the triggers, and the name of the table's caption column.
        files: the images to read; all if None.
    """
    folder = Path(data.path)
    listed = {}
    missing = []
    for table in sorted(filter(is_metadata_table, folder.rglob("*"))) or find_caption_tables(folder):
        for row in iter_file_rows(table, data.columns.values()):
            mapped = row.map_columns(data.columns)
            name = mapped.values.get(mapped.image_column)
            if isinstance(name, str) and mapped.captions:
                with suppress(OSError, RuntimeError):  # a name that is too long, or circular links
                    file = find_file(table.parent, validate_text(name, row.where)).resolve()
                    listed[file] = [escape_brackets(caption) for caption in mapped.captions]
                    if not file.is_file():
                        missing.append(row.where)
    if missing:
        log_once(f"{len(missing):,} captions are not used, because their image is missing; the first: {missing[0]}")
    rows = []
    for row in sorted(iter_image_rows(folder, class_folders=False), key=lambda row: row.where):
        captions = listed.get(Path(row.where).resolve(), row.values["caption"])
        rows.append(replace(row, values={**row.values, "caption": captions}))
    return (row for row in assign_concepts(rows, data.triggers) if files is None or row.where in files)


def load_references(config: ReferencesConfig) -> ReferenceSet:
    """Decode all example images to check them, and hold some out, each with its near copies.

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

    held_out_indices: set[int] = set()
    if config.eval_fraction:
        count = min(max(1, round(config.eval_fraction * len(liked))), len(liked) - 1)
        held_out_indices = set(range(count))
        if not config.split_near_copies:
            thumbnails = [_read_thumbnail(image.path, image.digest) for image in liked]
            held_out_indices = choose_held_out_images(thumbnails, count)
    train = [image for index, image in enumerate(liked) if index not in held_out_indices]
    return ReferenceSet(train=train, held_out=[liked[index] for index in sorted(held_out_indices)], disliked=disliked)


def describe_references(references: ReferenceSet, *, is_trained_on: bool) -> str:
    """Return one line with the numbers of examples, and warn if there are few."""
    if len(references.liked) < MIN_RECOMMENDED_IMAGES:
        logger.warning(
            "there are only %d example images: with fewer than %d, the LoRA also learns their chance details",
            len(references.liked),
            MIN_RECOMMENDED_IMAGES,
        )
    purpose = "training" if is_trained_on else "the reward"
    line = f"example images: {len(references.train)} for {purpose}, {len(references.held_out)} held out"
    return f"{line}, {len(references.disliked)} disliked" if references.disliked else line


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
                "subfolder that has the examples, or move these away; for sft, regularization images go in data.path"
            )


@lru_cache(MAX_CACHED_DIGESTS)
def _hash_pixels(path: Path, cache_key: bytes) -> str:
    image = _decode_and_shrink(path, cache_key)
    return hashlib.sha256(f"{image.size}".encode() + image.tobytes()).hexdigest()[:16]


@lru_cache(MAX_CACHED_DIGESTS)
def _read_thumbnail(path: Path, cache_key: str) -> bytes:
    return make_thumbnail(open_reference(path))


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
