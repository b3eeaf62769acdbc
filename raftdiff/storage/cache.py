"""Encoded prompts and data that later runs reuse, in the folder `.cache` beside the run folders.

An entry is a folder with a file `about`, whose first line describes its content. Each process that uses the entry
locks a file of its own in it, so no other process deletes it. When the cache grows beyond its limit, the least
recently used entries are deleted.
"""

from __future__ import annotations

import os
import secrets
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from filelock import BaseFileLock, FileLock, lock_descriptor

from .file_errors import wrap_os_errors
from .files import folder_size, remove, write_file
from .lock import is_locked

DESCRIPTION_FILE = "about"
USER_PREFIX = ".user-"  # of the lock files in an entry; Windows has no portable shared lock
MUTEX_FILE = ".lock"  # held while an entry is opened or deleted


@dataclass(frozen=True, kw_only=True)
class CacheEntry:
    """An entry of the cache, such as the encoded prompts of one model."""

    folder: Path
    description: str
    size_bytes: int
    last_used: float
    """When a run last used it, in seconds since 1970."""


class Cache:
    """The cache of the runs in a folder."""

    def __init__(self, output: str | Path):
        self.folder = Path(os.path.expanduser(output)) / ".cache"

    def open(self, name: str, description: str) -> Path:
        """Open or create an entry, and protect it from deletion while this process runs.

        For the outputs of a model, use `cache_probes.open_verified`.

        Args:
            name: a folder name that identifies everything that the content depends on.
            description: what the entry holds, in one line.

        Raises:
            StorageError: the folder cannot be created.
        """
        folder = self.folder / name
        with wrap_os_errors(folder), self._hold_mutex():
            write_file(folder / DESCRIPTION_FILE, description.encode(errors="replace") + b"\n", durable=False)
            _remove_stale_users(folder)
            # The descriptor stays open, so that the lock ends with the process.
            descriptor = os.open(
                folder / f"{USER_PREFIX}{secrets.token_hex(6)}", os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666
            )
            lock_descriptor(descriptor)
        return folder

    def entries(self) -> list[CacheEntry]:
        """List the entries, the most recently used first."""
        entries = []
        for file in self.folder.glob(f"*/{DESCRIPTION_FILE}"):
            with suppress(FileNotFoundError):  # another process has deleted the entry
                description = file.read_text(encoding="utf-8", errors="replace").partition("\n")[0]
                last_used = file.stat().st_mtime
                entries.append(
                    CacheEntry(
                        folder=file.parent,
                        description=description,
                        size_bytes=folder_size(file.parent),
                        last_used=last_used,
                    )
                )
        return sorted(entries, key=lambda entry: -entry.last_used)

    def trim(self, limit: float) -> list[CacheEntry]:
        """Delete the least recently used entries. Entries that a process is using are kept.

        Args:
            limit: the maximum total size of the remaining entries, in bytes.

        Raises:
            StorageError: an entry cannot be deleted.
        """
        total_bytes = 0
        deleted = []
        for entry in self.entries():
            total_bytes += entry.size_bytes
            if total_bytes > limit and self._delete_if_unused(entry):
                total_bytes -= entry.size_bytes
                deleted.append(entry)
        return deleted

    def _delete_if_unused(self, entry: CacheEntry) -> bool:
        """Delete an entry unless a process is using it. Return True if it was deleted."""
        with wrap_os_errors(entry.folder), self._hold_mutex():
            _remove_stale_users(entry.folder)
            if not entry.folder.exists() or any(entry.folder.glob(f"{USER_PREFIX}*")):
                return False
            remove(entry.folder)
            return True

    def _hold_mutex(self) -> BaseFileLock:
        self.folder.mkdir(parents=True, exist_ok=True)
        return FileLock(self.folder / MUTEX_FILE, preserve_lock_file=True)


def _remove_stale_users(folder: Path) -> None:
    """Delete the lock files of processes that have ended."""
    for path in list(folder.glob(f"{USER_PREFIX}*")):
        if not is_locked(path):
            path.unlink()
