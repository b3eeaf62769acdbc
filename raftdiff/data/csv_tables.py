"""Read tables with a header and separated cells, as spreadsheets save them and people type them."""

from __future__ import annotations

import csv
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice, tee, zip_longest
from pathlib import Path

from raftdiff.core.errors import DataError, short_repr

from .columns import TEXT_COLUMNS, standardize_columns, standardize_name
from .notices import log_once
from .rows import IMAGE_COLUMNS, DataRow, normalize_column
from .text_files import CODE_FENCE, iter_lines

DELIMITERS = "\t,;|"
MAX_TITLE_LINES = 20  # above the header, with the empty ones
MAX_SEARCHED_LINES = 1000  # for a header below that limit, to name it in the error

HEADER_WORDS = {"prompt", "completion", "chosen", "instruction", "file_name"}
"""The names of columns that are hardly ever a whole cell of a row, unlike `text` or `image`."""

_DELIMITER = re.compile(f"[{DELIMITERS}]")
_MARKDOWN_RULE = re.compile(r"\s*:?-{3,}:?\s*")


@dataclass(frozen=True)
class _Layout:
    """How a table is written."""

    header_line: int
    """From 1."""
    delimiter: str
    has_spaces: bool
    """Whether spaces follow each delimiter. Otherwise they belong to the text, as at the start of a completion."""
    has_quoting: bool = True


def iter_csv_rows(path: Path, named_columns: Collection[str] = ()) -> Iterator[DataRow]:
    """Yield the rows of a table. A missing cell at the end of a row is None.

    Args:
        path: a text file whose cells are separated by one of `DELIMITERS`.
        named_columns: the user's own names of columns, by which the header is recognized like by the standard ones.

    Raises:
        DataError: a column repeats, a row has too many cells, or a quote is misplaced. The message names the line.
    """
    layout = _read_layout(path, named_columns)
    records = _iter_records(path, layout)
    where, header = next(records, ("", []))
    names = [name if name.strip() else f"column {number}" for number, name in enumerate(header, start=1)]
    columns = list(standardize_columns(zip(names, header, strict=True), where))
    keep_spaces = {*TEXT_COLUMNS, *map(standardize_name, named_columns)}
    plain_header = list(map(normalize_column, header))
    for where, cells in records:
        if list(map(normalize_column, cells)) == plain_header:  # of another file that was appended
            continue
        if layout.delimiter == "|" and all(_MARKDOWN_RULE.fullmatch(cell) for cell in cells if cell.strip()):
            continue
        if any(cell.strip() for cell in cells[len(header) :]):
            raise DataError(
                f"{where}: {len(cells)} cells, but the header in line {layout.header_line} has {len(header)}; put "
                f"texts with {layout.delimiter!r} in double quotes"
            )
        values = {}
        for column, name, cell in zip_longest(columns, header, cells[: len(header)]):
            if name.strip() or (cell and cell.strip()):
                values[column] = cell if cell is None or column in keep_spaces else cell.strip()
        yield DataRow(where, values, path.parent)


def _read_layout(path: Path, named_columns: Collection[str]) -> _Layout:
    lines = list(islice(iter_lines(path), MAX_TITLE_LINES + 1))
    index = _find_header([_list_words(line) for line in lines], named_columns)
    _check_no_late_header(path, lines[index : index + 1], named_columns)
    if title := "".join(lines[:index]).strip(f"{DELIMITERS} \n"):
        log_once(f"{path}: the header is in line {index + 1}, and the text above it is skipped: {short_repr(title)}")
    header = "".join(lines[index : index + 1]).replace('"', "").replace("'", "").rstrip("\n")
    sniffer = csv.Sniffer()
    sniffer.preferred = sorted(DELIMITERS, key=lambda delimiter: f"{delimiter} " in header)  # in "size, in cm"
    try:
        dialect = sniffer.sniff(header, DELIMITERS)
    except csv.Error:  # a single column, in which spreadsheets that separate by semicolons do not quote commas
        layout = _Layout(index + 1, "\t", has_spaces=False)
        may_be_unquoted = path.suffix.lower() == ".tsv"
    else:
        layout = _Layout(index + 1, dialect.delimiter, has_spaces=dialect.skipinitialspace)
        may_be_unquoted = dialect.delimiter == "\t"
    if may_be_unquoted:  # pandas and spreadsheets quote cells between tabs, and other programs do not
        try:
            for _ in _iter_records(path, layout):
                pass
        except _QuoteError:
            return replace(layout, has_quoting=False)
    return layout


def _check_no_late_header(path: Path, header: Sequence[str], named_columns: Collection[str]) -> None:
    """Raise DataError if the supposed header is a title, and the real one is too far below it."""

    def list_names(line: str) -> set[str]:
        return {normalize_column(standardize_name(word)) for word in _list_words(line)}

    named = set(map(normalize_column, named_columns))
    if list_names("".join(header)) & (TEXT_COLUMNS - {"prompts"} | IMAGE_COLUMNS | named):
        return
    for number, line in islice(enumerate(iter_lines(path), start=1), MAX_TITLE_LINES + 1, MAX_SEARCHED_LINES):
        if list_names(line) & (HEADER_WORDS | named) and ", " not in line:
            raise DataError(
                f"{path}, line {number}: this looks like the header; keep at most {MAX_TITLE_LINES} lines above it"
            )


def _list_words(line: str) -> list[str]:
    """Split a line at every possible delimiter, and drop what is empty."""
    words = [word.strip(' "\n') for word in _DELIMITER.split(line)]
    return [word for word in words if word]


def _find_header(lines: Sequence[Sequence[str]], named_columns: Collection[str]) -> int:
    """Return the index of the first line that names a known column, or else of the first that is not empty."""
    known = {*TEXT_COLUMNS, *IMAGE_COLUMNS, *map(normalize_column, named_columns)}
    names = [{normalize_column(standardize_name(word)) for word in words} for words in lines]
    candidates = []
    for index, words in enumerate(lines):
        # Below a line that is as wide, a single word such as `text` is more likely a value.
        is_below_title = index == 0 or len(lines[index - 1]) < max(2, len(words)) or lines[index - 1][0][0] == "#"
        if names[index] & HEADER_WORDS or len(names[index] & known) >= (1 if is_below_title else 2):
            candidates.append(index)
    if len(candidates) > 1 and len(lines[candidates[0]]) == 1:  # a title may be a known word too
        first, second = candidates[:2]
        is_next_line = not any(lines[first + 1 : second])
        if names[first] == {"prompts"} or (is_next_line and names[second] & HEADER_WORDS):
            return second
    return next(iter(candidates or [index for index, words in enumerate(lines) if words]), 0)


class _QuoteError(DataError):
    """The quotes of a table do not enclose its cells."""


def _iter_records(path: Path, layout: _Layout) -> Iterator[tuple[str, list[str]]]:
    """Yield the location and the cells of the header, and of each row that is not empty."""
    lines, raw_lines = tee(islice(iter_lines(path), layout.header_line - 1, None))
    reader = csv.reader(
        lines,
        delimiter=layout.delimiter,
        skipinitialspace=layout.has_spaces,
        quoting=csv.QUOTE_MINIMAL if layout.has_quoting else csv.QUOTE_NONE,
        strict=True,
    )
    num_columns = 0
    while True:
        num_read = reader.line_num
        where = f"{path}, line {layout.header_line + num_read}"
        try:
            cells = next(reader, None)
        except csv.Error as error:
            raise _QuoteError(
                f"{where}: not CSV ({error}); put a text that has quotes in double quotes and double its own, and use "
                f".jsonl for texts of more than {csv.field_size_limit():,} characters"
            ) from None
        if cells is None:
            return
        record = list(islice(raw_lines, reader.line_num - num_read))
        if CODE_FENCE.fullmatch(record[0].strip()) or not any(cell.strip() for cell in cells):
            continue
        num_columns = num_columns or len(cells)
        if _has_stray_quote(record, cells, layout, num_columns):
            raise _QuoteError(
                f"{where}: a quote does not enclose its cell; put a text that has quotes in double quotes and double "
                "its own, with no space before it"
            )
        yield where, cells


def _has_stray_quote(record: Sequence[str], cells: Sequence[str], layout: _Layout, num_columns: int) -> bool:
    """Return whether a quote joins lines that are each a whole row, or fails to join the parts of one text."""
    if num_columns == 1:
        return False
    if not layout.has_quoting:
        return len(cells) < num_columns and record[0].count('"') % 2 == 1
    if len(record) == 1:
        return any(cell.startswith(' "') and cell.count('"') == 1 and cell in record[0] for cell in cells[:-1])
    separator = re.compile(re.escape(layout.delimiter) + ("" if layout.has_spaces else "(?! )"))  # not that of prose
    return all(len(separator.findall(line)) == num_columns - 1 for line in record if line.strip())
