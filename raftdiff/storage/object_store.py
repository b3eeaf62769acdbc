"""Upload, list, download and delete files in an object store, through fsspec.

Requests are retried while the object store is unreachable. After `MAX_OUTAGE_S` they raise OutageError.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, TypeVar
from urllib.parse import urlsplit

from raftdiff.config.key_hosts import format_key_advice, is_key_for
from raftdiff.core.errors import ConfigError, OutageError, StorageError, mask_passwords, truncate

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
BUCKET_PROTOCOLS = {"s3", "s3a", "gs", "gcs", "az", "abfs", "abfss", "oss", "oci", "hf"}
"""Their URIs name a bucket of a fixed service, not a host. Folders exist only as parts of names."""


def check_credentials(uri: str) -> None:
    """Check that opening a URI sends fsspec's settings, such as FSSPEC_SFTP_PASSWORD, only to a host that they are for.

    Raises:
        ConfigError: fsspec has settings for the protocol, and the environment does not permit the host.
    """
    import fsspec

    for link in uri.split("::"):  # as in simplecache::sftp://host
        url = urlsplit(link)
        names_bucket = url.scheme in BUCKET_PROTOCOLS and "@" not in url.netloc  # Azure has CONTAINER@HOST too
        if not url.netloc or names_bucket:
            continue
        name = f"FSSPEC_{url.scheme.upper()}"
        has_settings = fsspec.config.apply_config(fsspec.get_filesystem_class(url.scheme), {})
        if has_settings and not is_key_for(name, link):
            raise ConfigError(format_key_advice(name, link))


def upload_file(path: Path, remote_uri: str, *, retry: bool) -> None:
    """Upload a file, and create its remote folder if necessary, but no bucket. With `retry`, wait through an outage.

    Raises:
        StorageError: the upload fails.
    """
    is_in_bucket = any(link.partition("://")[0] in BUCKET_PROTOCOLS for link in remote_uri.split("::"))

    def upload(filesystem: AbstractFileSystem, remote_path: str) -> None:
        if not is_in_bucket:  # there, `makedirs` creates the bucket if the credentials cannot see all of it
            filesystem.makedirs(str(PurePosixPath(remote_path).parent), exist_ok=True)
        filesystem.put_file(str(path), remote_path)

    _request(remote_uri, upload, retry=retry)


def remove_remote(remote_uri: str, *, retry: bool) -> None:
    """Delete a remote file, if it exists. With `retry`, wait through an outage."""
    with suppress(FileNotFoundError):
        _request(remote_uri, lambda filesystem, remote_path: filesystem.rm_file(remote_path), retry=retry)


def list_remote_names(remote_uri: str) -> list[str]:
    """List the names in a remote folder, in any order. Empty if it does not exist."""
    try:
        paths = _request(remote_uri, lambda filesystem, remote_path: filesystem.ls(remote_path, detail=False))
    except FileNotFoundError:
        return []
    return [PurePosixPath(path).name for path in paths]


def download_path(path: Path, remote_uri: str) -> None:
    """Download a file or folder to `path`, not atomically. Does nothing if there is none at the URI.

    Raises:
        StorageError: the download fails.
    """

    def find(filesystem: AbstractFileSystem, remote_path: str) -> dict[str, Path]:
        return {name: path / PurePosixPath(name).relative_to(remote_path) for name in filesystem.find(remote_path)}

    def download(name: str, local_path: Path, filesystem: AbstractFileSystem, remote_path: str) -> None:
        local_path.parent.mkdir(parents=True, exist_ok=True)
        filesystem.get_file(name, str(local_path))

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
            check_credentials(remote_uri)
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
