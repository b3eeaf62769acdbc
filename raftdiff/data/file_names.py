"""Find files whose names were written on another system."""

from __future__ import annotations

import os
import re
from functools import lru_cache
from pathlib import Path

from .values import compose_accents


def normalize_filename(name: str) -> str:
    """Remove the differences that Windows and macOS ignore in file names.

    Returns:
        The name in Unicode form NFC, case-folded, without surrounding spaces, and with plain spaces for no-break ones.
    """
    return compose_accents(name).casefold().replace("\xa0", " ").strip()


def find_file(folder: Path, name: str) -> Path:
    """Find a file whose name may have been written on Windows or macOS.

    Args:
        folder: the folder that `name` is relative to.
        name: the path. If it does not exist, backslashes count as separators, and each component may match a single
            entry after `normalize_filename`.

    Returns:
        The matching path, or `folder / name` if there is none.
    """
    exact = folder / name
    if exact.exists():
        return exact
    path = folder
    for component in re.split(r"[\\/]", name):
        index = _index_folder(path, path.stat().st_mtime_ns) if path.is_dir() else {}
        matches = index.get(normalize_filename(component), [])
        path /= matches[0] if len(matches) == 1 else component
    return path if path.exists() else exact


@lru_cache(maxsize=16)
def _index_folder(folder: Path, mtime_ns: int) -> dict[str, list[str]]:
    """Group the names in a folder by their normalized form. `mtime_ns` only invalidates the cache."""
    names: dict[str, list[str]] = {}
    for name in os.listdir(folder):
        names.setdefault(normalize_filename(name), []).append(name)
    return names
