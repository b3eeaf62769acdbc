"""Hold out images so that their near copies are not trained on."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from PIL import Image

THUMBNAIL_SIZE = 8  # pixels; so coarse that a slight crop hardly changes it
MIN_CORRELATION = 0.95  # of the thumbnails of near copies


def make_thumbnail(image: Image.Image) -> bytes:
    """Return the pixels of a tiny version of an RGB image, by which `choose_held_out_images` compares it."""
    return image.resize((THUMBNAIL_SIZE, THUMBNAIL_SIZE), Image.Resampling.BILINEAR).tobytes()


def choose_held_out_images(thumbnails: Sequence[bytes], count: int) -> set[int]:
    """Choose the first images to hold out, each with all its near copies.

    Near copies are resized, recompressed, brightened, mirrored or slightly cropped versions of an image.

    Args:
        thumbnails: the result of `make_thumbnail` for each image, in a random order.
        count: how many to hold out: at least one, and not all.

    Returns:
        The indices of at most `count` images. If each image has too many copies for that, those of the smallest group
        of copies, and if all images are one such group, the first `count`.
    """
    pixels_NHWC = np.frombuffer(b"".join(thumbnails), np.uint8).reshape(-1, THUMBNAIL_SIZE, THUMBNAIL_SIZE, 3)
    _, same_pixels_N = np.unique(pixels_NHWC, axis=0, return_inverse=True)  # plain colors have no correlation
    feature_ND = _normalize(pixels_NHWC)
    mirrored_ND = _normalize(pixels_NHWC[:, :, ::-1])
    is_free_N = np.ones(len(thumbnails), dtype=bool)

    def take_copies(first: int) -> list[int]:
        group = [first]
        is_free_N[first] = False
        for index in group:  # it grows, so that copies of copies are found too
            correlation_N = np.maximum(feature_ND @ feature_ND[index], feature_ND @ mirrored_ND[index])
            is_copy_N = (correlation_N >= MIN_CORRELATION) | (same_pixels_N.ravel() == same_pixels_N.flat[index])
            copies = np.flatnonzero(is_copy_N & is_free_N)
            is_free_N[copies] = False
            group += copies.tolist()
        return group

    held_out: set[int] = set()
    skipped = []
    for first in range(len(thumbnails)):
        if is_free_N[first] and len(held_out) < count:
            group = take_copies(first)
            if len(held_out) + len(group) <= count:
                held_out.update(group)
            else:
                skipped.append(group)
    if held_out:
        return held_out
    return set(min(skipped, key=len) if len(skipped) > 1 else range(count))


def _normalize(pixels_NHWC: np.ndarray) -> np.ndarray:
    """Return unit vectors without the mean color of each image, float32 [N, D]."""
    centered_NHWC = pixels_NHWC - pixels_NHWC.mean(axis=(1, 2), keepdims=True, dtype=np.float32)
    centered_ND = centered_NHWC.reshape(len(pixels_NHWC), -1)
    return np.asarray(centered_ND / np.linalg.norm(centered_ND, axis=1, keepdims=True).clip(min=1e-6))
