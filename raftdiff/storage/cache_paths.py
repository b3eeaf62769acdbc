"""Where the caches of a user are, and how their keys identify a file."""

from __future__ import annotations

import os
from pathlib import Path


def get_cache_path(name: str) -> Path:
    """Return a path in the cache of all of a user's runs, under `$XDG_CACHE_HOME` or `~/.cache`. It is not created."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "raftdiff" / name


def describe_file(file: str | Path) -> bytes:
    """Return a file's name, size and modification time for a cache key, or empty bytes if it is missing."""
    try:
        status = os.stat(file)
    except OSError:  # such as a broken link, which is reported when the file is read
        return b""
    return f"{file}\0{status.st_size}\0{status.st_mtime_ns}\n".encode(errors="surrogateescape")
