"""Decode text files as editors, Excel and PowerShell save them."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TextIO

import charset_normalizer

from raftdiff.core.errors import DataError

from .notices import log_once
from .values import compose_accents, validate_text

MAX_RECORD_LENGTH = 1 << 24  # characters of a line or an object; longer ones could fill the memory
SAMPLE_SIZE = 1 << 20  # bytes that decide the encoding
# With more code pages to choose from, charset_normalizer takes short texts in Windows-1252 for Russian or Japanese.
OTHER_ENCODINGS = ["utf_16", "utf_32", "cp1252"]
CODE_FENCE = re.compile(r"```\w*")
"""The line before and after a text that was copied from a chat or a README."""

# Those of typography stay, as in "10 km", "« oui »" and "quoi ?".
_NO_BREAK_SPACE_BEFORE_WORD = re.compile(r"(?<![\d«])\xa0(?=[^\W\d_])")


def normalize_text(text: str) -> str:
    r"""Compose accents that macOS has separated, and replace the no-break spaces that web pages put between words.

    >>> normalize_text("a\xa0cafe\u0301")
    'a café'
    """
    return _NO_BREAK_SPACE_BEFORE_WORD.sub(" ", compose_accents(text))


def open_text(path: Path) -> TextIO:
    """Open a file in UTF-8, or else in one of `OTHER_ENCODINGS`. Invalid bytes are left to `validate_text`."""
    with path.open("rb") as file:
        sample = file.read(SAMPLE_SIZE)
    encoding = "utf-8"
    try:  # first, because charset_normalizer takes valid UTF-8 such as "a → b" for Windows-1252
        codecs.utf_8_decode(sample, "strict", len(sample) < SAMPLE_SIZE)
    except UnicodeDecodeError as error:
        if match := charset_normalizer.from_bytes(sample, cp_isolation=OTHER_ENCODINGS).best():
            encoding = match.encoding
        if encoding == "cp1252":
            example = sample[max(0, error.start - 15) : error.end + 15].decode(encoding)
            log_once(f"{path} is not UTF-8, and is read as Windows-1252; if {example!r} is wrong, save it as UTF-8")
    return path.open(encoding=encoding, errors="surrogateescape")


def iter_lines(path: Path) -> Iterator[str]:
    """Yield the lines of a text file, without leading byte order marks.

    Raises:
        DataError: a line is too long, or is not text. The message names it.
    """
    with open_text(path) as file:
        read_line = partial(file.readline, MAX_RECORD_LENGTH + 1)
        for number, line in enumerate(iter(read_line, ""), start=1):
            where = f"{path}, line {number}"
            if len(line) > MAX_RECORD_LENGTH:
                raise DataError(f"{where}: longer than {MAX_RECORD_LENGTH:,} characters; is this a text file?")
            yield validate_text(line, where).lstrip("\ufeff")
