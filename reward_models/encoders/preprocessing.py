"""Image preprocessing for encoders: resizing, cropping and normalization."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Literal

import torch
from PIL.Image import Resampling
from torchvision.transforms.v2 import InterpolationMode
from torchvision.transforms.v2 import functional as transforms

from raftdiff.core.errors import ConfigError

Resize = Literal["shortest", "longest", "squash"]
MIN_CONVNEXT_SQUASH_SIZE = 384
GPU_INTERPOLATIONS = (InterpolationMode.BILINEAR, InterpolationMode.BICUBIC)


@dataclass(frozen=True, kw_only=True)
class Preprocessing:
    """The transform from an image to the input of a model.

    The image is resized with antialiasing, center-cropped to the model's size and normalized. An image that
    already has the model's size is not resized, unless `resize_to` is set.

    Attributes:
        height: height of the model's input, in pixels.
        width: width of the model's input, in pixels.
        mean: mean of each channel, for values in [0, 1].
        std: standard deviation of each channel, for values in [0, 1].
        interpolation: the interpolation for resizing.
        resize: `shortest` resizes the shortest side and crops the center. `longest` resizes the longest side and pads
            with black; as in the code of HPS v2, it computes in floats, without rounding or clamping. `squash` resizes
            both sides and ignores the aspect ratio.
        resize_to: the length to which `shortest` and `squash` resize before cropping. Defaults to the crop size.
    """

    height: int
    width: int
    mean: Sequence[float]
    std: Sequence[float]
    interpolation: InterpolationMode = InterpolationMode.BICUBIC
    resize: Resize = "shortest"
    resize_to: int | None = None

    def __call__(self, image: torch.Tensor) -> torch.Tensor:
        """Preprocess an image or a batch of images.

        Args:
            image: [..., 3, H, W] of any size. Either uint8, or float32 from 0 to 255, which keeps its gradients and is
                not rounded after resizing.

        Returns:
            float32 [..., 3, height, width] on the same device.
        """
        size = [self.height, self.width]
        if self.resize_to or list(image.shape[-2:]) != size:
            if self.resize == "longest":
                image = image.float()
            height, width = self._get_resized_size(image)
            if not image.is_floating_point():  # Pillow rounds after each axis, and a GPU would round only once
                image = transforms.resize(image, [image.shape[-2], width], self.interpolation, antialias=True)
            image = transforms.resize(image, [height, width], self.interpolation, antialias=True)
            image = transforms.center_crop(image, size)  # pads smaller images with black
            if image.is_floating_point() and self.resize != "longest":
                image = image.clamp(0, 255)  # as resizing in uint8 does
        mean, std = torch.tensor([self.mean, self.std]).view(2, 3, 1, 1).to(image.device, non_blocking=image.is_cuda)
        return (image.float() / 255 - mean) / std

    def stack(self, images: Iterable[torch.Tensor], device: torch.device) -> torch.Tensor:
        """Preprocess uint8 images of any sizes for a model on a device. An NVIDIA GPU also shrinks large ones.

        Its pixels can differ from the CPU's by rounding, so small images, which are quick to resize, stay on the CPU.

        Returns:
            float32 [B, 3, height, width] on that GPU, or otherwise where the images are.
        """
        if device.type != "cuda" or self.interpolation not in GPU_INTERPOLATIONS:
            return torch.stack([self(image) for image in images])
        inputs = []
        for image in images:
            is_large = image[0].numel() > self.height * self.width
            resized = self(image.to(device, non_blocking=True) if is_large else image)
            inputs.append(resized.to(device, non_blocking=True))
        return torch.stack(inputs)

    def _get_resized_size(self, image: torch.Tensor) -> tuple[int, int]:
        """Return the height and width of an image before it is cropped."""
        if self.resize == "squash":
            return self.resize_to or self.height, self.resize_to or self.width
        image_height, image_width = image.shape[-2:]
        if self.resize == "shortest" and self.height == self.width:
            length = self.resize_to or self.height
            shortest = min(image_height, image_width)
            return length * image_height // shortest, length * image_width // shortest
        scales = (self.height / image_height, self.width / image_width)
        scale = min(scales) if self.resize == "longest" else max(scales)
        return round(image_height * scale), round(image_width * scale)


def read_processor(processor: Any, source: str) -> Preprocessing:
    """Convert the settings of a transformers image processor to a `Preprocessing`.

    The processor itself is not used, because the implementations in transformers differ from each other.

    Raises:
        ConfigError: the processor does not produce square images, or pads them.
    """
    if hasattr(processor, "data_config"):
        processor = _convert_timm_config(processor.data_config)
    size = dict(processor.size)
    crop = dict(processor.crop_size) if processor.do_center_crop else size
    if getattr(processor, "crop_pct", None) and "shortest_edge" in crop:
        # The size of ConvNeXt's processor, which ResNet and RegNet share, is that after cropping.
        length = crop["shortest_edge"]
        crop = {"height": length, "width": length}
        size = crop if length >= MIN_CONVNEXT_SQUASH_SIZE else {"shortest_edge": int(length / processor.crop_pct)}
    resize_length = size.get("shortest_edge") or size.get("height")
    crop_length = crop.get("height")
    resizes_to_one_length = set(size.values()) == {resize_length}
    crops_square = set(crop.values()) == {crop_length}
    if not (resize_length and crop_length and crop_length <= resize_length and resizes_to_one_length and crops_square):
        raise ConfigError(
            f"the image processor of {source} resizes to {size} and crops to {crop}; it must resize the shortest side,"
            " or both to the same length, and crop out a square"
        )
    return Preprocessing(
        height=crop_length,
        width=crop_length,
        resize_to=None if resize_length == crop_length else resize_length,
        mean=processor.image_mean if processor.do_normalize else (0.0, 0.0, 0.0),
        std=processor.image_std if processor.do_normalize else (1.0, 1.0, 1.0),
        interpolation=InterpolationMode[Resampling(processor.resample).name],
        resize="shortest" if "shortest_edge" in size else "squash",
    )


def _convert_timm_config(config: dict[str, Any]) -> SimpleNamespace:
    """Convert the data configuration of a timm model to the attributes of a transformers image processor."""
    _, height, width = config["input_size"]
    length = math.floor(height / config["crop_pct"])
    if config["crop_mode"] == "center":
        size = {"shortest_edge": length}
    elif config["crop_mode"] == "squash":
        size = {"height": length, "width": length}
    else:
        size = {"longest_edge": length}
    return SimpleNamespace(
        size=size,
        crop_size={"height": height, "width": width},
        do_center_crop=True,
        do_normalize=True,
        image_mean=config["mean"],
        image_std=config["std"],
        resample=Resampling[config["interpolation"].upper()],
    )
