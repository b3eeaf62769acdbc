"""Hash files, and embed a checksum in them, so that corruption is noticed."""

from __future__ import annotations

import errno
import hashlib
import re
from pathlib import Path

from .files import check_regular, read_file

CHECKSUM_PLACEHOLDER = b"SHA-256:" + 64 * b"0"
_CHECKSUM = re.compile(rb"SHA-256:[0-9a-f]{64}")


def add_checksum(path: Path, content: bytes) -> bytes:
    """Embed a checksum in the content of a file.

    Args:
        path: the file. Its name is hashed too, so a renamed file fails verification.
        content: bytes that contain `CHECKSUM_PLACEHOLDER`.
    """
    digest = hashlib.sha256(path.name.encode() + content).hexdigest()
    return content.replace(CHECKSUM_PLACEHOLDER, b"SHA-256:" + digest.encode(), 1)


def has_checksum(content: bytes) -> bool:
    """Return whether `add_checksum` has embedded a checksum, which need not match."""
    return _CHECKSUM.search(content) is not None


def read_verified(path: Path) -> bytes:
    """Read a file and verify the checksum that `add_checksum` embedded.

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
