"""Read the images and texts of a sample in the formats that rewards need."""

from __future__ import annotations

import numpy as np
import torch
from PIL import Image

from raftdiff.core.errors import DataError
from raftdiff.core.types import InputImage, Sample
from raftdiff.data.input_images import read_input_image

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


def get_input_images(sample: Sample, argument: str) -> tuple[InputImage, ...]:
    """Return the input images of the sample's prompt for a pipeline argument. Raises DataError if it has none."""
    if not (images := sample.prompt.input_images.get(argument)):
        raise DataError(f"the prompt {sample.prompt.text[:40]!r} has no input image `{argument}`; this reward needs it")
    return images


def get_input_pixels(sample: Sample) -> torch.Tensor:
    """Load the input image `image` of the sample's prompt as a tensor.

    Returns:
        uint8 [3, height, width].

    Raises:
        DataError: the prompt has none or several, or the file cannot be read.
    """
    images = get_input_images(sample, "image")
    if len(images) > 1:
        raise DataError(
            f"the prompt {sample.prompt.text[:40]!r} has several input images `image`; this reward needs one"
        )
    return read_input_image(images[0])


def get_text(sample: Sample) -> str:
    """Return the completion, without the prompt.

    Raises:
        DataError: the sample has no text.
    """
    if sample.text is None:
        raise DataError(f"sample {sample.id} has no text; this reward scores texts")
    return sample.text


def get_references(sample: Sample, key: str) -> list[str]:
    """Return the reference, or the list of references, in the column `key` of the sample's prompt."""
    value = get_column(sample.prompt, key)
    if value is None:
        raise DataError(f"the prompt {sample.prompt.text[:40]!r} has no column `{key}`; this reward needs it")
    if isinstance(value, list | tuple):
        return [str(reference) for reference in value]
    return [str(value)]
