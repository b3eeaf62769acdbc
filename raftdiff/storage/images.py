"""Encode the images of samples losslessly, and read the stored input images of prompts."""

from __future__ import annotations

import io
from collections.abc import Sequence

import numpy as np
import torch
from PIL import Image
from PIL.PngImagePlugin import PngImageFile

from raftdiff.core.types import InputImage

from .files import wrap_read_errors


def to_png(image: torch.Tensor) -> bytes:
    """Encode an image or a video as PNG.

    Args:
        image: uint8 [3, height, width], or [frames, 3, height, width], on the CPU. Frames are stacked vertically.
    """
    file = io.BytesIO()
    rows = image.movedim(-3, -1).reshape(-1, image.shape[-1], 3)
    Image.fromarray(rows.contiguous().numpy()).save(file, "PNG", compress_level=1)
    return file.getvalue()


def from_png(data: bytes, shape: Sequence[int]) -> torch.Tensor:
    """Decode the result of `to_png`. For images from elsewhere, use `raftdiff.data.images.decode_image`.

    Returns:
        A uint8 tensor of that shape.
    """
    with PngImageFile(io.BytesIO(data)) as image:  # Image.open rejects long videos as decompression bombs
        rows = torch.from_numpy(np.array(image))
    *frames, _, height, width = shape
    return rows.view(*frames, height, width, 3).movedim(-1, -3).contiguous()


def read_image_bytes(image: InputImage) -> bytes:
    """Read the file of an input image.

    Raises:
        DataError: the file cannot be read.
    """
    with wrap_read_errors(f"the input image {image.file} of a prompt"):
        return image.file.read_bytes()
