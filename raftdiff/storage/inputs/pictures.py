"""The pictures that prompts bring. They stay on disk: a prompt has their files, and each is read when it is needed."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

import torch
from PIL import Image

from raftdiff.core.errors import DataError, shown
from raftdiff.core.types import Picture, Prompt
from raftdiff.storage.files import user_cache, write_file
from raftdiff.storage.shared import bring

from .images import decode, measure, pixels, to_png
from .rows import content, find_file, reading

TO_EDIT = ("image", "mask_image", "control_image")
"""The arguments by which pipelines take the pictures that an image is made from."""


def to_pictures(value: object, folder: Path, where: str) -> tuple[Picture, ...]:
    """The pictures that a row of a prompt file has in a column.

    Args:
        value: the path of an image file, its bytes, the struct of Hugging Face datasets, an image in memory (PIL, or
            uint8 [3, height, width]), or a list of these. What is not a file is written to the user's cache. Empty
            values are no pictures.
        folder: what paths are relative to.
        where: the row and the column, for the error message.

    Raises:
        DataError: it is none of these, a file is missing, or it is not an image.
    """
    value = content(value, where)
    if isinstance(value, str | None) and not value:
        return ()
    if isinstance(value, (list, tuple)):
        return tuple(picture for item in value for picture in to_pictures(item, folder, where))
    if isinstance(value, Path | str):
        file = find_file(folder, os.path.expanduser(value))
        with reading(f"{where}: {file}"):
            return (_describe(file.read_bytes(), file, where),)
    if isinstance(value, bytes | Image.Image | torch.Tensor):
        return (keep_picture(value, user_cache("pictures"), where),)
    raise DataError(f"{where}: {shown(value)} is not a picture; give the path of an image file")


def keep_picture(picture: bytes | Image.Image | torch.Tensor, folder: Path, where: str = "picture") -> Picture:
    """Write a picture to a folder, under the hash of its content. A picture that is there already is not written again.

    Args:
        picture: the content of an image file, a PIL image, or pixels, uint8 [3, height, width].
        where: what brings it, for the error message.

    Raises:
        DataError: the bytes are not an image.
        StorageError: the file cannot be written.
    """
    if isinstance(picture, Image.Image):
        picture = pixels(picture)
    data = picture if isinstance(picture, bytes) else to_png(picture)
    kept = _describe(data, folder / hashlib.sha256(data).hexdigest(), where)
    if not kept.file.exists():
        write_file(kept.file, data)
    return kept


def pictures_of(prompt: Prompt) -> list[Picture]:
    """List the pictures of a prompt, whichever argument takes them."""
    return [picture for pictures in prompt.pictures.values() for picture in pictures]


def read_picture(picture: Picture) -> torch.Tensor:
    """Read the pixels of a picture, uint8 [3, height, width].

    Raises:
        DataError: the file is missing or damaged.
    """
    return pixels(open_picture(picture))


def open_picture(picture: Picture) -> Image.Image:
    """Read a picture as an image of mode RGB. Raises DataError as `read_picture` does."""
    return decode(str(picture.file), read_content(picture))


def read_content(picture: Picture) -> bytes:
    """The content of the file. Raises DataError if it is missing."""
    bring(picture.file, picture.address)
    with reading(f"the picture {picture.file} of a prompt"):
        return picture.file.read_bytes()


def check_mask(picture: Picture) -> None:
    """Raise DataError if a mask is black everywhere: only what is white is painted."""
    if not read_picture(picture).any():
        raise DataError(f"{picture.file}: the mask is black everywhere, but white marks what to paint: invert it")


def _describe(data: bytes, file: Path, where: str) -> Picture:
    return Picture(file=file, sha256=hashlib.sha256(data).hexdigest(), size=measure(where, data))
