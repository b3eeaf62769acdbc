"""Find the tables that hold the captions of a folder of images."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path, PurePath

from raftdiff.core.errors import DataError

from .file_names import normalize_filename
from .image_folders import iter_directories
from .images import IMAGE_EXTENSIONS
from .notices import log_once
from .readers import READERS, iter_file_rows
from .rows import CAPTION_COLUMNS, IMAGE_COLUMNS, find_column

KOHYA_FILES = ("meta_cap.json", "meta_cap_dd.json", "meta_clean.json", "meta_lat.json")
"""Each of kohya's scripts for fine-tuning writes the next of these from the one before."""
CAPTION_TABLE_NAMES = ("metadata", "captions", "caption")
TABLE_SUFFIXES = (".csv", ".tsv", ".jsonl", ".ndjson", ".json")
SCORES_FILE = "scores.csv"  # which `raftdiff score` writes beside the images


def is_metadata_table(path: Path) -> bool:
    """Return whether a file is named like `metadata.csv`, which takes precedence over all other captions."""
    return normalize_filename(path.stem) == "metadata" and path.suffix.lower() in READERS


def find_caption_tables(folder: Path, named_columns: Collection[str] = ()) -> list[Path]:
    """List the tables of any name, in a folder and its subfolders, that have images and captions.

    Args:
        folder: the folder of the images.
        named_columns: the columns that `data.columns` names. A table that has them all counts too.

    Returns:
        At most one table in each folder, and none if an image has a caption file.

    Raises:
        DataError: a folder has several such tables.
    """
    directories = list(iter_directories(folder))
    if any(files for directory in directories for files in directory.images.values()):
        return []
    tables = []
    for directory in directories:
        image_names = {*directory.images, *(PurePath(name).stem for name in directory.images)}
        paths = [directory.path / name for name in (*directory.ignored, *directory.unknown)]
        found = [path for path in paths if path.stem not in image_names and _is_caption_table(path, named_columns)]
        if found and all(path.name.lower() in KOHYA_FILES for path in found):
            found = [max(found, key=lambda path: KOHYA_FILES.index(path.name.lower()))]
        if len(found) > 1:
            raise DataError(
                f"{directory.path} has captions in both {found[0].name} and {found[1].name}; move one of them away"
            )
        tables += found
    return tables


def _is_caption_table(path: Path, named_columns: Collection[str]) -> bool:
    name = normalize_filename(path.name)
    if is_metadata_table(path):
        return True
    if name.startswith(".") or name == SCORES_FILE or not name.endswith(TABLE_SUFFIXES):
        return False
    if name in KOHYA_FILES or normalize_filename(path.stem) in CAPTION_TABLE_NAMES:  # reading it reports its faults
        return True
    with suppress(DataError, StopIteration):
        row = next(iter_file_rows(path, named_columns))
        columns = row.values.keys()
        if named_columns and all(find_column(columns, name) for name in named_columns):
            return True
        if columns & IMAGE_COLUMNS and columns & set(CAPTION_COLUMNS):
            return True
        if any(isinstance(value, str) and value.lower().endswith(IMAGE_EXTENSIONS) for value in row.values.values()):
            log_once(
                f"{path} lists images, but is not read: if it has their captions, call its columns file_name and text "
                f"({row.columns_hint})"
            )
    return False
