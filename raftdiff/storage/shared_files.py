"""Files that the processes of a run share.

If its machines share no disk, each has its own run folder. Files that other machines need are also uploaded to an
object store, and downloaded when they are read. `exchange_files` turns this on for a folder. For paths anywhere else,
the functions that take no URI use only the local disk.

Requests are retried while the object store is unreachable. After `MAX_OUTAGE_S` they raise OutageError.
"""

from __future__ import annotations

import errno
import logging
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from fnmatch import fnmatch
from functools import partial
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, TypeVar

from raftdiff.core.errors import OutageError, StorageError, mask_passwords, truncate

from . import files

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

logger = logging.getLogger(__name__)

Response = TypeVar("Response")

MAX_OUTAGE_S = 300.0
MIN_BACKOFF_S = 0.5
MAX_BACKOFF_S = 4.0
# By name, because botocore and aiohttp are optional, and their errors do not all inherit from Python's.
TRANSIENT_ERRORS = {
    "ClientConnectionError",
    "ClientPayloadError",
    "ConnectionError",
    "HTTPClientError",
    "TimeoutError",
}
TRANSIENT_ERRNOS = {errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH}
TRANSIENT_HTTP_STATUSES = {408, 429, 500, 502, 503, 504}

_uri_by_folder: dict[Path, str] = {}


@contextmanager
def exchange_files(folder: Path, remote_uri: str) -> Iterator[None]:
    """Context manager in which this process shares the files in a folder through the fsspec URI of another."""
    _uri_by_folder[folder] = remote_uri
    try:
        yield
    finally:
        del _uri_by_folder[folder]


def is_exchanged(path: Path) -> bool:
    """Return whether other machines access a path through an object store."""
    return _find_uri(path) is not None


def _find_uri(path: Path) -> str | None:
    for folder, remote_uri in _uri_by_folder.items():
        if path.is_relative_to(folder):
            return f"{remote_uri}/{path.relative_to(folder).as_posix()}"
    return None


def write(path: Path, data: bytes) -> None:
    """Write a file atomically, and upload it if it is exchanged. Raises StorageError if either fails."""
    files.write_file(path, data)
    if remote_uri := _find_uri(path):
        upload_file(path, remote_uri)


def remove(path: Path) -> None:
    """Delete a file or folder if it exists, and its remote copy if it is exchanged."""
    files.remove(path)
    if remote_uri := _find_uri(path):
        remove_remote(remote_uri)


def list_names(folder: Path, pattern: str) -> list[str]:
    """List the names in a folder that match a glob pattern, in any order. If it is exchanged, those of all machines."""
    if remote_uri := _find_uri(folder):
        return [name for name in list_remote_names(remote_uri) if fnmatch(name, pattern)]
    return [path.name for path in folder.glob(pattern)]


def download_if_missing(path: Path) -> None:
    """Download an exchanged file unless it exists locally. Raises StorageError if the download fails."""
    remote_uri = _find_uri(path)
    if remote_uri and not path.exists():
        download_path(path, remote_uri)


# -- requests to an object store --------------------------------------------------------------------------------------


def upload_file(path: Path, remote_uri: str, *, retry: bool = True) -> None:
    """Upload a file, and create its remote folder if necessary.

    Args:
        path: the local file.
        remote_uri: the URI to write to.
        retry: whether to retry during an outage.

    Raises:
        StorageError: the upload fails.
    """

    def upload(filesystem: AbstractFileSystem, remote_path: str) -> None:
        filesystem.makedirs(str(PurePosixPath(remote_path).parent), exist_ok=True)
        filesystem.put_file(str(path), remote_path)

    _request(remote_uri, upload, retry=retry)


def remove_remote(remote_uri: str, *, retry: bool = True) -> None:
    """Delete a remote file or folder, if it exists. With `retry`, wait through an outage."""
    with suppress(FileNotFoundError):
        _request(remote_uri, lambda filesystem, remote_path: filesystem.rm(remote_path, recursive=True), retry=retry)


def list_remote_names(remote_uri: str) -> list[str]:
    """List the names in a remote folder, in any order. Empty if it does not exist."""
    try:
        paths = _request(remote_uri, lambda filesystem, remote_path: filesystem.ls(remote_path, detail=False))
    except FileNotFoundError:
        return []
    return [PurePosixPath(path).name for path in paths]


def download_path(path: Path, remote_uri: str) -> None:
    """Download a file or folder. Each file replaces its local version atomically.

    Args:
        path: the local file or folder.
        remote_uri: its URI. If nothing exists there, nothing is downloaded.

    Raises:
        StorageError: the download fails.
    """

    def find(filesystem: AbstractFileSystem, remote_path: str) -> dict[str, Path]:
        return {name: path / PurePosixPath(name).relative_to(remote_path) for name in filesystem.find(remote_path)}

    def download(name: str, local_path: Path, filesystem: AbstractFileSystem, remote_path: str) -> None:
        local_path.parent.mkdir(parents=True, exist_ok=True)
        staged = local_path.with_name(f".{local_path.name}.{secrets.token_hex(6)}.tmp")  # unique for each process
        try:
            filesystem.get_file(name, str(staged))
            files.rename(staged, local_path)
        finally:
            staged.unlink(missing_ok=True)

    for name, local_path in _request(remote_uri, find).items():
        _request(remote_uri, partial(download, name, local_path))


def _request(
    remote_uri: str, operation: Callable[[AbstractFileSystem, str], Response], *, retry: bool = True
) -> Response:
    """Call `operation` with the file system of a URL and the path there, with exponential backoff during an outage.

    Raises:
        FileNotFoundError: there is no such file.
        OutageError: the object store is unreachable; if `retry`, for `MAX_OUTAGE_S` seconds.
        StorageError: any other failure, such as missing permissions.
    """
    import fsspec

    start = time.monotonic()
    backoff_s = MIN_BACKOFF_S
    has_warned = False
    while True:
        try:
            filesystem, remote_path = fsspec.url_to_fs(remote_uri, use_listings_cache=False)
            return operation(filesystem, remote_path)
        except FileNotFoundError:
            raise
        except Exception as error:  # each file system has its own exception types
            reason = truncate(str(error)) or type(error).__name__
            if not _is_transient(error):
                raise StorageError(f"{remote_uri} cannot be used: {reason}") from error
            elapsed_s = time.monotonic() - start
            if not retry or elapsed_s >= MAX_OUTAGE_S:
                raise OutageError(f"{remote_uri} was unreachable for {elapsed_s:.0f} s ({reason})") from error
        if not has_warned:
            logger.warning("%s is unreachable; retrying for up to %.0f s", mask_passwords(remote_uri), MAX_OUTAGE_S)
            has_warned = True
        time.sleep(backoff_s)
        backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)


def _is_transient(error: BaseException) -> bool:
    """Return True if the error or one of its causes is a network failure or an overloaded server."""
    if any(cls.__name__ in TRANSIENT_ERRORS for cls in type(error).__mro__):
        return True
    if isinstance(error, OSError) and error.errno in TRANSIENT_ERRNOS:
        return True
    if _http_status(error) in TRANSIENT_HTTP_STATUSES:
        return True
    return error.__cause__ is not None and _is_transient(error.__cause__)


def _http_status(error: BaseException) -> int | None:
    """Return the HTTP status of an error of botocore, or None for other errors."""
    response = getattr(error, "response", None)
    if not isinstance(response, dict):
        return None
    return response.get("ResponseMetadata", {}).get("HTTPStatusCode")
