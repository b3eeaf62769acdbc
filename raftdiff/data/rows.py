"""Rows of the user's files, with their columns and images. Errors are one line that names the file and the row."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from raftdiff.config.schema import DataColumn
from raftdiff.core.errors import DataError, short_repr, truncate
from raftdiff.storage.file_errors import wrap_read_errors

from .file_names import find_file
from .images import IMAGE_EXTENSIONS
from .values import as_json, locate_column, validate_text
from .webui_syntax import expand_choices, strip_webui_syntax

IMAGE_COLUMNS = {"image", "file_name", "image_path", "file_path", *(extension[1:] for extension in IMAGE_EXTENSIONS)}
"""The names of a column with the image of a row. In WebDataset shards they are the extensions of the files."""
CAPTION_COLUMNS = ("caption", "text", "prompt")
"""The names of a column with captions, in order of precedence."""
Uncaptioned = Literal["skip", "empty"] | None
"""What to do with images without a caption: skip them, use an empty prompt, or reject them."""
InvalidReason = Literal["no preference", "no caption"]
ROW_BUFFER_SIZE = 32
"""The number of rows before the current one whose bytes can still be read."""


@dataclass(frozen=True, slots=True)
class LazyValue:
    """A value with bytes, such as an image, that is only read when it is needed."""

    read: Callable[[], object]


@dataclass(frozen=True, slots=True)
class DataRow:
    """One row of a file, or one image of a folder."""

    where: str
    """The file and the line or row, for error messages."""
    values: Mapping[str, object]
    """The values by column. Read those that are `LazyValue` before `ROW_BUFFER_SIZE` further rows."""
    folder: Path | None = None
    """The folder that file names are relative to."""
    outputs: tuple[ImageCell, ...] = ()
    """The training image, or the chosen and the rejected image of a pair."""
    repeats: int = 1
    """The number in the name of the image's folder, if that is like `10_sks dog`."""
    concept: str = ""
    """The rest of that name."""

    @property
    def captions(self) -> list[str]:
        """The distinct alternative texts that belong to the images, without web UI syntax."""
        for name in CAPTION_COLUMNS:
            value = self.values.get(name)
            texts = [text for text in (value if isinstance(value, list) else [value]) if isinstance(text, str)]
            if texts:
                texts = [validate_text(text, self.where) for text in texts]
                choices = [choice for text in texts for choice in expand_choices(text, self.where)]
                plain_texts = [strip_webui_syntax(text).strip() for text in choices]
                return list(dict.fromkeys(filter(None, plain_texts)))
        return []

    @property
    def caption(self) -> str:
        """The first of `captions`; empty if there is none."""
        return next(iter(self.captions), "")

    def invalid_reason(self, uncaptioned: Uncaptioned) -> InvalidReason | None:
        """Return why the row cannot be trained on, or None if it can."""
        if not self.outputs:
            return "no preference"
        return None if self.caption or uncaptioned == "empty" else "no caption"

    @property
    def image_column(self) -> str:
        """The column that has the image, if the row has only one."""
        for name in ("image", "file_name", *self.values):
            if name in self.values and name in IMAGE_COLUMNS:
                return name
        return "image"

    @property
    def columns_hint(self) -> str:
        """A clause that lists the row's columns, for error messages."""
        return f"there are {truncate(', '.join(map(str, self.values)))}"

    def metadata(self, *, without: Collection[str]) -> dict[str, object]:
        """Convert the row to the metadata of a prompt.

        Args:
            without: the columns to leave out. Images and other binary columns are always left out.

        Raises:
            DataError: as in `as_json`.
        """
        metadata = {}
        for name, value in self.values.items():
            if name in without or isinstance(value, LazyValue | Path):
                continue
            validate_text(name, self.where)
            metadata[name] = as_json(value, locate_column(self.where, name))
        return metadata

    def map_columns(self, columns: Mapping[DataColumn, str]) -> DataRow:
        """Copy the columns that `data.columns` names to their standard names. Raises DataError if one is missing."""
        if not columns:
            return self
        values = dict(self.values)
        for standard_name, column in columns.items():
            name = find_column(self.values, column)
            if name is None:
                raise self.missing_column_error(column)
            values[standard_name] = self.values[name]
        return replace(self, values=values)

    def missing_column_error(self, column: str) -> DataError:
        """Build the error for a required column that the row does not have."""
        return DataError(
            f"{self.where}: there is no column {short_repr(column)}; name another in data.columns: {self.columns_hint}"
        )


@dataclass(frozen=True, slots=True)
class ImageCell:
    """An image of a row that has not been read yet."""

    row: DataRow
    column: str
    index: int | None = None
    """The index of the image, if the column has lists of images."""

    def __post_init__(self) -> None:
        if self.column not in self.row.values:
            raise self.row.missing_column_error(self.column)

    @property
    def where(self) -> str:
        """The row, and the column unless it is the row's main image, for error messages."""
        return self.row.where if self.column == self.row.image_column else f"{self.row.where}, {self.column}"

    @property
    def is_file(self) -> bool:
        """Whether the image is a file of its own, and not bytes inside another file."""
        return not isinstance(self.row.values[self.column], LazyValue)

    def read(self) -> bytes | Path:
        """Return the content of an image file, or its path.

        Raises:
            DataError: the row has no image here, or the file does not exist.
        """
        value = resolve_content(self.row.values[self.column], self.row.where)
        if self.index is not None and isinstance(value, list):
            value = resolve_content(value[self.index], self.row.where)
        if isinstance(value, str) and self.row.folder is not None:
            return _resolve_inside(self.row.folder, value, self.row.where)
        if not isinstance(value, bytes | Path):
            raise DataError(f"{self.row.where}: there is no image in the column `{self.column}`")
        return value


def normalize_column(name: str) -> str:
    """Return the name of a column in lower case, with underscores for spaces."""
    return "_".join(name.casefold().split())


def find_column(columns: Collection[str], name: str) -> str | None:
    """Return the column of this name, or else the first that differs only in letter case, spaces and underscores."""
    if name in columns:
        return name
    wanted = normalize_column(name).replace("_", "")
    return next((column for column in columns if normalize_column(column).replace("_", "") == wanted), None)


def resolve_content(value: object, where: str) -> object:
    """Read a `LazyValue`, and unwrap the struct in which `datasets` stores an image.

    Returns:
        The bytes of a struct, or else its path. Other values are returned as they are.

    Raises:
        DataError: a lazy value cannot be read.
    """
    if isinstance(value, LazyValue):
        with wrap_read_errors(where):
            value = value.read()
    if isinstance(value, dict):
        return value.get("bytes") or value.get("path")
    return value


def _resolve_inside(folder: Path, name: str, where: str) -> Path:
    """Return the path of a file in a folder. Names that lead out of the folder are rejected."""
    with suppress(OSError, RuntimeError):  # a name that is too long, or circular links
        file = find_file(folder, validate_text(name, where)).resolve()
        if file.is_relative_to(folder.resolve()) and file.is_file():
            return file
    raise DataError(f"{where}: there is no image {short_repr(name)} in {folder}")
