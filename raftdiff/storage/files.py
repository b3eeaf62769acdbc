"""Write files and folders atomically, so that they are complete or absent."""

from __future__ import annotations

import csv
import ctypes
import errno
import io
import os
import re
import secrets
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from safetensors import SafetensorError

from .file_errors import IN_USE_WINERRORS, make_write_error

_STAGING_NAME = re.compile(r"\..+\.[0-9a-f]{12}\.tmp")
_FORMULA_START = re.compile(r'(?:^|(?<=[;\t\r\n]))(?=[ "]*[=+@-])')
_PREVIOUS_SUFFIX = ".raftdiff-previous"
MAX_IN_USE_S = 30.0
IN_USE_POLL_S = 0.05
_RENAME_EXCHANGE = 2  # <linux/fs.h>
_AT_FDCWD = -100  # <fcntl.h>


def flush(path: Path) -> None:
    """Flush a file, or the entries of a folder, to disk, so that they survive a power failure."""
    if sys.platform != "win32":
        descriptor = os.open(path, os.O_RDONLY)
    elif path.is_dir():  # Windows cannot open a folder; NTFS journals its entries
        return
    else:
        descriptor = os.open(path, os.O_RDWR)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def read_file(path: Path) -> bytes:
    """Read a regular file.

    Raises:
        OSError: it cannot be read, or `check_regular` rejects it.
    """
    check_regular(path)
    return path.read_bytes()


def check_regular(path: Path) -> None:
    """Reject pipes and devices, because reading them could block forever.

    Raises:
        OSError: it exists, and is neither a file nor a folder.
    """
    if path.exists() and not (path.is_file() or path.is_dir()):
        raise OSError(errno.EINVAL, "It is neither a file nor a folder", str(path))


def write_file(path: Path, data: bytes, *, durable: bool = True) -> None:
    """Write a file atomically and flush it to disk. Readers see either the old or the new content.

    Creates missing parent folders. Unless `durable`, it is not flushed, and a power failure can leave a corrupt file.

    Raises:
        StorageError: the file cannot be written. The old one is unchanged, and no other file is left.
    """
    with replace_atomically(path, size=len(data), durable=durable) as staged:
        staged.write_bytes(data)
        if durable:
            flush(staged)


@contextmanager
def replace_atomically(target: Path, *, size: int, durable: bool = True) -> Iterator[Path]:
    """Yield a staging path for a file or folder, which replaces `target` when the block ends.

    After any exception, `target` is unchanged and the staging path is deleted. I/O errors become a StorageError.
    """
    staged = _make_staging_path(target)
    try:
        make_folder(target.parent)
        yield staged
        if staged.is_dir() and target.exists():
            _replace_folder(staged, target)
        else:
            rename(staged, target)
        if durable:
            flush(target.parent)
    except BaseException as error:
        with suppress(OSError):  # if the disk became read-only, a later run deletes it
            _delete(staged)
        if isinstance(error, (OSError, SafetensorError)):
            raise make_write_error(target, size, error) from error
        raise


def folder_size(folder: Path) -> int:
    """Return the bytes of all files below a folder. Other processes may add and remove files meanwhile."""
    size = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            if path.is_file():
                size += path.stat().st_size
    return size


def restore_replaced_folders(folder: Path) -> None:
    """Put back each folder whose replacement a killed run had begun. Hold the lock of `folder`, a run folder."""
    for previous in list(folder.rglob(f".*{_PREVIOUS_SUFFIX}")):
        target = previous.with_name(previous.name.removeprefix(".").removesuffix(_PREVIOUS_SUFFIX))
        if target.exists():
            remove(previous)
        else:
            rename(previous, target)


def clean_staging(folder: Path) -> None:
    """Recursively delete the temporary files that killed runs left behind.

    Args:
        folder: the run folder. Hold its lock, because the temporary files of a running process look the same.
    """
    for path in list(folder.rglob(".*.tmp")):
        if _STAGING_NAME.fullmatch(path.name):
            _delete(path)


def remove(path: Path) -> None:
    """Delete a file or folder, if it exists, atomically: an interruption never leaves a part of it under its name."""
    if not path.exists():
        return
    temporary = _make_staging_path(path)
    rename(path, temporary)
    _delete(temporary)


def rename(source: Path, target: Path) -> None:
    """Rename a file or folder in one step, and replace a file at `target`."""
    _retry_while_in_use(partial(os.replace, source, target))


def _retry_while_in_use(operation: Callable[[], object]) -> None:
    """Repeat an operation that Windows denies while the app, a viewer or a virus scanner has one of its files open."""
    deadline = time.monotonic() + MAX_IN_USE_S
    while True:
        try:
            operation()
            return
        except OSError as error:
            if getattr(error, "winerror", None) not in IN_USE_WINERRORS or time.monotonic() > deadline:
                raise
        time.sleep(IN_USE_POLL_S)


def _make_staging_path(path: Path) -> Path:
    return path.parent / f".{path.name}.{secrets.token_hex(6)}.tmp"  # `with_name` raises for `.` and `/`


def make_folder(path: Path) -> None:
    """Create a folder and its missing parents, and flush each to disk."""
    if not path.is_dir():
        make_folder(path.parent)
        path.mkdir(exist_ok=True)
        flush(path.parent)


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        _retry_while_in_use(partial(shutil.rmtree, path))
    else:
        _retry_while_in_use(path.unlink)


def _replace_folder(staged: Path, target: Path) -> None:
    """Replace a folder. On Linux this is a single step. Elsewhere, `restore_replaced_folders` repairs a crash."""
    if _exchange(staged, target):
        _delete(staged)
        return
    previous = target.with_name(f".{target.name}{_PREVIOUS_SUFFIX}")
    remove(previous)
    rename(target, previous)
    try:
        rename(staged, target)
    except OSError:
        rename(previous, target)
        raise
    remove(previous)


def _exchange(first: Path, second: Path) -> bool:
    """Swap two paths in a single step. Returns False if the system cannot."""
    renameat2 = getattr(ctypes.CDLL(None), "renameat2", None) if sys.platform == "linux" else None
    first_name = os.fsencode(first.absolute())
    second_name = os.fsencode(second.absolute())
    return renameat2 is not None and renameat2(_AT_FDCWD, first_name, _AT_FDCWD, second_name, _RENAME_EXCHANGE) == 0


def write_csv(path: Path, header: Iterable[str], rows: Iterable[Iterable[object]]) -> None:
    """Write a CSV file atomically. None becomes an empty cell.

    A formula in a text, such as `=1+1`, gets an apostrophe in front. That includes one after a semicolon, a tab or a
    line break: a spreadsheet with another separator starts a cell there, even within quotes.

    Raises:
        StorageError: the file cannot be written.
    """
    text = io.StringIO()
    for row in (header, *rows):
        cells = [_FORMULA_START.sub("'", cell) if isinstance(cell, str) else cell for cell in row]
        has_other_separator = any(";" in str(cell) or "\t" in str(cell) for cell in cells)
        csv.writer(text, quoting=csv.QUOTE_NONNUMERIC if has_other_separator else csv.QUOTE_MINIMAL).writerow(cells)
    write_file(path, text.getvalue().encode())
