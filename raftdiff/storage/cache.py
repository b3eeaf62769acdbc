"""Encoded prompts and data that later runs reuse, in the folder `.cache` beside the run folders.

An entry is a folder with a file `about`, whose first line says what the entry holds. A process holds a shared lock on
that file while it uses the entry, so no other process deletes it. When the cache grows beyond its limit, the entries
that were not used for the longest time are deleted.
"""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from filelock import lock_descriptor

from .files import folder_size, remove, wrap_os_errors

ABOUT = "about"


@dataclass(frozen=True, kw_only=True)
class CacheEntry:
    """An entry of the cache.

    CacheEntry(folder=Path("runs/.cache/data-9f2c"), about="pairs of preferences.parquet", bytes=52_000_000, used=1.7e9)
    """

    folder: Path
    about: str
    bytes: int
    used: float
    """When a run last used it, in seconds since 1970."""


class Cache:
    """The cache of the runs in a folder.

    Args:
        output: the folder that contains the run folders.
    """

    def __init__(self, output: str | Path):
        self.folder = Path(os.path.expanduser(output)) / ".cache"
        self._held: list[int] = []

    def open(self, name: str, about: str) -> Path:
        """Return the folder of an entry, and keep it from being deleted while this process runs.

        For the outputs of a model, use `cache_probes.open_verified`.

        Args:
            name: a folder name that identifies everything that the content depends on.
            about: what the entry holds, in one line.

        Raises:
            StorageError: the folder cannot be created.
        """
        folder = self.folder / name
        with wrap_os_errors(folder):
            while True:
                folder.mkdir(parents=True, exist_ok=True)
                descriptor = os.open(folder / ABOUT, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o644)
                fcntl.flock(descriptor, fcntl.LOCK_SH)
                if os.fstat(descriptor).st_nlink:  # otherwise it was deleted in the meantime
                    break
                os.close(descriptor)
            os.pwrite(descriptor, about.encode(errors="replace") + b"\n", 0)  # also marks it as used now
        self._held.append(descriptor)
        return folder

    def entries(self) -> list[CacheEntry]:
        """List the entries, the one that was used last first."""
        found = []
        for file in self.folder.glob(f"*/{ABOUT}"):
            with suppress(FileNotFoundError):  # another process has deleted the entry
                about = file.read_text(encoding="utf-8", errors="replace").partition("\n")[0]
                used = file.stat().st_mtime
                found.append(CacheEntry(folder=file.parent, about=about, bytes=folder_size(file.parent), used=used))
        return sorted(found, key=lambda entry: -entry.used)

    def trim(self, limit: float) -> list[CacheEntry]:
        """Delete the entries that were not used for the longest time until the others take at most `limit` bytes.

        Entries that a process is using stay. Returns those that were deleted.
        """
        total, deleted = 0.0, []
        for entry in self.entries():
            total += entry.bytes
            if total > limit and _delete(entry):
                total -= entry.bytes
                deleted.append(entry)
        return deleted


def _delete(entry: CacheEntry) -> bool:
    """Delete an entry unless a process is using it."""
    with wrap_os_errors(entry.folder), suppress(FileNotFoundError):  # another process has deleted it
        descriptor = os.open(entry.folder / ABOUT, os.O_RDWR | os.O_NOFOLLOW)  # NFS locks need a writable file
        try:
            if lock_descriptor(descriptor, blocking=False):
                remove(entry.folder)
                return True
        finally:
            os.close(descriptor)
    return False
