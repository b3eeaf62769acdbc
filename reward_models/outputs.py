"""The image or text of a sample in the forms that scorers need."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from PIL import Image

from raftdiff.core.errors import DataError
from raftdiff.core.types import Sample
from raftdiff.data.images import to_tensor as to_pixels
from raftdiff.data.input_images import open_input_image


def get_pixels(sample: Sample) -> torch.Tensor:
    """Return the image as uint8 [3, height, width].

    Raises:
        DataError: the sample has no image.
    """
    if sample.image is None:
        raise DataError(f"sample {sample.id} has no image; this reward judges images")
    if sample.image.dim() > 3:
        raise DataError(f"sample {sample.id} is a video; this reward judges images")
    return sample.image


def to_array(sample: Sample) -> np.ndarray:
    """Return the image as uint8 [height, width, 3]."""
    return get_pixels(sample).permute(1, 2, 0).contiguous().numpy()


def to_pil(sample: Sample) -> Image.Image:
    """Return the image in mode RGB."""
    return Image.fromarray(to_array(sample))


def get_input_images(sample: Sample, arguments: Sequence[str]) -> list[Image.Image]:
    """Return the pictures that the prompt gives to these arguments of the pipeline, in mode RGB.

    Raises:
        DataError: the prompt has no picture for an argument, or its file cannot be read.
    """
    if missing := next((name for name in arguments if not sample.prompt.input_images.get(name)), None):
        raise DataError(f"the prompt {sample.prompt.text[:40]!r} has no picture `{missing}`, which this reward needs")
    pictures = [picture for name in arguments for picture in sample.prompt.input_images[name]]
    return [open_input_image(picture) for picture in pictures]


def get_input_pixels(sample: Sample, argument: str = "image") -> torch.Tensor:
    """Return the picture that the prompt gives to an argument of the pipeline, uint8 [3, height, width].

    Raises:
        DataError: the prompt has no picture, or several, for this argument.
    """
    [picture, *others] = get_input_images(sample, [argument])
    if others:
        raise DataError(
            f"the prompt {sample.prompt.text[:40]!r} has several pictures `{argument}`; this reward needs one"
        )
    return to_pixels(picture)


def get_text(sample: Sample) -> str:
    """Return what the model wrote, without the prompt.

    Raises:
        DataError: the sample has no text.
    """
    if sample.text is None:
        raise DataError(f"sample {sample.id} has no text; this reward judges texts")
    return sample.text


def get_references(sample: Sample, key: str) -> list[str]:
    """Return the text, or the texts, in a column of the sample's prompt.

    Raises:
        DataError: the prompt has no such column.
    """
    found = sample.prompt.metadata.get(key)
    if found is None:
        has = ", ".join(sorted(sample.prompt.metadata)) or "nothing"
        raise DataError(
            f"the prompt {sample.prompt.text[:40]!r} has no {key!r} (it has {has}); set `key` to the column of the"
            " prompt file that contains the answer"
        )
    return [str(answer) for answer in (found if isinstance(found, list | tuple) else [found])]
