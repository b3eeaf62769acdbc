"""Stream the rows of text, JSON, CSV, TSV and parquet files, Arrow files of `datasets`, and WebDataset shards.

Embedded images are read only for the rows that need them.
"""

from __future__ import annotations

import json
import re
import tarfile
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain, groupby, islice
from pathlib import Path, PurePath, PurePosixPath, PureWindowsPath
from typing import TYPE_CHECKING, Any

from raftdiff.core.errors import DataError, short_repr, truncate
from raftdiff.storage.file_errors import wrap_read_errors

from .columns import TEXT_COLUMNS, standardize_columns, standardize_name
from .csv_tables import MAX_TITLE_LINES, iter_csv_rows
from .file_names import normalize_filename
from .image_folders import iter_directories
from .images import IMAGE_EXTENSIONS
from .rows import IMAGE_COLUMNS, ROW_BUFFER_SIZE, DataRow, LazyValue
from .text_files import CODE_FENCE, MAX_RECORD_LENGTH, iter_lines, normalize_text, open_text
from .values import MAX_DEPTH

if TYPE_CHECKING:
    import pyarrow as pa

LINE_COLUMN = "line"  # the column of text files
CHUNK = 1 << 20  # characters
MAX_KEY_DEPTH = 8  # of the path of an image in an index of captions; the folders above are not compared
BINARY_TYPES = ("binary", "large_binary", "binary_view", "fixed_size_binary")  # types of Arrow
TEXT_EXTENSIONS = ("txt", "caption", "json")  # in a WebDataset shard
OTHER_TEXT_SUFFIXES = ("", ".text", ".list", ".lst", ".prompts")  # read like .txt

_JSON_START = re.compile(r'\s*[\[{][\s\[{]*("|$)')
_TABLE_HEADER = re.compile(
    r'(^|[,;\t])"?prompts?"?([,;]\S|\t|$)|^(caption|text)\t|\t(caption|text|chosen)(\t|$)', re.IGNORECASE
)
_LIST_START = re.compile(rf"\A([\s\ufeff]*+(?:{CODE_FENCE.pattern}\s*+)?)\[")
_NEXT_VALUE = re.compile(r"[^\s\ufeff,\]]|\Z")


def iter_file_rows(path: str | Path, named_columns: Collection[str] = ()) -> Iterator[DataRow]:
    """Stream the rows of one file, in the format that its extension indicates.

    Yields:
        The rows that are not empty, with the column names of `standardize_name` and the texts of `normalize_text`.
        Binary values are `LazyValue` objects.

    Raises:
        DataError: the format is unknown, a row is invalid, or the file is corrupt. The message names the file and the
            line or row.
    """
    suffix = PurePath(path).suffix.lower()
    if suffix in READERS:
        read = READERS[suffix]
    elif "://" in str(path):
        read = _iter_table_rows
    elif suffix in OTHER_TEXT_SUFFIXES:
        read = _iter_text_rows
    else:
        raise DataError(f"{path}: unknown format {suffix}; save the file as one of {', '.join(READERS)}")
    with wrap_read_errors(path):
        if read is _iter_text_rows and _has_tab_separated_header(Path(path)):  # "Unicode Text" in Excel
            read = iter_csv_rows
        rows = iter_csv_rows(Path(path), named_columns) if read is iter_csv_rows else read(path)
        for row in rows:
            if any(value not in (None, "") for value in row.values.values()):
                items = ((normalize_text(name), _normalize_texts(value)) for name, value in row.values.items())
                yield replace(row, values=standardize_columns(items, row.where))


def _normalize_texts(value: object, depth: int = 0) -> object:
    """Apply `normalize_text` to all texts in a value, except the names of images. `as_json` rejects deeper values."""
    if isinstance(value, str):
        return value if value.lower().endswith(IMAGE_EXTENSIONS) else normalize_text(value)
    if isinstance(value, list) and depth <= MAX_DEPTH:
        return [_normalize_texts(item, depth + 1) for item in value]
    if isinstance(value, dict) and depth <= MAX_DEPTH:
        return {name: _normalize_texts(item, depth + 1) for name, item in value.items()}
    return value


def _has_tab_separated_header(path: Path) -> bool:
    lines = list(islice(iter_lines(path), MAX_TITLE_LINES + 1))
    if lines[:1] == ["\n"]:  # which marks a list of prompts
        return False
    return any("\t" in line and _TABLE_HEADER.search(line) for line in lines)


def _iter_text_rows(path: Path) -> Iterator[DataRow]:
    """Yield a row for each line. Raises DataError if the file begins like JSON, or has the header of a table."""
    is_marked_as_list = False
    for number, line in enumerate(iter_lines(path), start=1):
        where = f"{path}, line {number}"
        if number == 1:
            is_marked_as_list = not line.strip()
            if _JSON_START.match(line) or _TABLE_HEADER.search(line):
                raise DataError(
                    f"{where}: this looks like JSON or the header of a table; rename the file to .jsonl or .csv, or "
                    "begin it with an empty line if each line is a prompt"
                )
        elif not is_marked_as_list and _is_late_header(line):
            raise DataError(
                f"{where}: this looks like the header of a table; keep at most {MAX_TITLE_LINES} lines above it and "
                "rename the file to .csv, or begin it with an empty line if each line is a prompt"
            )
        if line.strip() and not CODE_FENCE.fullmatch(line.strip()):
            yield DataRow(where, {LINE_COLUMN: line})


def _is_late_header(line: str) -> bool:
    """Return whether a line below others is a header. Tags such as `fast,prompt, kind` are not."""
    return bool(_TABLE_HEADER.search(line)) and not line.startswith("#") and ("\t" in line or ", " not in line)


def _iter_json_rows(path: Path) -> Iterator[DataRow]:
    """Yield the objects of a file, which follow each other or are in a list. A string in a list is a `prompt`.

    The images that they name are in the folder of the file. Those of `train.json` may be in a folder `train` there.
    """
    split_folder = path.with_suffix("")
    folder = split_folder if path.suffix.lower() == ".json" and split_folder.is_dir() else path.parent
    decode = json.JSONDecoder(object_pairs_hook=_build_object).raw_decode
    with open_text(path) as file:
        text, is_list = _LIST_START.subn(r"\1", file.read(CHUNK))
        position = 0
        line = 1
        is_closed = False
        is_first = True
        while match := _NEXT_VALUE.search(text, position):
            start = match.start()
            line += text.count("\n", position, start)
            is_closed |= "]" in text[position:start]
            if fence := CODE_FENCE.match(text, start):
                position = fence.end()
                continue
            where = f"{path}, line {line}"
            try:
                values, position = decode(text, start)
            except DataError as error:
                raise DataError(f"{where}: {error}") from None
            except (ValueError, RecursionError) as error:
                chunk = file.read(CHUNK)
                if chunk and len(text) - start <= MAX_RECORD_LENGTH:
                    text = text[start:] + chunk  # the value may continue in the next chunk
                    position = 0
                    continue
                if start == len(text):
                    break
                reason = getattr(error, "msg", None) or truncate(str(error))
                raise DataError(
                    f"{where}: not JSON ({reason}): {short_repr(text[start : start + 100])}; write one object of at "
                    f"most {MAX_RECORD_LENGTH:,} characters per line"
                ) from None
            if is_list and isinstance(values, str):
                values = {"prompt": values}
            if not isinstance(values, dict):
                raise DataError(f'{where}: not a JSON object; write {{"name": "value", ...}} on each line')
            if is_first and not is_list and not text[position:].strip():
                _reject_wrapped_rows(values, where, is_json=path.suffix.lower() == ".json")
            is_first = False
            if _is_caption_index(values):
                yield from _iter_caption_index(path, values)
            else:
                yield DataRow(where, values, folder)
            line += text.count("\n", start, position)
    if is_list and not is_closed:
        raise DataError(f"{path}, line {line}: the list has no closing ], so the file is truncated; copy it again")


def _build_object(items: list[tuple[str, Any]]) -> dict[str, Any]:
    values = {}
    for name, value in items:
        if name in values:
            raise DataError(f"an object has {short_repr(name)} twice; remove one")
        values[name] = value
    return values


def _reject_wrapped_rows(values: Mapping[str, object], where: str, *, is_json: bool) -> None:
    """Raise DataError if the only object of a file is no row, and has its rows or its columns in fields."""
    has_row_columns = {standardize_name(name) for name in values} & (TEXT_COLUMNS - {"prompts"} | IMAGE_COLUMNS)
    first_items = {name: items[0] for name, items in values.items() if isinstance(items, list) and items}
    objects = {name: item for name, item in first_items.items() if isinstance(item, dict)}
    fields = [name for name, item in objects.items() if not item.keys() & {"role", "from"}]  # unlike a conversation
    fields += [name for name in first_items if standardize_name(name) == "prompts" and name not in objects]
    if fields and not has_row_columns:
        raise DataError(
            f"{where}: the rows are inside the field {short_repr(fields[0])} of an object; give a list of rows: keep "
            "only the value of that field"
        )
    has_only_containers = all(value and isinstance(value, list | dict) for value in values.values())
    if is_json and values and has_only_containers and not objects and not _is_caption_index(values):
        raise DataError(
            f'{where}: this object is no row; give a list of rows, as in [{{"prompt": "a cat"}}], which pandas writes '
            "with to_json(orient='records')"
        )


def _is_caption_index(values: Mapping[str, object]) -> bool:
    """Return whether an object maps images to their captions, or like kohya's `meta_cap.json`, to objects with them."""
    entries = values.values()
    if all(isinstance(entry, dict) for entry in entries):
        return any(isinstance(entry, dict) and entry.keys() & {"caption", "tags"} for entry in entries)
    return all(name.lower().endswith(IMAGE_EXTENSIONS) for name in values)


def _iter_caption_index(path: Path, index: Mapping[str, Any]) -> Iterator[DataRow]:
    """Yield a row for each image. Its key is its name, with or without the extension, or a path on any machine."""
    images: dict[str, list[Path]] = {}
    for directory in iter_directories(path.parent):
        for name in directory.images:
            file = (directory.path / name).relative_to(path.parent)
            for ending in {*_list_endings(file), *_list_endings(file.with_suffix(""))}:
                images.setdefault(ending, []).append(file)
    rows = []
    for key, entry in index.items():
        where = f"{path}, {truncate(key, 100)}"
        files = next((images[ending] for ending in _list_endings(PureWindowsPath(key)) if ending in images), [])
        if len(files) > 1:
            raise DataError(f"{where}: this may be {files[0]} or {files[1]}; name it with its folder and extension")
        caption = entry
        if isinstance(entry, dict):  # kohya's trainers append the tags to the caption
            caption = ", ".join(str(entry[name]).strip() for name in ("caption", "tags") if entry.get(name))
        rows.append(DataRow(where, {"file_name": str(files[0]) if files else key, "caption": caption}, path.parent))
    yield from sorted(rows, key=lambda row: str(row.values["file_name"]))  # the keys of an object have no order


def _list_endings(path: PurePath) -> list[str]:
    """List the normalized endings of a path, such as `b/c` and `c`, the longest first."""
    names = path.parts[-MAX_KEY_DEPTH:]
    return [normalize_filename("/".join(names[start:])) for start in range(len(names))]


def _iter_table_rows(path: str | Path) -> Iterator[DataRow]:
    """Yield the rows of a parquet or Arrow file."""
    folder = None if "://" in str(path) else Path(path).parent
    number = 0
    for schema, read in _iter_row_groups(path):
        binary_columns = [field.name for field in schema if _holds_bytes(field.type)]
        cells = _LazyCellReader(read(columns=binary_columns))
        batches = read(columns=[name for name in schema.names if name not in binary_columns])
        rows = chain.from_iterable(batch.to_pylist() for batch in batches)
        for index, values in enumerate(rows):
            number += 1
            for name in binary_columns:
                values[name] = LazyValue(partial(cells.read, index, name))
            ordered = {name: values[name] for name in schema.names}
            yield DataRow(f"{path}, row {number}", ordered, folder)


def _iter_row_groups(path: str | Path) -> Iterator[tuple[pa.Schema, Callable[..., Iterator[pa.RecordBatch]]]]:
    """For each row group, yield its schema and a function that reads the given `columns` in batches."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    if str(path).lower().endswith(".arrow"):
        with pa.memory_map(str(path)) as file, pa.ipc.open_stream(file) as batches:
            for batch in batches:
                yield batch.schema, lambda columns, batch=batch: iter([batch.select(columns)])
        return
    source = path
    if "://" in str(path):
        import fsspec

        filesystem, name = fsspec.url_to_fs(str(path))
        # Pyarrow asks for the ranges that it needs. A read-ahead cache would download the images too.
        source = filesystem.open(name, "rb", cache_type="none")
    with pq.ParquetFile(source) as table:
        for group in range(table.num_row_groups):
            yield table.schema_arrow, partial(table.iter_batches, ROW_BUFFER_SIZE, [group])


class _LazyCellReader:
    """Reads a row group on demand. Recent rows are buffered, because a preference pair can refer to earlier rows."""

    def __init__(self, batches: Iterator[pa.RecordBatch]):
        self._rows = ((batch, index) for batch in batches for index in range(batch.num_rows))
        self._recent_rows: deque[tuple[pa.RecordBatch, int]] = deque(maxlen=ROW_BUFFER_SIZE + 1)
        self._num_read = 0

    def read(self, row: int, column: str) -> object:
        num_missing = max(0, row + 1 - self._num_read)
        for entry in islice(self._rows, num_missing):
            self._recent_rows.append(entry)
            self._num_read += 1
        batch, index = self._recent_rows[row - self._num_read]  # a negative index
        return batch.column(column)[index].as_py()


def _holds_bytes(type_: pa.DataType) -> bool:
    """Return True if a column of this type contains images or other bytes."""
    child_types = [type_.field(index).type for index in range(type_.num_fields)]
    if hasattr(type_, "value_type"):  # of a dictionary
        child_types.append(type_.value_type)
    type_name, _, _ = str(type_).partition("[")
    return type_name in BINARY_TYPES or any(map(_holds_bytes, child_types))


def _iter_webdataset_rows(path: Path) -> Iterator[DataRow]:
    """Yield a row for each example of a shard. Images are skipped unless they are read.

    The columns are the extensions of the example's files and the fields of its .json file. The caption is in a .txt or
    .caption file, or one of these fields.
    """
    with tarfile.open(path, "r:") as tar:
        for key, files in groupby(_iter_tar_files(tar), lambda file: file[0]):
            where = f"{path}, {key}"
            members = {extension: file for _, extension, file in files}
            texts = {}
            for extension in TEXT_EXTENSIONS:
                if extension in members:
                    content = _read_tar_file(tar, members.pop(extension))
                    texts[extension] = content.decode("utf-8-sig", errors="surrogateescape")
            with wrap_read_errors(where):
                fields = dict(json.loads(texts.pop("json", "{}")))
            values = {name: value for name, value in fields.items() if name not in IMAGE_COLUMNS}
            values.update(texts)
            if "txt" in texts:
                values["caption"] = texts["txt"]
            for extension, file in members.items():
                values[extension] = LazyValue(partial(_read_tar_file, tar, file))
            yield DataRow(where, values)


def _iter_tar_files(tar: tarfile.TarFile) -> Iterator[tuple[str, str, tarfile.TarInfo]]:
    """Yield the files with the name of their example and their extension."""
    while file := tar.next():
        tar.members = []  # type: ignore[attr-defined]  # otherwise memory grows with each file
        path = PurePosixPath(file.name)
        if file.isfile() and not path.name.startswith((".", "__")):
            stem, _, extension = path.name.partition(".")
            yield str(path.with_name(stem)), extension.lower(), file
    assert tar.fileobj is not None
    tar.fileobj.seek(tar.offset)
    if tar.fileobj.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):  # tarfile ignores truncation here
        raise tarfile.ReadError("unexpected end of data")


def _read_tar_file(tar: tarfile.TarFile, file: tarfile.TarInfo) -> bytes:
    content = tar.extractfile(file)
    assert content is not None  # it is a file
    return content.read()


READERS: Mapping[str, Callable[..., Iterator[DataRow]]] = {
    ".jsonl": _iter_json_rows,
    ".ndjson": _iter_json_rows,
    ".json": _iter_json_rows,
    ".csv": iter_csv_rows,
    ".tsv": iter_csv_rows,
    ".txt": _iter_text_rows,
    ".parquet": _iter_table_rows,
    ".arrow": _iter_table_rows,
    ".tar": _iter_webdataset_rows,
}
"""The reader for each file extension."""
