"""A full disk, and corrupt files."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

CORRUPTIONS = ("flip", "truncate", "swap", "noise", "remove", "folder", "link", "pipe")


@contextmanager
def limit_file_size(size: int) -> Iterator[None]:
    """Context manager that limits the size of files to `size` bytes."""
    import resource  # Windows has none

    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def corrupt_file(rng: random.Random, path: Path, others: Sequence[Path], corruption: str) -> None:
    """Apply one of `CORRUPTIONS` to a file. "swap" gives it the content of one of `others`."""
    content = bytearray(path.read_bytes())
    if corruption == "flip" and content:
        content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
    elif corruption == "truncate":
        del content[rng.randrange(len(content) + 1) :]
    elif corruption == "swap":
        content = bytearray(rng.choice(others).read_bytes())
    elif corruption == "noise":
        content = bytearray(rng.randbytes(50))
    path.unlink()
    if corruption == "folder":
        path.mkdir()
    elif corruption == "pipe":
        os.mkfifo(path)
    elif corruption == "link":
        target = path.with_name("aside")
        target.write_bytes(content)
        path.symlink_to(target)
    elif corruption != "remove":
        path.write_bytes(content)
