"""Write safetensors files with the default permissions, and with the same bytes for the same content."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from .files import flush, replace_atomically

if TYPE_CHECKING:
    import torch


@contextmanager
def publish_safetensors(target: Path) -> Iterator[Path]:
    """Context manager that writes a safetensors file atomically, with a sorted header.

    Yields:
        The path to write to, which replaces `target` when the block ends.

    Raises:
        StorageError: the file cannot be written.
    """
    with replace_atomically(target, size=0) as staged:
        yield staged
        sort_header(staged)
        flush(staged)


def write_safetensors(path: Path, tensors: Mapping[str, torch.Tensor], metadata: dict[str, str] | None = None) -> None:
    """Write a safetensors file with the default permissions. `save_file` makes it readable only by its owner.

    Args:
        path: the file. It is not replaced atomically, so write it in a staging folder.
        tensors: tensors by name, which share no memory with each other.
        metadata: strings for the header.
    """
    from safetensors.torch import save_file

    path.unlink(missing_ok=True)
    path.touch()
    default_mode = path.stat().st_mode
    save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, path, metadata)
    with suppress(OSError):  # some file systems have no permissions
        path.chmod(default_mode)


def sort_header(path: Path) -> None:
    """Sort the metadata of a safetensors file by name.

    safetensors writes metadata in arbitrary order; sorting makes equal adapters byte-identical.

    Args:
        path: the file. It is not rewritten atomically, so call this before publishing it.
    """
    with path.open("r+b") as file:
        length = int.from_bytes(file.read(8), "little")
        header = json.loads(file.read(length))
        if "__metadata__" in header:
            header["__metadata__"] = dict(sorted(header["__metadata__"].items()))
        # No JSON for the same values is shorter, so it fits in place and the tensors are not read.
        encoded = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
        assert len(encoded) <= length
        file.seek(8)
        file.write(encoded.ljust(length))
