"""Check the texts and other values in the user's files. Errors are one line that names the file and the row."""

from __future__ import annotations

import os
import re
import unicodedata
from datetime import date, time, timedelta
from decimal import Decimal

from raftdiff.core.errors import DataError, short_repr, truncate
from raftdiff.core.fields import convert_numeric

MAX_DEPTH = 100  # levels of nested lists and objects
_INVALID_CHARACTER = re.compile("[\0\ud800-\udfff]")
_LONG_RUN_OF_MARKS = re.compile(r"([^\w\s]{64,})")


def locate_column(where: str, column: object) -> str:
    """Format the location of a value for an error message."""
    return f"{where}: {truncate(str(column), 100)}"


def as_json(value: object, where: str, *, depth: int = 0) -> object:
    """Convert a value of a row to JSON types.

    Returns:
        The value with dates, times, decimals and paths as strings, and tuples and arrays as lists.

    Raises:
        DataError: the value contains bytes or half of a surrogate pair, or it is nested too deeply.
    """
    if depth > MAX_DEPTH:
        raise DataError(f"{where}: lists and objects are nested more than {MAX_DEPTH} levels deep")
    value = convert_numeric(value)
    if value is None or isinstance(value, bool | int | float):
        return value
    if isinstance(value, str | os.PathLike):
        return validate_text(os.fsdecode(value), where)
    if isinstance(value, date | time | timedelta | Decimal):
        return str(value)
    if isinstance(value, dict):
        return {validate_text(str(key), where): as_json(item, where, depth=depth + 1) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [as_json(item, where, depth=depth + 1) for item in value]
    raise DataError(f"{where}: {short_repr(value)} is neither text nor a number; convert it to one of these")


def is_valid_text(text: str) -> bool:
    """Return True if a text can be encoded as UTF-8 and has no NUL character."""
    return _INVALID_CHARACTER.search(text) is None


def compose_accents(text: str) -> str:
    """Convert a text to Unicode form NFC, except for long runs of marks, which it would sort in quadratic time."""
    parts = _LONG_RUN_OF_MARKS.split(text)
    parts[::2] = [unicodedata.normalize("NFC", part) for part in parts[::2]]
    return "".join(parts)


def validate_text(text: str, where: str) -> str:
    """Check a text as `is_valid_text` does.

    Args:
        text: any string. Decode files with `errors="surrogateescape"`, so that the error can name an invalid byte.
        where: the file or row, for the error message.

    Raises:
        DataError: the text has an invalid character. The message names it.
    """
    match = _INVALID_CHARACTER.search(text)
    if match is None:
        return text
    code = ord(match[0])
    if code == 0:
        problem = "a NUL character"
    elif 0xDC80 <= code <= 0xDCFF:
        problem = f"the byte 0x{code - 0xDC00:02x}, which is not UTF-8"
    else:
        problem = f"half of a surrogate pair, U+{code:04X}"
    raise DataError(f"{where}: {problem}; save it as UTF-8 text (is this a text file?)")
