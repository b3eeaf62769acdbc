"""Encode the images of samples losslessly, and read the stored input images of prompts."""

from __future__ import annotations

import io
import struct
import zlib
from collections.abc import Sequence

import numpy as np
import torch
from PIL.PngImagePlugin import PngImageFile, putchunk

from raftdiff.core.types import InputImage

from .file_errors import wrap_read_errors

PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"
UP_FILTER = 2  # a row is stored as its difference from the row above


def to_png(image: torch.Tensor) -> bytes:
    """Encode an image as PNG.

    Pillow tries five filters on each row, and cannot be told to use one. With one, encoding takes a third of the time
    and decoding half, and the file is about as small.

    Args:
        image: uint8 [3, height, width], on the CPU.
    """
    width = image.shape[-1]
    rows = np.stack(list(image.numpy()), axis=-1).reshape(-1, 3 * width)
    filtered = np.empty((len(rows), 1 + 3 * width), np.uint8)
    filtered[:, 0] = UP_FILTER
    filtered[0, 1:] = rows[0]
    np.subtract(rows[1:], rows[:-1], out=filtered[1:, 1:])
    compressor = zlib.compressobj(level=1, memLevel=9, strategy=zlib.Z_RLE)

    file = io.BytesIO()
    file.write(PNG_SIGNATURE)
    putchunk(file, b"IHDR", struct.pack(">IIBBBBB", width, len(rows), 8, 2, 0, 0, 0))  # 8-bit RGB, not interlaced
    putchunk(file, b"IDAT", compressor.compress(filtered.data), compressor.flush())
    putchunk(file, b"IEND")
    return file.getvalue()


def from_png(data: bytes, shape: Sequence[int]) -> torch.Tensor:
    """Decode the result of `to_png`. For images from elsewhere, use `raftdiff.data.images.decode_image`."""
    with PngImageFile(io.BytesIO(data)) as image:
        rows = np.asarray(image)
    _, height, width = shape
    # NumPy transposes, because torch would start a pool of threads in each thread that decodes.
    return torch.from_numpy(rows.reshape(height, width, 3).transpose(2, 0, 1).copy())


def read_image_bytes(image: InputImage) -> bytes:
    """Read the file of an input image.

    Raises:
        DataError: the file cannot be read.
    """
    with wrap_read_errors(f"the input image {image.file} of a prompt"):
        return image.file.read_bytes()
