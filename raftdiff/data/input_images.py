"""Input images of prompts. They stay on disk, and each is read when it is needed."""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Sequence
from pathlib import Path

import torch
from PIL import Image

from raftdiff.core.errors import DataError, short_repr, truncate
from raftdiff.core.types import InputImage, Prompt
from raftdiff.storage.cache_paths import get_cache_path
from raftdiff.storage.file_errors import wrap_read_errors
from raftdiff.storage.files import write_file
from raftdiff.storage.images import read_image_bytes

from .file_names import find_file
from .images import decode_image, read_image_size, to_tensor
from .rows import resolve_content

NUM_CHECKED_MASKS = 100  # a wrong column shows in the first ones
EDIT_IMAGE_ARGUMENTS = ("image", "mask_image", "control_image")
"""The pipeline arguments for the images that are edited, masked or used as control."""


def parse_input_images(value: object, folder: Path, where: str) -> tuple[InputImage, ...]:
    """Parse the input images in one cell of a prompt file.

    Args:
        value: the path of an image file, its bytes, the struct of Hugging Face datasets, an image in memory (PIL, or
            uint8 [3, height, width]), or a list of these. Images that are not files are written to the user's cache.
        folder: the folder that paths are relative to.
        where: the row and the column, for the error message.

    Returns:
        The images in order. Empty for None and "".

    Raises:
        DataError: the value has another type, a file is missing, or it is not an image.
    """
    value = resolve_content(value, where)
    if isinstance(value, str | None) and not value:
        return ()
    if isinstance(value, (list, tuple)):
        images: list[InputImage] = []
        for item in value:
            images.extend(parse_input_images(item, folder, where))
        return tuple(images)
    if isinstance(value, Path | str):
        file = find_file(folder, os.path.expanduser(value))
        with wrap_read_errors(f"{where}: {file}"):
            return (_make_input_image(file.read_bytes(), file, where),)
    if isinstance(value, bytes | Image.Image | torch.Tensor):
        return (store_input_image(value, get_cache_path("input_images"), where),)
    raise DataError(f"{where}: {short_repr(value)} is not an image; give the path of an image file")


def store_input_image(
    image: bytes | Image.Image | torch.Tensor, folder: Path, where: str = "input image"
) -> InputImage:
    """Write an image to a folder under the SHA-256 of its content, unless it is there already.

    Args:
        image: the content of an image file, a PIL image, or uint8 [3, height, width].
        folder: the folder to write to.
        where: the origin of the image, for the error message.

    Raises:
        DataError: the bytes are not an image.
        StorageError: the file cannot be written.
    """
    if isinstance(image, Image.Image):
        image = to_tensor(image)
    data = image if isinstance(image, bytes) else _encode_for_hashing(image)
    stored = _make_input_image(data, folder / hashlib.sha256(data).hexdigest(), where)
    if not stored.file.exists():
        write_file(stored.file, data)
    return stored


def _encode_for_hashing(image: torch.Tensor) -> bytes:
    """Encode an image as PNG. The ids and seeds of prompts depend on these bytes, so they must not follow `to_png`."""
    file = io.BytesIO()
    Image.fromarray(image.permute(1, 2, 0).contiguous().numpy()).save(file, "PNG", compress_level=1)
    return file.getvalue()


def list_input_images(prompt: Prompt) -> list[InputImage]:
    """List the input images of a prompt, for all pipeline arguments."""
    return [image for images in prompt.input_images.values() for image in images]


def read_input_image(image: InputImage) -> torch.Tensor:
    """Read an input image as a tensor.

    Returns:
        uint8 [3, height, width].

    Raises:
        DataError: the file is missing or corrupt.
    """
    return to_tensor(open_input_image(image))


def open_input_image(image: InputImage) -> Image.Image:
    """Read an input image as a PIL image of mode RGB.

    Raises:
        DataError: the file is missing or corrupt.
    """
    return decode_image(str(image.file), read_image_bytes(image))


def _make_input_image(data: bytes, file: Path, where: str) -> InputImage:
    return InputImage(file=file, sha256=hashlib.sha256(data).hexdigest(), size=read_image_size(where, data))


def check_input_images(
    prompts: Sequence[Prompt], accepted: Sequence[str], required: Sequence[str], pipeline_name: str
) -> None:
    """Raise DataError unless the prompts have the `required` input images, only `accepted` ones, and usable masks."""
    for index, prompt in enumerate(prompts):
        _check_image_arguments(prompt, accepted, required, pipeline_name)
        _check_inpainting_mask(prompt, check_content=index < NUM_CHECKED_MASKS)


def _check_image_arguments(
    prompt: Prompt, accepted: Sequence[str], required: Sequence[str], pipeline_name: str
) -> None:
    """Raise DataError if the prompt lacks a required input image, or has one that the pipeline does not take."""
    for name in required:
        if name not in prompt.input_images:
            raise DataError(
                f"the prompt {truncate(prompt.text)!r} has no `{name}`, which {pipeline_name} requires: add a column "
                f"`{name}` with the path of an image file"
            )
    for name in prompt.input_images:
        if name not in accepted:
            accepted_names = ", ".join(accepted) or "no input images"
            raise DataError(
                f"the prompt {truncate(prompt.text)!r} has an input image `{name}`, but {pipeline_name} takes "
                f"{accepted_names}"
            )


def _check_inpainting_mask(prompt: Prompt, *, check_content: bool) -> None:
    """Check the size of the prompt's mask, if it has one, and with `check_content` also its pixels."""
    if "image" not in prompt.input_images or "mask_image" not in prompt.input_images:
        return
    image = prompt.input_images["image"][0]
    mask = prompt.input_images["mask_image"][0]
    if image.size != mask.size:
        image_height, image_width = image.size
        mask_height, mask_width = mask.size
        raise DataError(
            f"the prompt {truncate(prompt.text)!r}: its image has {image_width}x{image_height} pixels and its mask "
            f"{mask_width}x{mask_height}; give them the same size"
        )
    if check_content and not read_input_image(mask).any():
        raise DataError(f"{mask.file}: the mask is black everywhere, but white marks what to paint: invert it")
