"""Write files and folders atomically, so that they are complete or absent."""

from __future__ import annotations

import csv
import ctypes
import errno
import hashlib
import io
import json
import os
import re
import secrets
import shutil
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from safetensors import SafetensorError

from raftdiff.core.errors import DISK_FULL_ERRNOS, DataError, RaftdiffError, StorageError, truncate

if TYPE_CHECKING:
    import torch

    from raftdiff.core.types import JsonObject

RESTORE_HINT = "restore it from a backup, or start a new run with another --name"  # for files that cannot be recreated
MANIFEST = "manifest.json"
RETRY_HINT = "run the same command again"
CHECKSUM_PLACEHOLDER = b"SHA-256:" + 64 * b"0"
_CHECKSUM = re.compile(rb"SHA-256:[0-9a-f]{64}")
_STAGING_NAME = re.compile(r"\..+\.[0-9a-f]{12}\.tmp")
_PREVIOUS_SUFFIX = ".raftdiff-previous"
IN_USE_WINERRORS = (5, 32, 145, 1224)  # access denied, sharing violation, folder not empty yet, file is mapped
MAX_IN_USE_S = 30.0
IN_USE_POLL_S = 0.05
_RENAME_EXCHANGE = 2  # <linux/fs.h>
_AT_FDCWD = -100  # <fcntl.h>


def get_cache_path(name: str) -> Path:
    """Return a path in the cache that all runs of a user share, under `$XDG_CACHE_HOME` or `~/.cache`.

    Args:
        name: a file or folder, relative to the cache. It is not created.
    """
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "raftdiff" / name


def describe_file(file: str | Path) -> bytes:
    """Describe a file for a cache key, without reading it.

    Returns:
        Its name, size and modification time, or empty bytes if it is missing.
    """
    try:
        status = os.stat(file)
    except OSError:  # such as a broken link, which is reported when the file is read
        return b""
    return f"{file}\0{status.st_size}\0{status.st_mtime_ns}\n".encode(errors="surrogateescape")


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


def add_checksum(path: Path, content: bytes) -> bytes:
    """Embed a checksum in the content of a file.

    Args:
        path: the file. Its name is hashed too, so a renamed file fails verification.
        content: bytes that contain `CHECKSUM_PLACEHOLDER`.

    Returns:
        The content with its SHA-256 in place of the first placeholder.
    """
    digest = hashlib.sha256(path.name.encode() + content).hexdigest()
    return content.replace(CHECKSUM_PLACEHOLDER, b"SHA-256:" + digest.encode(), 1)


def read_verified(path: Path) -> bytes:
    """Read a file and verify the checksum that `add_checksum` embedded.

    Returns:
        Its content, including the checksum.

    Raises:
        OSError: it is missing, or any byte has changed.
    """
    content = read_file(path)
    checksum = _CHECKSUM.search(content)
    if checksum is not None:
        expected = add_checksum(path, content.replace(checksum[0], CHECKSUM_PLACEHOLDER, 1))
        if content == expected:
            return content
    raise OSError(errno.EIO, "it does not match its SHA-256", str(path))


def sha256(path: Path) -> str:
    """Return the SHA-256 of a file in hexadecimal, without loading the file into memory.

    Raises:
        OSError: it cannot be read, or `check_regular` rejects it.
    """
    check_regular(path)
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def check_regular(path: Path) -> None:
    """Reject pipes and devices, because reading them could block forever.

    Args:
        path: any path. It need not exist.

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
    with _replace_atomically(path, size=len(data), durable=durable) as staged:
        staged.write_bytes(data)
        if durable:
            flush(staged)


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


@contextmanager
def publish_folder(target: Path, *, meta: Mapping[str, object] | None = None, size: int = 0) -> Iterator[Path]:
    """Context manager that writes a folder atomically.

    If the system supports it, the replacement is a single step. The folder gets a manifest with the SHA-256 of every
    file, see `verify_manifest`. After any exception, `target` is unchanged and the staging folder is deleted.

    Args:
        target: the folder to create or replace.
        meta: JSON values to add to the manifest.
        size: number of bytes that the block will write, if known. The error message for a full disk shows it.

    Yields:
        An empty staging folder, which replaces `target` when the block ends.

    Raises:
        StorageError: the folder cannot be written.
    """
    with _replace_atomically(target, size=size) as staging:
        staging.mkdir()
        yield staging
        files = sorted(path for path in staging.rglob("*") if path.is_file())
        digests = {path.relative_to(staging).as_posix(): sha256(path) for path in files}
        content = json.dumps(
            {"manifest": CHECKSUM_PLACEHOLDER.decode(), "files": digests, "meta": meta or {}}, indent=2
        )
        manifest = staging / MANIFEST
        manifest.write_bytes(add_checksum(manifest, content.encode()))
        for path in staging.rglob("*.safetensors"):  # `save_pretrained` makes them readable only by their owner
            with suppress(OSError):  # some file systems have no permissions
                shutil.copymode(manifest, path)
        for path in (*staging.rglob("*"), staging):
            flush(path)


@contextmanager
def publish_safetensors(target: Path) -> Iterator[Path]:
    """Context manager that writes a safetensors file atomically, with a sorted header.

    Yields:
        The path to write to, which replaces `target` when the block ends.

    Raises:
        StorageError: the file cannot be written.
    """
    with _replace_atomically(target, size=0) as staged:
        yield staged
        sort_header(staged)
        flush(staged)


@contextmanager
def _replace_atomically(target: Path, *, size: int, durable: bool = True) -> Iterator[Path]:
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


def replace_published_file(folder: Path, name: str, data: bytes) -> None:
    """Replace a file of a folder from `publish_folder`, together with its checksum, atomically.

    Raises:
        OSError: the manifest is missing or corrupt.
        StorageError: the folder cannot be written.
    """
    manifest = _read_manifest(folder)
    manifest["files"][name] = hashlib.sha256(data).hexdigest()
    content = json.dumps(manifest | {"manifest": CHECKSUM_PLACEHOLDER.decode()}, indent=2)
    with _replace_atomically(folder, size=folder_size(folder)) as staging:
        shutil.copytree(folder, staging, symlinks=True)
        write_file(staging / name, data)
        write_file(staging / MANIFEST, add_checksum(staging / MANIFEST, content.encode()))
        shutil.copystat(folder, staging)  # the app takes a new modification time for new weights
        for path in (*staging.rglob("*"), staging):
            if not path.is_symlink():
                flush(path)


def folder_size(folder: Path) -> int:
    """Return the total size of the files in a folder and its subfolders, in bytes.

    Args:
        folder: the folder. Other processes may add and remove files meanwhile.
    """
    size = 0
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):
            if path.is_file():
                size += path.stat().st_size
    return size


def verify_manifest(folder: Path) -> str | None:
    """Compare a folder with its manifest. Files that are not in the manifest are ignored.

    Returns:
        The first difference in one line, or None if all files are unchanged.
    """
    try:
        for name, digest in _read_manifest(folder)["files"].items():
            if not (folder / name).is_file():
                return f"{name} is missing"
            if sha256(folder / name) != digest:
                return f"{name} is corrupt"
    except OSError as error:
        return str(error)
    return None


def find_corruption(folder: Path) -> str | None:
    """Verify a folder that may have been written by another program.

    Returns:
        The result of `verify_manifest`, or None if the folder has no manifest written by raftdiff.
    """
    try:
        manifest = read_file(folder / MANIFEST)
    except OSError:
        return None
    if not _CHECKSUM.search(manifest):
        return None
    return verify_manifest(folder)


def write_safetensors(path: Path, tensors: Mapping[str, torch.Tensor], metadata: dict[str, str] | None = None) -> None:
    """Write a safetensors file with the default permissions. `save_file` makes it readable only by its owner.

    Args:
        path: the file. It is not replaced atomically, so write it in a staging folder.
        tensors: tensors by name, which share no memory with each other.
        metadata: strings for the header.
    """
    from safetensors.torch import save_file

    path.unlink(missing_ok=True)
    path.touch()
    default_mode = path.stat().st_mode
    save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, path, metadata)
    with suppress(OSError):  # some file systems have no permissions
        path.chmod(default_mode)


def sort_header(path: Path) -> None:
    """Sort the metadata of a safetensors file by name.

    safetensors writes metadata in arbitrary order; sorting makes equal adapters byte-identical.

    Args:
        path: the file. It is not rewritten atomically, so call this before publishing it.
    """
    with path.open("r+b") as file:
        length = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(length))
        if "__metadata__" in header:
            header["__metadata__"] = dict(sorted(header["__metadata__"].items()))
        # No JSON for the same values is shorter, so it fits in place and the tensors are not read.
        encoded = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
        assert len(encoded) <= length
        file.seek(8)
        file.write(encoded.ljust(length))


def read_meta(folder: Path) -> JsonObject:
    """Read the metadata in the manifest of a folder.

    Raises:
        OSError: the manifest is missing or corrupt.
    """
    meta: JsonObject = _read_manifest(folder)["meta"]
    return meta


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
    """Delete a file or folder atomically: an interruption never leaves a part of it under its name.

    Args:
        path: the file or folder. It need not exist.
    """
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
    """Create a folder and its missing parents, and flush each to disk.

    Args:
        path: the folder. It may exist already.
    """
    if not path.is_dir():
        make_folder(path.parent)
        path.mkdir(exist_ok=True)
        flush(path.parent)


def _delete(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        _retry_while_in_use(partial(shutil.rmtree, path))
    else:
        _retry_while_in_use(path.unlink)


def make_write_error(path: Path, needed_bytes: int, error: Exception) -> StorageError:
    """Build the error for a failed write.

    Args:
        path: the file or folder that could not be written.
        needed_bytes: its size, or 0 if that is unknown.
        error: the original exception.

    Returns:
        An error that names the path, the cause and the remedy. For a full disk it includes the free space.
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


def _read_manifest(folder: Path) -> JsonObject:
    """Read the manifest of a folder. Raises OSError if it is missing or any byte has changed."""
    try:
        manifest: JsonObject = json.loads(read_verified(folder / MANIFEST))
        return manifest
    except OSError as error:
        reason = "missing" if isinstance(error, FileNotFoundError) else "corrupt"
        raise OSError(f"{MANIFEST} is {reason}") from error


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

    Raises:
        StorageError: the file cannot be written.
    """
    text = io.StringIO()
    csv.writer(text).writerows([header, *rows])
    write_file(path, text.getvalue().encode())
