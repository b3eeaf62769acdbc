"""Turn failed reads and writes into one-line errors that name the file and the remedy."""

from __future__ import annotations

import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from safetensors import SafetensorError

from raftdiff.core.errors import DISK_FULL_ERRNOS, DataError, RaftdiffError, StorageError, truncate

RESTORE_HINT = "restore it from a backup, or start a new run with another --name"  # for files that cannot be recreated
RETRY_HINT = "run the same command again"
IN_USE_WINERRORS = (5, 32, 145, 1224)  # access denied, sharing violation, folder not empty yet, file is mapped


@contextmanager
def wrap_os_errors(path: Path) -> Iterator[None]:
    """Context manager that converts an OSError during a write to a one-line error.

    Args:
        path: the file or folder that the message names, unless the OSError has a file name.

    Raises:
        StorageError: the block raised an OSError, or safetensors failed to write.
    """
    try:
        yield
    except StorageError:
        raise
    except OSError as error:
        raise make_write_error(Path(error.filename or path), 0, error) from error
    except SafetensorError as error:
        raise make_write_error(path, 0, error) from error


@contextmanager
def wrap_read_errors(where: str | Path) -> Iterator[None]:
    """Context manager that converts any exception to a one-line error. Libraries raise almost any for a corrupt file.

    Raises:
        DataError: the block raised an exception that is not a RaftdiffError.
    """
    try:
        yield
    except RaftdiffError:
        raise
    except Exception as error:
        reason = getattr(error, "strerror", None) or truncate(str(error)) or type(error).__name__
        advice = "" if isinstance(error, OSError) else "; if the file is corrupt, download or write it again"
        raise DataError(f"{truncate(str(where))}: cannot be read: {reason}{advice}") from None


def make_write_error(path: Path, needed_bytes: int, error: Exception) -> StorageError:
    """Build the error for a failed write.

    Args:
        path: the file or folder that could not be written.
        needed_bytes: its size, or 0 if that is unknown.
        error: the original exception.
    """
    reason = getattr(error, "strerror", None) or str(error)
    if getattr(error, "winerror", None) in IN_USE_WINERRORS:
        in_use = StorageError(f"cannot write {path}: {reason}; check its permissions, and close programs that use it")
        in_use.retry_hint = RETRY_HINT
        return in_use
    if isinstance(error, OSError) and error.errno not in DISK_FULL_ERRNOS:
        return StorageError(f"cannot write {path}: {reason}; choose another folder, then {RETRY_HINT}")
    existing = next(folder for folder in path.absolute().parents if folder.exists())
    free = shutil.disk_usage(existing).free
    space = f"It needs {needed_bytes} bytes, and {free} are" if needed_bytes else f"{free} bytes are"
    disk_full = StorageError(f"cannot write {path}: {reason}. {space} free there; make room")
    disk_full.retry_hint = RETRY_HINT
    return disk_full


def check_writable(*, files: Collection[Path] = (), folders: Collection[Path] = ()) -> None:
    """Check that a run can write to these paths, and that those that exist are files or folders as expected.

    Raises:
        StorageError: a path, or anything below it, is a symbolic link, which could lead anywhere, or a pipe or device,
            which could block forever; or a path is a folder instead of a file or a file instead of a folder.
    """
    for path in (*files, *folders):
        _check_not_link_or_device(path)
        for descendant in path.rglob("*"):
            _check_not_link_or_device(descendant)
        actual = "folder" if path.is_dir() else "file"
        expected = "folder" if path in folders else "file"
        if path.exists() and actual != expected:
            raise StorageError(
                f"{path} is a {actual}, but a run needs a {expected} there: remove it, or choose another name"
            )


def _check_not_link_or_device(path: Path) -> None:
    if path.is_symlink():
        raise StorageError(f"{path} is a symbolic link, but a run writes only to its own folder: remove the link")
    if path.exists() and not (path.is_file() or path.is_dir()):
        raise StorageError(f"{path} is neither a file nor a folder: remove it")
