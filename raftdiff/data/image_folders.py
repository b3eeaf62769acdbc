"""Read image folders that have no metadata table.

Captions come from text files, the images' own metadata or the names of subfolders. Ratings come from subfolders.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePath
from typing import NamedTuple

from raftdiff.core.errors import DataError, truncate
from raftdiff.storage.file_errors import wrap_read_errors

from .file_names import normalize_filename
from .images import IMAGE_EXTENSIONS, open_image
from .prompt_metadata import extract_prompt, parse_webui_prompt
from .rows import DataRow
from .text_files import iter_lines, normalize_text

CAPTION_EXTENSIONS = (".txt", ".caption")
SYSTEM_FILES = {"thumbs.db", "desktop.ini", "__macosx", "@eadir", "$recycle.bin", "system volume information"}
"""Files and folders that Windows, macOS and network drives leave behind. Hidden ones need no entry."""
TRAINER_EXTENSIONS = (".npz", ".npy", ".pt", ".safetensors", ".toml", ".yaml", ".json", ".jsonl", ".csv", ".log", ".md")
"""Extensions of the caches, settings and notes of other trainers."""
SIDECAR_EXTENSIONS = (".aae", ".xmp")
"""Extensions of the edits that phones and photo editors save beside a photo."""
COMPANION_EXTENSIONS = (".heic", ".heif", ".dng", ".cr2", ".cr3", ".nef", ".arw", ".raf", ".mov", ".mp4")
"""Beside an image of the same name, these are its original or the video of a live photo."""
IMAGE_FOLDERS = {"images", "image", "img"}
CAPTION_FOLDERS = {"captions", "caption"}
"""Folders with the caption files of the images beside them, or of those in one of `IMAGE_FOLDERS`."""
MASK_FOLDERS = {"mask", "masks", "_masks", "_controls", "conditioning_images"}
"""Folders with the masks or conditioning images of the training images next to them."""
TRAIN = "train"
OTHER_SPLITS = ("test", "validation", "valid", "val", "dev", "eval")
KOHYA_IMAGE_FOLDER = "img"
KOHYA_OTHER_FOLDERS = ("reg", "model", "log")
"""The folders that kohya's trainers work with. `reg` has images of the class, for regularization."""

_LABEL_SUFFIX = re.compile(r"-(masklabel|condlabel)$", re.IGNORECASE)  # OneTrainer
_MASK_SUFFIX = re.compile(r"[-_.](mask|control|conditioning)$", re.IGNORECASE)


@dataclass(frozen=True)
class Directory:
    """The entries of one folder."""

    path: Path
    folders: Sequence[str]
    """The names of the subfolders."""
    images: Mapping[str, Sequence[str]]
    """The names of the training images, each with the paths of its caption files from this folder."""
    ignored: Sequence[str]
    """What other programs have written beside images, such as masks and caches. Folders end in a slash."""
    unknown: Sequence[str]
    """Everything else, such as images in formats that are not read, and texts without an image."""


@dataclass(frozen=True)
class SkippedFiles:
    """The files of an image folder that are not used as training data, counted by file type."""

    ignored: Counter[str] = field(default_factory=Counter)
    """Those of other programs."""
    unknown: Counter[str] = field(default_factory=Counter)
    """Those that may be meant as data."""
    first_unknown: Path | None = None

    def describe_ignored(self) -> str:
        """Format the counts of `ignored`."""
        return _format_counts(self.ignored)

    def describe_unknown(self) -> str:
        """Format the counts of `unknown`, and name the first such file."""
        return f"{_format_counts(self.unknown)}; the first: {self.first_unknown}"


def count_skipped_files(folder: Path) -> SkippedFiles:
    """Count the files in an image folder and its subfolders that are not used as training data."""
    ignored: Counter[str] = Counter()
    unknown: Counter[str] = Counter()
    first_unknown = None
    for directory in iter_directories(folder):
        ignored.update(map(_describe_file_type, directory.ignored))
        unknown.update(map(_describe_file_type, directory.unknown))
        if first_unknown is None and directory.unknown:
            first_unknown = directory.path / directory.unknown[0]
    return SkippedFiles(ignored, unknown, first_unknown)


def _format_counts(counts: Counter[str]) -> str:
    """Format counts of file types, such as "3 .heic, 1 .mp4"."""
    text = ", ".join(f"{count:,} {file_type}" for file_type, count in counts.most_common())
    return truncate(text, 200)


def count_unlisted_images(folder: Path, listed: Collection[Path]) -> int:
    """Count the images that a folder's metadata table does not list."""
    return sum(file.resolve() not in listed for file, _ in _iter_images(folder))


def _iter_images(folder: Path) -> Iterator[tuple[Path, Sequence[str]]]:
    """Yield each training image below a folder, with the names of its caption files."""
    for directory in iter_directories(folder):
        for name, caption_files in directory.images.items():
            yield directory.path / name, caption_files


def _describe_file_type(name: str) -> str:
    """Return the label under which a skipped file is counted, such as ".heic" or "-mask.png"."""
    if name.startswith("."):
        return "hidden"
    path = PurePath(name)
    extension = path.suffix.lower()
    mask_suffix = _LABEL_SUFFIX.search(path.stem) or _MASK_SUFFIX.search(path.stem)
    label = mask_suffix[0] + extension if mask_suffix else extension
    if extension in CAPTION_EXTENSIONS:
        label += " without an image"
    return label or name


def iter_directories(folder: Path) -> Iterator[Directory]:
    """Classify the entries of a folder and its subfolders. Hidden, system and mask folders are not entered.

    Yields:
        The folder and each subfolder, in the order of their paths.

    Raises:
        OSError: a folder cannot be read.
    """
    separate_captions: dict[Path, list[str]] = {}  # by the folder of their images
    for path, subfolders, names in walk(folder):
        image_stems = {
            normalize_filename(PurePath(name).stem) for name in names if name.lower().endswith(IMAGE_EXTENSIONS)
        }
        images = []
        caption_files = []
        ignored = []
        unknown = []
        for name in names:
            extension = PurePath(name).suffix.lower()
            is_companion = extension in COMPANION_EXTENSIONS and normalize_filename(PurePath(name).stem) in image_stems
            is_sidecar = is_companion or extension in (*TRAINER_EXTENSIONS, *SIDECAR_EXTENSIONS)
            if is_system_file(name) or is_sidecar or _is_mask(name, image_stems):
                ignored.append(name)
            elif extension in IMAGE_EXTENSIONS:
                images.append(name)
            elif extension in CAPTION_EXTENSIONS:
                caption_files.append(name)
            else:
                unknown.append(name)

        # Without images next to it, a folder called "masks" may be a class of images.
        has_images = bool(image_stems) or any(name.lower() in IMAGE_FOLDERS for name in subfolders)
        for name in list(subfolders):
            if is_system_file(name) or (has_images and name.lower() in MASK_FOLDERS):
                subfolders.remove(name)  # so that `walk` skips it
                ignored.append(f"{name}/")

        separate_captions |= _take_caption_folder(path, subfolders, has_images=bool(images))
        caption_files += separate_captions.pop(path, [])
        captions_by_image = _match_caption_files(images, caption_files)
        unmatched_captions = set(caption_files).difference(*captions_by_image.values())
        unknown.extend(sorted(unmatched_captions))
        yield Directory(path, list(subfolders), captions_by_image, ignored, unknown)


def _take_caption_folder(path: Path, subfolders: list[str], *, has_images: bool) -> dict[Path, list[str]]:
    """Remove a folder that has only captions from `subfolders`, and return their paths from that of their images."""
    name = next((name for name in subfolders if name.lower() in CAPTION_FOLDERS), None)
    image_folder = next((path / name for name in subfolders if name.lower() in IMAGE_FOLDERS), None)
    owner = path if has_images else image_folder
    if name is None or owner is None:
        return {}
    files = [file for file in sorted(os.listdir(path / name)) if not is_system_file(file)]
    if not all(file.lower().endswith(CAPTION_EXTENSIONS) for file in files):
        return {}
    subfolders.remove(name)
    return {owner: [os.path.relpath(path / name / file, owner) for file in files]}


def _match_caption_files(images: Sequence[str], caption_files: Sequence[str]) -> dict[str, list[str]]:
    """Find the caption files of each image (a.txt or a.png.txt), ignoring case and Unicode normalization."""
    by_stem: dict[str, list[str]] = {}
    for name in caption_files:
        stem = normalize_filename(PurePath(name).stem)
        by_stem.setdefault(stem, []).append(name)
    matches = {}
    for image in images:
        stem = PurePath(image).stem
        similar = by_stem.get(normalize_filename(stem)) or by_stem.get(normalize_filename(image), [])
        similar = [name for name in similar if PurePath(name).name == name] or similar  # one beside the image wins
        exact = [name for name in similar if PurePath(name).stem == stem]  # both a.txt and A.txt may exist
        matches[image] = exact or similar
    return matches


def _is_mask(name: str, image_stems: Collection[str]) -> bool:
    """Return True if a file is the mask or conditioning image of another image. `image_stems` are normalized."""
    path = PurePath(name)
    if path.suffix.lower() not in IMAGE_EXTENSIONS:
        return False
    if _LABEL_SUFFIX.search(path.stem):
        return True
    suffix = _MASK_SUFFIX.search(path.stem)
    return suffix is not None and normalize_filename(path.stem[: suffix.start()]) in image_stems


def is_system_file(name: str) -> bool:
    """Return True for hidden files and folders, and those that operating systems create."""
    return name.startswith(".") or name.lower() in SYSTEM_FILES


def is_empty(folder: Path) -> bool:
    """Return True if a folder and its subfolders contain only system files."""
    return all(is_system_file(name) for _, _, names in walk(folder) for name in names)


def walk(folder: str | Path) -> Iterator[tuple[Path, list[str], list[str]]]:
    """Walk a folder like `os.walk`, in sorted order. Symbolic links are followed, and each folder is visited once.

    Yields:
        A folder, the names of its subfolders, and the names of its files. Remove a subfolder from its list to skip it.

    Raises:
        OSError: a folder cannot be read.
    """

    def fail(error: OSError) -> None:
        raise error

    seen = set()
    for path, folders, names in os.walk(folder, onerror=fail, followlinks=True):
        real = os.path.realpath(path)
        if real in seen:
            folders.clear()
            continue
        seen.add(real)
        folders.sort()
        yield Path(path), folders, sorted(names)


# -- rows --------------------------------------------------------------------------------------------------------------

RATINGS = {
    "1": 1,
    "2": 2,
    "3": 3,
    "4": 4,
    "5": 5,
    "worst": 1,
    "bad": 1,
    "rejected": 1,
    "best": 5,
    "good": 5,
    "chosen": 5,
}
MIN_GOOD_RATING = 4  # the lowest rating that supervised training uses

# kohya's trainers name folders "10_red circle". A year or a date is no count.
_REPEATS_PREFIX = re.compile(r"^(?!(?:19|20)\d\d_)(\d{1,4})_")
# Folders that are numbered for another reason: "01_beach", "12_05_2024", and a camera's "100_FUJI".
_NUMBERED_FOLDER = re.compile(r"0\d+_.*|\d+_\d+([-_. ].*)?|\d{3}_(FUJI|PANA)")


def iter_image_rows(folder: Path, *, class_folders: bool) -> Iterator[DataRow]:
    """Read the images of a folder and its subfolders as rows.

    Args:
        folder: an image folder.
        class_folders: whether the captions are the names of the subfolders. Otherwise a caption is the text file with
            the name of the image, the prompt in the image's metadata, or the name of a folder like `10_red circle`.

    Yields:
        Rows with `file_name` and `caption` (a list of alternatives), in the order of their paths.

    Raises:
        DataError: an image has two caption files, or cannot be read.
    """
    for file, caption_files in _iter_images(folder):
        repeats, concept = _parse_concept_folder(file, folder)
        class_name = concept or _REPEATS_PREFIX.sub("", file.parent.name)
        captions = [class_name] if class_folders else _read_captions(file, caption_files)
        row = _make_row(file, captions or [concept])
        yield replace(row, repeats=repeats, concept=concept)


def parse_kohya_folder(name: str) -> tuple[int, str] | None:
    """Return the repeats and the text of a folder name like `10_red circle`, or None for other names."""
    match = _REPEATS_PREFIX.match(name)
    if match is None or _NUMBERED_FOLDER.fullmatch(name):
        return None
    return int(match[1]), name[match.end() :].strip()


def _parse_concept_folder(file: Path, root: Path) -> tuple[int, str]:
    """Return the number and the text of the nearest folder like `10_red circle`, up to the root, or else 1 and ""."""
    for name in reversed([root.absolute().name, *file.parent.relative_to(root).parts]):
        if parsed := parse_kohya_folder(name):
            return parsed
    return 1, ""


def find_train_folder(folder: Path) -> tuple[Path, list[str]]:
    """Find the subfolder with the training images, in a dataset with splits or a project of kohya's trainers.

    Returns:
        The subfolder and the names of the others beside it. For other layouts, `folder` and an empty list.
    """
    top = next(iter_directories(folder))
    subfolders = [name for name in top.folders if not is_empty(folder / name)]
    for train_name, known_siblings in ((TRAIN, OTHER_SPLITS), (KOHYA_IMAGE_FOLDER, KOHYA_OTHER_FOLDERS)):
        train_folder = next((name for name in subfolders if name.lower() == train_name), None)
        if top.images or train_folder is None:
            continue
        siblings = [name for name in subfolders if name != train_folder]
        # Among unrelated folders, "train" is a class of images.
        if not siblings or any(name.lower() in known_siblings for name in siblings):
            return folder / train_folder, siblings
    return folder, []


def has_class_folders(folder: Path) -> bool:
    """Decide whether the names of the subfolders are the captions.

    Returns:
        True if all images are in several subfolders, or in one named like `10_red circle`, and have no other captions.
        Only the first image's metadata is checked for a prompt.
    """
    first_image = None
    classes = set()
    for file, caption_files in _iter_images(folder):
        if file.parent == folder or caption_files:
            return False
        first_image = first_image or file
        classes.add(file.parent.name)
    if first_image is None:
        return False
    looks_like_classes = len(classes) > 1 or any(map(_REPEATS_PREFIX.match, classes))
    return looks_like_classes and not _read_captions(first_image, ())


def find_rating_folders(folder: Path) -> list[Path]:
    """Find the subfolders whose names are `RATINGS`, such as `1` to `5`, or `best` and `worst`.

    Returns:
        The subfolders, sorted. Empty if the images are not rated.

    Raises:
        DataError: some images are rated and others are not.
    """
    top = next(iter_directories(folder))
    rated = sorted(folder / name for name in top.folders if name.lower() in RATINGS)
    are_numbers = all(path.name.isdecimal() for path in rated)
    if are_numbers and len(rated) < 2:
        return []
    unrated = []
    for name in top.folders:
        if name.lower() not in RATINGS and any(directory.images for directory in iter_directories(folder / name)):
            unrated.append(name)
    unrated.extend(top.images)
    if unrated and are_numbers and all(name.isdecimal() for name in unrated):  # classes, such as the digits 0 to 9
        return []
    if unrated:
        raise DataError(
            f"{folder} has images by rating, in {' and '.join(path.name for path in rated)}, and others that are not "
            f"rated, such as {unrated[0]}; move these away, or give the path of the folder to use"
        )
    return rated


class _RatedFile(NamedTuple):
    """An image in a rating folder. Those that are compared with each other have the same first two fields."""

    captions: tuple[str, ...]
    name: str
    """Its path inside the rating folder, without the extension. Empty if only the captions count."""
    path: str
    rating: int


def iter_rated_rows(folders: Sequence[Path], *, only_good: bool) -> Iterator[DataRow]:
    """Read the images of rating folders as rows. All captions and file names are held in memory to sort them.

    Yields:
        Rows sorted by caption, with `file_name`, `caption`, `rating` (1 to 5) and `rated_together`, the number of
        consecutive rows that are compared, see `_group_by_name`.

    Raises:
        DataError: `only_good` leaves no image, or a caption cannot be read.
    """
    entries = []
    for folder in folders:
        rating = RATINGS[folder.name.lower()]
        if only_good and rating < MIN_GOOD_RATING:
            continue
        for file, caption_files in _iter_images(folder):
            caption = tuple(_read_captions(file, caption_files))
            name = normalize_filename(file.relative_to(folder).with_suffix("").as_posix())
            entries.append(_RatedFile(caption, name, str(file), rating))
    if only_good and not entries:
        raise DataError(f"{folders[0].parent}: no image is rated 4, 5 or best, and only those are trained on; add some")
    entries = [entry._replace(name="") for entry in entries] if only_good else _group_by_name(entries)
    group_sizes = Counter((entry.captions, entry.name) for entry in entries)
    for captions, name, path, rating in sorted(entries):
        yield _make_row(Path(path), captions, rating=rating, rated_together=group_sizes[captions, name])


def _group_by_name(entries: Sequence[_RatedFile]) -> list[_RatedFile]:
    """Keep the names by which images are compared, and clear the others.

    Files of one name with different ratings belong together, unless their captions differ; one caption serves all.
    If that holds for no more than half of the images, equal names are a coincidence, and only the captions count.
    """
    by_name: dict[str, list[_RatedFile]] = {}
    for entry in entries:
        by_name.setdefault(entry.name, []).append(entry)
    matched = []
    unmatched = []
    for group in by_name.values():
        captions = {entry.captions for entry in group if entry.captions}
        if len({entry.rating for entry in group}) > 1 and len(captions) <= 1:
            matched += [entry._replace(captions=next(iter(captions), ())) for entry in group]
        else:
            unmatched += [entry._replace(name="") for entry in group]
    if len(matched) > len(unmatched):
        return [*matched, *unmatched]
    return [entry._replace(name="") for entry in entries]


def _make_row(file: Path, captions: Sequence[str], **values: object) -> DataRow:
    return DataRow(str(file), {"file_name": file, "caption": list(captions), **values})


def _read_captions(file: Path, caption_files: Sequence[str]) -> list[str]:
    """Read the lines of an image's caption file, or else the prompt in its metadata."""
    if len(caption_files) > 1:
        raise DataError(f"{file} has two captions, {' and '.join(caption_files)}; delete one of them")
    if caption_files:
        path = file.parent / caption_files[0]
        with wrap_read_errors(path):
            caption = normalize_text("".join(iter_lines(path)))
        prompt = parse_webui_prompt(caption)
        if prompt is None:
            return [" ".join(line.split()) for line in caption.splitlines() if line.strip()]
    else:
        with open_image(str(file), file) as image:
            prompt = extract_prompt(image)
    return [prompt] if prompt else []
