"""Images for reports: grids, and images embedded in a page."""

from __future__ import annotations

import base64
import io
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache

import torch
from PIL import Image, ImageOps

from raftdiff.core.types import Prompt, Sample, SampleLocation
from raftdiff.data.images import to_tensor
from raftdiff.data.input_images import list_input_images, open_input_image
from raftdiff.storage.cache_paths import describe_file
from raftdiff.storage.sample_shards import read_tensors

SMALL_SIDE = 128  # images up to this size are embedded as PNG and upscaled without smoothing
MAX_SIDE = 512  # larger images are scaled down to this size
MAX_GRID_SIDE = 2048  # pixels: the longer side of `make_pair_grid`
MAX_CACHED_VIEWS = 256  # several reports' worth, of about 50 kB each


def make_image_grid(images: Sequence[torch.Tensor], columns: int, *, scale: int = 1, gap: int = 2) -> Image.Image:
    """Arrange images in a grid on white. Smaller images are centered in their cells.

    Args:
        images: at least one image, uint8 [3, H, W] on the CPU, in row-major order.
        columns: the maximum number of columns.
        scale: the factor for nearest-neighbor upscaling.
        gap: pixels between images, before scaling.
    """
    # torchvision has `make_grid`, but takes as long to import as torch.
    cell_height = max(image.shape[1] for image in images)
    cell_width = max(image.shape[2] for image in images)
    columns = min(columns, len(images))
    rows = math.ceil(len(images) / columns)
    grid = Image.new("RGB", (columns * (cell_width + gap) - gap, rows * (cell_height + gap) - gap), "white")
    for index, image in enumerate(images):
        row, column = divmod(index, columns)
        left = column * (cell_width + gap) + (cell_width - image.shape[2]) // 2
        top = row * (cell_height + gap) + (cell_height - image.shape[1]) // 2
        grid.paste(_to_pil(image), (left, top))
    return grid.resize((grid.width * scale, grid.height * scale), Image.Resampling.NEAREST)


def _to_pil(image: torch.Tensor) -> Image.Image:
    return Image.merge("RGB", [Image.fromarray(channel) for channel in image.numpy()])


def read_input_images(sample: Sample) -> list[torch.Tensor]:
    """Read the input images of a sample, uint8 [3, H, W], resized to fit within its size."""
    height, width = sample.size
    images = [open_input_image(input_image) for input_image in list_input_images(sample.prompt)]
    return [to_tensor(ImageOps.contain(image, (width, height))) for image in images]


@dataclass(frozen=True, kw_only=True)
class SampleView:
    """A sample prepared for an HTML template: either a data URL of an image, or a text."""

    data_url: str | None = None
    small: bool = False
    """Whether the image is at most `SMALL_SIDE` pixels wide and high."""
    text: str | None = None


def find_preview_sample(samples: Sequence[Sample]) -> Sample | None:
    """Return the first valid sample that has an image, which represents a LoRA."""
    return next((sample for sample in samples if sample.image is not None and not sample.invalid_reason), None)


def make_thumbnail(sample: Sample) -> Image.Image:
    """Load the image of a sample for display, in RGB and with at most `MAX_SIDE` pixels on each side."""
    [sample] = read_tensors([sample])
    assert sample.image is not None
    image = _to_pil(sample.image)
    image.thumbnail((MAX_SIDE, MAX_SIDE), reducing_gap=1.0)  # averaging blocks of pixels is five times as fast
    return image


def view_sample(sample: Sample) -> SampleView:
    """Prepare the image or text of a sample for an HTML template."""
    if sample.image is None:
        return SampleView(text=sample.text or "")
    if sample.location is None or not sample.image.is_meta:
        return embed_image(make_thumbnail(sample))
    return _view_stored_image(_StoredImage(sample.location, describe_file(sample.location.file), sample))


@dataclass(frozen=True)
class _StoredImage:
    """A sample as a cache key, which changes when its file does."""

    location: SampleLocation
    file_state: bytes
    sample: Sample = field(compare=False)


@lru_cache(maxsize=MAX_CACHED_VIEWS)  # the report is written after each round, mostly with the same images
def _view_stored_image(image: _StoredImage) -> SampleView:
    return embed_image(make_thumbnail(image.sample))


def view_input_images(prompt: Prompt) -> list[SampleView]:
    """Prepare the input images of a prompt for an HTML template."""
    return [embed_image(open_input_image(input_image)) for input_image in list_input_images(prompt)]


def embed_image(image: Image.Image) -> SampleView:
    """Encode an image as a data URL: a small one as PNG, others as WebP. It is scaled down to `MAX_SIDE` in place."""
    is_small = max(image.size) <= SMALL_SIDE
    image_format = "png" if is_small else "webp"
    image.thumbnail((MAX_SIDE, MAX_SIDE))
    buffer = io.BytesIO()
    image.save(buffer, image_format, quality=88, method=2)  # twice as fast as WebP's default, and about as small
    encoded = base64.b64encode(buffer.getvalue()).decode()
    return SampleView(data_url=f"data:image/{image_format};base64,{encoded}", small=is_small)


def pair_samples(before: Sequence[Sample], after: Sequence[Sample], max_pairs: int) -> list[tuple[Sample, Sample]]:
    """Return the first `(before, after)` pair with the same seed of each prompt, or all those of the only prompt."""
    aligned = {(sample.prompt.id, sample.seed): sample for sample in after}
    pairs: dict[str | int, tuple[Sample, Sample]] = {}
    has_one_prompt = len({sample.prompt.id for sample in before}) == 1
    for sample in before:
        other = aligned.get((sample.prompt.id, sample.seed))
        if other is not None and len(pairs) < max_pairs:
            key = sample.seed if has_one_prompt else sample.prompt.id
            pairs.setdefault(key, (sample, other))
    return list(pairs.values())


def view_pair(before: Sample, after: Sample) -> list[tuple[str, SampleView]]:
    """Label the input images and both samples of a pair, for the template macro `pair_card`."""
    inputs = [("input", view) for view in view_input_images(before.prompt)]
    return [*inputs, ("before", view_sample(before)), ("after", view_sample(after))]


def make_pair_grid(pairs: Sequence[tuple[Sample, Sample]]) -> Image.Image:
    """Arrange at least one pair of images in columns: the input images, if any, then before and after."""
    base_samples = read_tensors([before for before, _ in pairs])
    aligned_samples = read_tensors([after for _, after in pairs])
    inputs_by_column = [read_input_images(sample) for sample in base_samples]
    images = [image for row in zip(*inputs_by_column, strict=False) for image in row]
    images += [sample.image for sample in (*base_samples, *aligned_samples) if sample.image is not None]
    width = images[-1].shape[-1]
    grid = make_image_grid(images, len(pairs), scale=max(1, SMALL_SIDE // width))
    grid.thumbnail((MAX_GRID_SIDE, MAX_GRID_SIDE))
    return grid
