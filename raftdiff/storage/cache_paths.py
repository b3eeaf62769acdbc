"""Where the caches of a user are, and how their keys identify a file."""

from __future__ import annotations

import os
from pathlib import Path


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
