"""Publish a folder with a manifest of its files, and check the folder against it."""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from .checksums import CHECKSUM_PLACEHOLDER, add_checksum, has_checksum, read_verified, sha256
from .files import flush, folder_size, read_file, replace_atomically, write_file

if TYPE_CHECKING:
    from raftdiff.core.types import JsonObject

MANIFEST = "manifest.json"


@contextmanager
def publish_folder(target: Path, *, meta: Mapping[str, object] | None = None, size: int = 0) -> Iterator[Path]:
    """Context manager that writes a folder atomically.

    If the system supports it, the replacement is a single step. The folder gets a manifest with the SHA-256 of every
    file, see `check_manifest`. After any exception, `target` is unchanged and the staging folder is deleted.

    Args:
        target: the folder to create or replace.
        meta: JSON values to add to the manifest.
        size: number of bytes that the block will write, if known. The error message for a full disk shows it.

    Yields:
        An empty staging folder, which replaces `target` when the block ends.

    Raises:
        StorageError: the folder cannot be written.
    """
    with replace_atomically(target, size=size) as staging:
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


def replace_published_file(folder: Path, name: str, data: bytes) -> None:
    """Replace a file of a folder from `publish_folder`, together with its checksum, atomically.

    Raises:
        OSError: the manifest is missing or corrupt.
        StorageError: the folder cannot be written.
    """
    manifest = _read_manifest(folder)
    manifest["files"][name] = hashlib.sha256(data).hexdigest()
    content = json.dumps(manifest | {"manifest": CHECKSUM_PLACEHOLDER.decode()}, indent=2)
    with replace_atomically(folder, size=folder_size(folder)) as staging:
        shutil.copytree(folder, staging, symlinks=True)
        write_file(staging / name, data)
        write_file(staging / MANIFEST, add_checksum(staging / MANIFEST, content.encode()))
        shutil.copystat(folder, staging)  # the app takes a new modification time for new weights
        for path in (*staging.rglob("*"), staging):
            if not path.is_symlink():
                flush(path)


def check_manifest(folder: Path) -> None:
    """Compare a folder with its manifest. Files that are not in the manifest are ignored.

    Raises:
        OSError: the manifest or one of its files is missing, corrupt or unreadable. The message names the first.
    """
    for name, digest in _read_manifest(folder)["files"].items():
        if not (folder / name).is_file():
            raise OSError(f"{name} is missing")
        if sha256(folder / name) != digest:
            raise OSError(f"{name} is corrupt")


def check_manifest_if_any(folder: Path) -> None:
    """Call `check_manifest` if raftdiff has written a manifest to the folder, which may come from another program."""
    try:
        manifest = read_file(folder / MANIFEST)
    except OSError:
        return
    if has_checksum(manifest):
        check_manifest(folder)


def is_intact(folder: Path) -> bool:
    """Return whether a folder passes `check_manifest`."""
    try:
        check_manifest(folder)
    except OSError:
        return False
    return True


def read_meta(folder: Path) -> JsonObject:
    """Read the metadata in the manifest of a folder.

    Raises:
        OSError: the manifest is missing or corrupt.
    """
    meta: JsonObject = _read_manifest(folder)["meta"]
    return meta


def _read_manifest(folder: Path) -> JsonObject:
    """Read the manifest of a folder. Raises OSError if it is missing or any byte has changed."""
    try:
        manifest: JsonObject = json.loads(read_verified(folder / MANIFEST))
        return manifest
    except OSError as error:
        reason = "missing" if isinstance(error, FileNotFoundError) else "corrupt"
        raise OSError(f"{MANIFEST} is {reason}") from error
