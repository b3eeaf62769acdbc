"""Picture files of every format and mode, damaged."""

from __future__ import annotations

import io
import random
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageCms

from raftdiff.data.images import decode_image, to_tensor

from .harness import Attempt, WrongResultError, mutate_bytes

MODES = {
    "PNG": ("1", "L", "LA", "P", "RGB", "RGBA", "I;16"),
    "JPEG": ("L", "RGB", "CMYK"),
    "WEBP": ("RGB", "RGBA"),
    "BMP": ("1", "L", "P", "RGB"),
    "TIFF": ("1", "L", "LA", "P", "RGB", "RGBA", "CMYK", "LAB", "I;16", "I", "F"),
    "GIF": ("L", "P", "RGB"),
}


def prepare(folder: Path) -> Attempt:
    """A small picture in each mode of each format, plain, with EXIF data and a color profile, and as an animation."""
    noise = np.random.default_rng(0).integers(0, 256, (12, 16, 3), dtype=np.uint8)
    image = Image.fromarray(noise)
    exif = Image.Exif()
    exif[0x0112] = 6
    profile = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    wholes: list[bytes] = []
    for form, modes in MODES.items():
        for mode in modes:
            shown = Image.fromarray(noise[:, :, 0].astype(np.uint16) * 257) if mode == "I;16" else _in(image, mode)
            more = {"save_all": True, "append_images": [shown.rotate(180)]} if form in ("GIF", "WEBP", "TIFF") else {}
            for options in ({}, {"exif": exif, "icc_profile": profile}, more):
                file = io.BytesIO()
                shown.save(file, form, **options)
                wholes.append(file.getvalue())

    def attempt(rng: random.Random, work: Path) -> None:
        data = rng.choice(wholes)
        for _ in range(rng.choice((1, 1, 3))):
            data = mutate_bytes(rng, data)
        decoded = to_tensor(decode_image("picture", data))
        if decoded.dtype != torch.uint8 or decoded.shape[0] != 3 or decoded.numel() == 0:
            raise WrongResultError(f"a picture of {tuple(decoded.shape)}")

    return attempt


def _in(image: Image.Image, mode: str) -> Image.Image:
    if mode == "LAB":
        made = ImageCms.profileToProfile(
            image, ImageCms.createProfile("sRGB"), ImageCms.createProfile("LAB"), outputMode="LAB"
        )
        assert made is not None
        return made
    return image.convert("L").convert(mode) if mode in ("LA", "I", "F") else image.convert(mode)
