"""A lock that lets only one process write to a run folder."""

from __future__ import annotations

import json
import os
import socket
import stat
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from threading import Lock

from filelock import FileLock, Timeout, lock_descriptor, unlock_descriptor

from raftdiff.config.run_commands import format_resume
from raftdiff.core.errors import DISK_FULL_ERRNOS, RunLockedError, StorageError
from raftdiff.core.layout import RunPaths

from .file_errors import make_write_error
from .files import make_folder

ACQUIRE_TIMEOUT_S = 0.5  # `is_locked` holds the lock for a moment
_probing = Lock()


class RunLock:
    """Locks a run folder while a process writes to it: `with RunLock(run_folder): ...`.

    This is a kernel lock on `<run>/lock`, so it ends with the process, even if that is killed. The file's content only
    serves the error message. If the file system supports it, the folder itself is locked too, so deleting the file does
    not let another process in.

    Args:
        run_folder: the folder to lock. It is created if it does not exist.

    Raises:
        RunLockedError: on entering, another process holds the lock. The message names that process.
    """

    def __init__(self, run_folder: Path) -> None:
        self.path = RunPaths(run_folder).lock
        self._lock = FileLock(
            self.path,
            timeout=ACQUIRE_TIMEOUT_S,
            thread_local=False,
            preserve_lock_file=True,
            on_acquired=self._write_owner,
        )
        self._folder_descriptor: int | None = None

    def __enter__(self) -> RunLock:
        try:
            make_folder(self.path.parent)
            self._lock.acquire()
        except Timeout as error:
            raise RunLockedError(
                f"{self.path.parent} is in use by {_read_owner(self.path)}; wait for it, stop it, or choose another "
                "run folder"
            ) from error
        except StorageError:
            raise
        except OSError as error:
            if error.errno in DISK_FULL_ERRNOS:
                raise make_write_error(self.path, 0, error) from error
            if os.path.islink(self.path):  # Path.is_symlink raises if the path is too long
                raise StorageError(f"{self.path} is a symbolic link: remove it and try again") from error
            raise StorageError(f"cannot lock {self.path}: {error.strerror}; choose another run folder") from error
        with suppress(OSError):  # some file systems lock only files; Windows too, but it cannot delete a locked one
            self._folder_descriptor = os.open(self.path.parent, os.O_RDONLY)
            if not lock_descriptor(self._folder_descriptor, blocking=False):
                self.__exit__()
                raise RunLockedError(
                    f"{self.path.parent} is in use by another process, though its lock was removed; wait for it, stop "
                    "it, or choose another run folder"
                )
        return self

    def check(self) -> None:
        """Check that the lock is still held.

        Raises:
            RunLockedError: the lock file was deleted or replaced, so another process may be writing to the folder.
        """
        try:
            is_same_file = os.path.samestat(os.stat(self.path, follow_symlinks=False), self._lock_file_stat)
        except OSError:
            is_same_file = False
        if not is_same_file:
            raise RunLockedError(
                f"{self.path} was removed or replaced during this run, so another process may write there. This run "
                f"stops; make sure that no other is active, then run `{format_resume(self.path.parent)}`"
            )

    def _write_owner(self, descriptor: int) -> None:
        self._lock_file_stat = os.fstat(descriptor)
        if not stat.S_ISREG(self._lock_file_stat.st_mode) or self._lock_file_stat.st_nlink > 1:
            raise StorageError(f"{self.path} has hard links or is not a regular file: remove it and try again")
        since = datetime.now().astimezone().isoformat(timespec="seconds")
        owner = {"pid": os.getpid(), "host": socket.gethostname(), "since": since}
        os.ftruncate(descriptor, 0)
        os.lseek(descriptor, 0, os.SEEK_SET)
        os.write(descriptor, b" " + json.dumps(owner).encode())  # on Windows, others cannot read the locked first byte

    def __exit__(self, *_: object) -> None:
        if self._folder_descriptor is not None:
            with suppress(OSError):  # after closing alone, forked children would still hold it
                unlock_descriptor(self._folder_descriptor)
            os.close(self._folder_descriptor)
            self._folder_descriptor = None
        self._lock.release()


def is_locked(path: Path) -> bool:
    """Return whether any process holds the lock on a file. If none does, this holds it for a moment."""
    if not path.is_file():
        return False
    with _probing, suppress(OSError), path.open("r+b") as file:  # NFS locks need a writable file
        if not lock_descriptor(file.fileno(), blocking=False):
            return True
        unlock_descriptor(file.fileno())
    return False


def _read_owner(path: Path) -> str:
    try:
        with path.open("rb", buffering=0) as file:
            file.seek(1)
            owner = json.loads(file.read())
        return f"process {owner['pid']} on {owner['host']} since {owner['since']}"
    except (OSError, ValueError, KeyError, TypeError, RecursionError):  # the owner has not written its name yet
        return "another process"
