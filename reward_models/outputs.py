"""Read the images and texts of a sample in the formats that rewards need."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from PIL import Image

from raftdiff.core.errors import DataError
from raftdiff.core.types import InputImage, Sample
from raftdiff.data.images import to_tensor as to_pixels
from raftdiff.data.input_images import open_input_image

from .requirements import get_column


def get_pixels(sample: Sample) -> torch.Tensor:
    """Return the generated image as a tensor.

    Returns:
        uint8 [3, height, width].

    Raises:
        DataError: the sample has no image.
    """
    if sample.image is None:
        raise DataError(f"sample {sample.id} has no image; this reward scores images")
    return sample.image


def to_array(sample: Sample) -> np.ndarray:
    """Return the generated image as a NumPy array, uint8 [height, width, 3]. See `get_pixels`."""
    return get_pixels(sample).permute(1, 2, 0).contiguous().numpy()


def to_pil(sample: Sample) -> Image.Image:
    """Return the generated image as a PIL image in RGB mode. See `get_pixels`."""
    return Image.fromarray(to_array(sample))


def get_input_images(sample: Sample, arguments: Sequence[str]) -> list[Image.Image]:
    """Load the input images of the sample's prompt.

    Raises:
        DataError: the prompt has no image for an argument, or a file cannot be read.
    """
    prompt = sample.prompt
    input_images: list[InputImage] = []
    for name in arguments:
        if not prompt.input_images.get(name):
            raise DataError(f"the prompt {prompt.text[:40]!r} has no input image `{name}`, which this reward needs")
        input_images.extend(prompt.input_images[name])
    return [open_input_image(input_image) for input_image in input_images]


def get_input_pixels(sample: Sample) -> torch.Tensor:
    """Load the input image `image` of the sample's prompt as a tensor.

    Returns:
        uint8 [3, height, width].

    Raises:
        DataError: the prompt does not have exactly one.
    """
    images = get_input_images(sample, ["image"])
    if len(images) > 1:
        raise DataError(
            f"the prompt {sample.prompt.text[:40]!r} has several input images `image`; this reward needs one"
        )
    return to_pixels(images[0])


def get_text(sample: Sample) -> str:
    """Return the completion, without the prompt.

    Raises:
        DataError: the sample has no text.
    """
    if sample.text is None:
        raise DataError(f"sample {sample.id} has no text; this reward scores texts")
    return sample.text


def get_references(sample: Sample, key: str) -> list[str]:
    """Return the reference texts of the sample's prompt.

    Args:
        sample: any sample.
        key: the column of the prompt file that contains a reference or a list of references.

    Raises:
        DataError: the prompt has no such column.
    """
    value = get_column(sample.prompt, key)
    if value is None:
        columns = ", ".join(sorted(sample.prompt.metadata)) or "nothing"
        raise DataError(
            f"the prompt {sample.prompt.text[:40]!r} has no {key!r} (it has {columns}); set `key` to the column of the"
            " prompt file that contains the answer"
        )
    if isinstance(value, list | tuple):
        return [str(reference) for reference in value]
    return [str(value)]
