"""Detect the format of the user's data, and read its rows."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from functools import partial
from pathlib import Path

from raftdiff.config.schema import DataConfig
from raftdiff.core.commands import format_pip_install
from raftdiff.core.errors import DataError, MissingExtraError, truncate
from raftdiff.storage.file_errors import wrap_read_errors
from raftdiff.storage.object_store import check_credentials

from . import image_folders
from .caption_tables import find_caption_tables, is_metadata_table
from .captions import TrainingData
from .image_folders import MIN_GOOD_RATING, OTHER_SPLITS, RATINGS, TRAIN
from .images import IMAGE_EXTENSIONS
from .preference_pairs import iter_pairs
from .readers import READERS, iter_file_rows
from .references import iter_reference_rows
from .rows import DataRow, ImageCell

TABLE_FORMATS = {
    ".parquet": "parquet files",
    ".arrow": "Arrow files",
    ".tar": "WebDataset shards",
    ".json": ".json files",
}
PARQUET_REVISION = "refs/convert/parquet"  # the branch where the Hub keeps parquet files of datasets in other formats

_SPLIT = re.compile(rf"(?:^|[-_.])({'|'.join((TRAIN, *OTHER_SPLITS))})(?:$|[-_.])", re.IGNORECASE)
_HUB_ID = re.compile(r"([\w.-]+/[\w.-]+?)(?::([\w.-]+))?")  # owner/name, owner/name:split


@dataclass(frozen=True)
class DataSource:
    """A dataset whose format has been detected. Its rows can be read any number of times."""

    description: str
    """The detected format, such as "2 parquet files"."""
    rows: Callable[[], Iterator[DataRow]]
    folder: Path | None = None
    """The folder, if it has images without a table."""
    table_folder: Path | None = None
    """The folder, if it has images with a metadata table."""
    pairs: bool = False
    """Whether images are compared with each other."""
    unused_folders: Sequence[str] = ()
    """The names of the folders beside the one that is read, such as `test` or `reg`."""

    def examples(self) -> Iterator[DataRow]:
        """Iterate over the training images or pairs, without reading any image.

        Returns:
            A row with `outputs` for each, including rows that have an `invalid_reason`.

        Raises:
            DataError: a row is malformed.
        """
        if self.pairs:
            return iter_pairs(self.rows())
        return map(_with_target_image, self.rows())

    def count_skipped_files(self) -> image_folders.SkippedFiles:
        """Count the unused files of an image folder without a table. Other sources have none."""
        return image_folders.count_skipped_files(self.folder) if self.folder else image_folders.SkippedFiles()


def find_source(data: DataConfig, *, pairs: bool = False) -> DataSource:
    """Detect the format of the user's data. docs/data.md lists the formats.

    Args:
        data: the settings; `path` and `columns` are used.
        pairs: whether to read preference pairs. If False, rating folders give only their good images.

    Returns:
        The source. Reading its rows raises DataError if there are none, one is invalid, or a column is missing.

    Raises:
        DataError: the path does not exist, or has data in several formats.
    """
    if isinstance(data, TrainingData) and data.files is not None:
        return DataSource("example images", partial(iter_reference_rows, data, set(data.files)), Path(data.path))
    with wrap_read_errors(data.path):
        source = _detect_source(data.path, pairs, data.columns.values())

    def rows() -> Iterator[DataRow]:
        row = None
        with wrap_read_errors(data.path):
            for row in source.rows():
                yield row.map_columns(data.columns)
        if row is None:
            raise DataError(
                f"{data.path} contains no prompts or examples; docs/data.md shows the forms that your data can have"
            )

    return replace(source, rows=rows, pairs=pairs)


def _with_target_image(row: DataRow) -> DataRow:
    """Set the row's `outputs` to its training image: `target` if `image` is the input of an edit."""
    column = row.image_column
    # A numeric `target` is a class label.
    if column == "image" and "target" in row.values and not isinstance(row.values["target"], int | float):
        column = "target"
    return replace(row, outputs=(ImageCell(row, column),))


def _from_files(
    description: str, files: Sequence[str | Path], columns: Collection[str], table_folder: Path | None = None
) -> DataSource:
    def rows() -> Iterator[DataRow]:
        for file in files:
            yield from iter_file_rows(file, columns)

    return DataSource(description, rows, table_folder=table_folder)


def _detect_source(path: str, pairs: bool, columns: Collection[str]) -> DataSource:
    if is_remote(path):
        return _from_files(f"parquet files at {path}", _list_remote_files(path), columns)
    file = Path(path).expanduser()
    if file.is_dir():
        return _find_in_folder(file, pairs, columns)
    if file.exists():
        return _from_files(f"a {file.suffix.lower() or 'text'} file", [file], columns)
    siblings = os.listdir(file.parent) if file.parent.is_dir() else []
    similar = get_close_matches(file.name, siblings, n=1)
    if similar:
        advice = f"did you mean {file.with_name(similar[0])}?"
    else:
        advice = f"give a folder with images, or a file whose name ends in {', '.join(READERS)}"
    raise DataError(f"{truncate(path)}: there is no such file or folder; {advice}")


def _find_in_folder(folder: Path, pairs: bool, columns: Collection[str]) -> DataSource:
    tables = _group_tables(folder)
    if not tables:
        return _find_images(folder, pairs, columns)
    if len(tables) > 1:
        names = [files[0].name for files in tables.values()]
        raise DataError(f"{folder} has both {names[0]} and {names[1]}; give the path of the one to use")
    description, files = tables.popitem()
    if is_metadata_table(files[0]):
        return _from_files(description, files, columns, table_folder=folder)
    train_files, split_note = _select_train_split(files)
    return _from_files(f"{len(train_files)} {description}{split_note}", train_files, columns)


def _group_tables(folder: Path) -> dict[str, list[Path]]:
    """Group the tables in a folder by the description of their format, without sidecar files."""
    files = sorted(path for path in folder.iterdir() if path.is_file() and not image_folders.is_system_file(path.name))
    shard_stems = {path.name.partition(".")[0] for path in files if path.suffix.lower() == ".tar"}
    image_stems = {path.stem for path in files if path.suffix.lower() in IMAGE_EXTENSIONS}

    def is_sidecar(path: Path) -> bool:
        if path.suffix.lower() == ".parquet":
            return path.stem in shard_stems  # img2dataset writes both
        if path.suffix.lower() == ".arrow":
            return path.name.startswith("cache-")  # `datasets` caches results next to its data
        if path.suffix.lower() == ".json":
            return path.stem in image_stems or not _SPLIT.search(path.stem)
        return False

    tables: dict[str, list[Path]] = {}
    for path in files:
        if is_metadata_table(path):
            tables[f"images with a {path.name}"] = [path]
        elif path.suffix.lower() in TABLE_FORMATS and not is_sidecar(path):
            tables.setdefault(TABLE_FORMATS[path.suffix.lower()], []).append(path)
    return tables


def _select_train_split(files: Sequence[Path]) -> tuple[Sequence[Path], str]:
    """Return the files of the training split and a note on the others, or all files unless each names its split."""
    files_by_split: dict[str, list[Path]] = {}
    for path in files:
        match = _SPLIT.search(path.stem)
        if match is None:
            return files, ""
        files_by_split.setdefault(match[1].lower(), []).append(path)
    other_splits = sorted(files_by_split.keys() - {TRAIN})
    if TRAIN not in files_by_split or not other_splits:
        return files, ""
    return files_by_split[TRAIN], f" of the split train (not {', '.join(other_splits)})"


def _find_images(folder: Path, pairs: bool, columns: Collection[str]) -> DataSource:
    """Detect the layout of a folder that has no tables at its top level."""
    train_folder, siblings = image_folders.find_train_folder(folder)
    if train_folder != folder:
        source = _find_in_folder(train_folder, pairs, columns)
        note = f" (not {', '.join(siblings)})" if siblings else ""
        description = f"{source.description}, of the folder {train_folder.name}{note}"
        return replace(source, description=description, unused_folders=siblings)
    if any((folder / "data").glob("*.parquet")):  # a downloaded Hub dataset
        return _find_in_folder(folder / "data", pairs, columns)

    rating_folders = image_folders.find_rating_folders(folder)
    if rating_folders:
        description = "images in folders by rating"
        if not pairs:
            good_names = [path.name for path in rating_folders if RATINGS[path.name.lower()] >= MIN_GOOD_RATING]
            description += f", of which those in {' and '.join(good_names) or 'none'}"
        rows = partial(image_folders.iter_rated_rows, rating_folders, only_good=not pairs)
        return DataSource(description, rows, folder)

    if tables := find_caption_tables(folder, columns):
        names = truncate(", ".join(table.relative_to(folder).as_posix() for table in tables))
        return _from_files(f"images with captions in {names}", tables, columns, table_folder=folder)
    class_folders = image_folders.has_class_folders(folder)
    captions = "the names of their folders as captions" if class_folders else "captions in text files or metadata"
    rows = partial(image_folders.iter_image_rows, folder, class_folders=class_folders)
    return DataSource(f"images with {captions}", rows, folder)


# -- datasets of the Hugging Face Hub, and remote files ----------------------------------------------------------------


def is_remote(path: str) -> bool:
    """Return True for a URI or the id of a Hub dataset. A local path takes precedence over an id."""
    is_id = _HUB_ID.fullmatch(path) and not path.lower().endswith(tuple(READERS)) and not Path(path).exists()
    return "://" in path or bool(is_id)


def describe_files(path: str) -> list[str]:
    """Describe the files of a remote dataset for a cache key, without downloading them.

    Returns:
        The URI of each file with its fsspec metadata, which changes when its content does.

    Raises:
        DataError: there are no files.
        MissingExtraError: the path is the id of a dataset, and `datasets` is not installed.
    """
    from fsspec import url_to_fs

    descriptions = []
    for uri in _list_remote_files(path):
        filesystem, _ = url_to_fs(uri)
        descriptions.append(f"{uri} {filesystem.info(uri)}")
    return descriptions


def _list_remote_files(path: str) -> list[str]:
    """List the URIs of a remote dataset's parquet files, in order. Those on the Hub are pinned to a commit."""
    if dataset := _HUB_ID.fullmatch(path):
        return _list_hub_files(dataset[1], dataset[2] or TRAIN)
    import fsspec

    check_credentials(path)
    filesystem, pattern = fsspec.url_to_fs(path)
    if filesystem.isdir(pattern):
        pattern = f"{pattern.rstrip('/')}/*.parquet"
    files = sorted(filesystem.glob(pattern))
    if not files:
        raise DataError(f"{path}: there are no parquet files")
    return [filesystem.unstrip_protocol(file) for file in files]


def _list_hub_files(name: str, split: str) -> list[str]:
    try:
        from datasets import load_dataset_builder
    except ImportError:
        message = f"there is no file or folder {name}; a dataset of the Hugging Face Hub needs"
        raise MissingExtraError(f"{message}: {format_pip_install('raftdiff[datasets]')}") from None
    try:
        builder = load_dataset_builder(name)
        if builder.name != "parquet":
            builder = load_dataset_builder(name, revision=PARQUET_REVISION)
    except Exception as error:  # also for a name that does not exist, or if there is no network
        reason = truncate(str(error)) or type(error).__name__
        raise DataError(
            f"there is no file or folder {name}, and no dataset of this name on the Hugging Face Hub ({reason})"
        ) from None
    data_files = builder.config.data_files or {}
    pattern = re.compile(rf"{re.escape(split)}(_\d+)?")  # Rapidata has train_0001, ...
    matching_splits = [key for key in data_files if pattern.fullmatch(str(key))]
    if not matching_splits:
        raise DataError(f"{name} has no split {split}; it has {', '.join(map(str, data_files))}: write {name}:SPLIT")
    return [str(file) for key in matching_splits for file in data_files[key]]
