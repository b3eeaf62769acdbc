"""Decode images to 8-bit sRGB, and resize and crop them to the sizes that a model generates.

Bit depth, transparency, color profile and EXIF orientation are handled as an image viewer handles them.
"""

from __future__ import annotations

import io
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageCms, ImageFile, ImageOps, UnidentifiedImageError

from raftdiff.core.errors import DataError, truncate

MAX_PIXELS = 64_000_000  # larger images are rejected before they are decoded
FORMATS = ("PNG", "JPEG", "WEBP", "AVIF", "JPEG2000", "BMP", "TIFF", "GIF")
IMAGE_EXTENSIONS = tuple(extension for extension, name in Image.registered_extensions().items() if name in FORMATS)
WHITE = (255, 255, 255)
BITS_PER_SAMPLE = 258  # TIFF tag, 12 or 16
END_MARKERS = {"PNG": b"IEND\xaeB`\x82", "JPEG": b"\xff\xd9", "JPEG2000": b"\xff\xd9", "GIF": b";"}
ORIENTATION = 0x0112  # EXIF tag; from 5 on, width and height are swapped
SRGB = ImageCms.createProfile("sRGB")

Color = tuple[int, int, int]
Size = tuple[int, int]
"""Height and width in pixels."""


@dataclass(frozen=True, kw_only=True)
class CroppedImage:
    """An image after `resize_and_crop`."""

    pixels: torch.Tensor
    """uint8 [3, height, width]."""
    original_size: Size
    """Its size before it was scaled."""


def decode_image(where: str, source: bytes | Path, background: Color = WHITE) -> Image.Image:
    """Decode an image file and convert it with `to_rgb`. Animations are reduced to their first frame.

    Args:
        where: the file or row, for the error message.
        source: the content of the file, or its path.
        background: the RGB color of transparent areas, 0 to 255.

    Raises:
        DataError: the file is not an image, has more than `MAX_PIXELS`, or has gray values in an unknown range.
    """
    with open_image(where, source) as image:
        return to_rgb(image, background)


@contextmanager
def open_image(where: str, source: bytes | Path) -> Iterator[ImageFile.ImageFile]:
    """Context manager that opens an image file without decoding its pixels. `where` names it in errors.

    Yields:
        The image, in its original mode and orientation.

    Raises:
        DataError: the file is not an image or has more than `MAX_PIXELS`, or the block raised an exception.
    """
    try:
        with (
            source.open("rb") if isinstance(source, Path) else io.BytesIO(source) as file,
            Image.open(file, formats=FORMATS) as image,
        ):
            if image.width * image.height > MAX_PIXELS:
                raise DataError(
                    f"{image.width}x{image.height} pixels are too many (at most {MAX_PIXELS}); scale it down"
                )
            yield image
    except DataError as error:
        raise DataError(f"{where}: {error}") from None
    except (Image.DecompressionBombError, Image.DecompressionBombWarning):  # Pillow's limits are above ours
        raise DataError(f"{where}: the image has too many pixels (at most {MAX_PIXELS}); scale it down") from None
    except Exception as error:  # Pillow raises almost any exception for a corrupt file
        reason = truncate(str(error)) or type(error).__name__
        if isinstance(error, UnidentifiedImageError):
            reason = f"it is not in one of the formats {', '.join(FORMATS)}, or it is corrupt"
        raise DataError(f"{where}: the image cannot be read: {reason}; save it again as PNG or JPEG") from None


def read_image_size(where: str, source: bytes | Path) -> tuple[int, int]:
    """Read the size of an image. Its pixels are decoded only if the file may be truncated.

    `where` names the file or row in errors.

    Returns:
        The height and width in pixels, after EXIF rotation.

    Raises:
        DataError: as in `decode_image`, except for corruption in the middle of the file.
    """
    with open_image(where, source) as image:
        width, height = image.size
        if not _is_complete(image):
            image.load()
        is_transposed = image.getexif().get(ORIENTATION, 1) >= 5
        return (width, height) if is_transposed else (height, width)


def _is_complete(image: ImageFile.ImageFile) -> bool:
    """Return True if the file is known not to be truncated."""
    end = END_MARKERS.get(str(image.format))
    if end is None or image.fp is None:
        return image.format in ("WEBP", "AVIF")  # Pillow checks these when it opens them
    position = image.fp.tell()
    image.fp.seek(-len(end), io.SEEK_END)
    last = image.fp.read()
    image.fp.seek(position)
    return last == end


def to_tensor(image: Image.Image) -> torch.Tensor:
    """Convert an image of any mode to a tensor, through `to_rgb`.

    Returns:
        uint8 [3, height, width].

    Raises:
        DataError: as in `to_rgb`.
    """
    pixels = np.array(to_rgb(image))
    return torch.from_numpy(pixels).permute(2, 0, 1).contiguous()


def to_rgb(image: Image.Image, background: Color = WHITE) -> Image.Image:
    """Convert an image of any mode to mode RGB.

    16-bit and float gray values are scaled to 255. Colors are converted from the image's color profile to sRGB.
    Transparent areas show `background`. The EXIF orientation is applied.

    White is 65535 in the 16-bit modes (4095 in 12-bit TIFF files). In the modes I and F it is the smallest of 1 (only
    F), 255 and 65535 that no value exceeds.

    Args:
        image: an image of any mode.
        background: the RGB color of transparent areas, 0 to 255.

    Returns:
        A new image of mode RGB, without metadata.

    Raises:
        DataError: a value in mode I or F is negative, above 65535 or not finite.
    """
    is_12_bit = getattr(image, "tag_v2", {}).get(BITS_PER_SAMPLE) == (12,)
    image = ImageOps.exif_transpose(image)
    colors, alpha = _split_alpha(image, white=4095 if is_12_bit else 65535)
    colors = _to_srgb(colors, image.info.get("icc_profile"))
    if alpha is not None:
        colors = Image.composite(colors, Image.new("RGB", colors.size, background), alpha)
    colors.info.clear()  # so that the profile and transparency are not applied twice
    return colors


def _split_alpha(image: Image.Image, white: int) -> tuple[Image.Image, Image.Image | None]:
    """Split an image into its colors (mode L, RGB or CMYK) and its alpha channel (mode L, or None if opaque).

    `white` is the value of white in the 16-bit modes.
    """
    if image.mode in ("I", "F") or image.mode.startswith("I;16"):
        values = np.asarray(image)
        transparent = image.info.get("transparency")  # a gray value
        alpha = None if transparent is None else Image.fromarray(np.uint8(255) * (values != transparent))
        if not image.mode.startswith("I;16"):
            white = _infer_white_level(values)
        gray = np.rint(values * (255 / white)).clip(0, 255)
        return Image.fromarray(gray.astype(np.uint8)), alpha
    if not image.has_transparency_data:
        colors = image if image.mode in ("L", "CMYK") else image.convert("RGB")
        return colors, None
    if image.mode == "La":  # Pillow can convert it only to LA
        image = image.convert("LA")
    rgba = image.convert("RGBA")
    colors = image.convert("L") if image.mode in ("L", "LA") else rgba.convert("RGB")
    return colors, rgba.getchannel("A")


def _infer_white_level(values: np.ndarray) -> int:
    """Guess the value of white from the gray values, for modes that do not define it."""
    low = values.min()
    high = values.max()
    if not (low >= 0 and high <= 65535):  # also rejects NaN
        raise DataError(f"gray values from {low:g} to {high:g}; save the image with 8 or 16 bits")
    whites = (1, 255, 65535) if values.dtype.kind == "f" else (255, 65535)
    return next(white for white in whites if high <= white)


def _to_srgb(image: Image.Image, icc_profile: bytes | None) -> Image.Image:
    """Convert an image to mode RGB in sRGB, with its color profile if that matches the mode."""
    if icc_profile:
        try:
            profile = ImageCms.ImageCmsProfile(io.BytesIO(icc_profile))
            mode = {"RGB ": "RGB", "GRAY": "L", "CMYK": "CMYK"}.get(profile.profile.xcolor_space)
            matches_mode = image.mode == mode or (image.mode, mode) == ("L", "RGB")
            # Converting from sRGB would only add rounding errors.
            if matches_mode and "sRGB" not in (profile.profile.profile_description or ""):
                intent = ImageCms.Intent(ImageCms.getDefaultIntent(profile))
                image = image.convert(mode)
                image = ImageCms.profileToProfile(image, profile, SRGB, intent, outputMode="RGB") or image
        except (ImageCms.PyCMSError, OSError, ValueError):
            pass  # browsers ignore a corrupt profile too
    return image.convert("RGB")


# -- sizes -------------------------------------------------------------------------------------------------------------


def make_aspect_ratio_buckets(size: Size) -> list[Size]:
    """Make buckets with aspect ratios from 1:4 to 4:1 and about the same number of pixels.

    Sides are multiples of 64, as in SDXL's training (arXiv 2307.01952, appendix I), or of a smaller multiple of 8 if a
    side of `size` is below 256.

    Returns:
        Distinct sizes: `size`, then the others from the widest to the tallest.
    """
    height, width = size
    area = height * width
    step = min(64, height // 4, width // 4)
    step = max(8, step // 8 * 8)
    landscape = []
    for short_side in range(step, math.isqrt(area) + 1, step):
        long_side = area // short_side // step * step
        if long_side <= 4 * short_side:
            landscape.append((short_side, long_side))
    portrait = [(long_side, short_side) for short_side, long_side in reversed(landscape)]
    return list(dict.fromkeys([size, *landscape, *portrait]))


def find_closest_bucket(size: Size, sizes: Sequence[Size]) -> Size:
    """Return the bucket whose aspect ratio is closest to an image's on a log scale; the first in a tie."""
    return sort_buckets(size, sizes)[0]


def sort_buckets(size: Size, sizes: Sequence[Size]) -> list[Size]:
    """Sort buckets by how close their aspect ratios are to that of an image."""
    ratio = size[0] / size[1]
    return sorted(sizes, key=lambda bucket: abs(math.log(bucket[0] / bucket[1] / ratio)))


def compute_cropped_fraction(size: Size, bucket: Size) -> float:
    """Return the fraction of an image that `resize_and_crop` removes."""
    ratio = size[0] * bucket[1] / (size[1] * bucket[0])
    return 1 - min(ratio, 1 / ratio)


def resize_and_crop(image: Image.Image, size: Size) -> torch.Tensor:
    """Resize an image to cover a size (bicubic), and center-crop it.

    Args:
        image: an image from `decode_image`.
        size: the height and width of the result.

    Returns:
        uint8 [3, height, width].
    """
    height, width = size
    return to_tensor(ImageOps.fit(image, (width, height), Image.Resampling.BICUBIC))


def compute_crop_offset(original_size: Size, size: Size) -> tuple[int, int]:
    """Compute how much `resize_and_crop` removes at the top and at the left.

    Returns:
        The top and left of the crop, in pixels of the scaled image.
    """
    original_height, original_width = original_size
    height, width = size
    scale = max(height / original_height, width / original_width)
    top = round((scale * original_height - height) / 2)
    left = round((scale * original_width - width) / 2)
    return top, left
