"""LPIPS, a perceptual distance between images that uses AlexNet features (Zhang et al. 2018, arXiv:1801.03924).

    d(x, y) = sum over layers l of mean over positions p of sum over channels c of w_lc (x_lpc - y_lpc)^2

The features x_lp after each ReLU are L2-normalized over the channels. The weights w are fitted to human judgments. They
are non-negative, so d is the squared Euclidean distance between the vectors sqrt(w_lc / positions) x_lpc, which are
computed once for each image.

This is version 0.1, applied without resizing the images. The published code adds 1e-10 to the norms that it divides by.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
import torch.nn.functional as F
from torchvision.models import alexnet

from raftdiff.core.errors import ConfigError, WeightsError
from raftdiff.core.reward import Features
from raftdiff.core.types import Sample
from raftdiff.storage.files import sha256

from . import outputs
from .pretrained import filter_by_prefix, find_weights_file, format_error, read_tensors

BACKBONE_FILE = "alexnet-owt-7be5be79.pth"
HEADS_FILE = "alex.pth"
MIN_SIDE = 32  # pixels; for smaller images, the last feature maps are empty
BATCH_SIZE = 8

# Normalization of images in [-1, 1], for each channel.
_SHIFT = torch.tensor([-0.030, -0.088, -0.188]).view(3, 1, 1)
_SCALE = torch.tensor([0.458, 0.448, 0.450]).view(3, 1, 1)


class Lpips(Features):
    """Image features whose squared Euclidean distance is LPIPS."""

    metric = "squared"

    def __init__(self, folder: str | Path, *, device: str = "cpu") -> None:
        """Load the published weights.

        Args:
            folder: a folder with `BACKBONE_FILE` from torchvision and `HEADS_FILE` from the package lpips
                (weights/v0.1).
            device: device of the model.

        Raises:
            WeightsError: a file is missing or contains other weights.
        """
        backbone_path = find_weights_file(folder, BACKBONE_FILE)
        heads_path = find_weights_file(folder, HEADS_FILE)
        descriptions = [f"{path.name} (sha256 {sha256(path)[:16]})" for path in (backbone_path, heads_path)]
        self.weights_from = " and ".join(descriptions)

        with torch.device("meta"):
            self._backbone = alexnet(weights=None).features[:-1]  # without the pooling after the last ReLU
        state = filter_by_prefix("features.", read_tensors(backbone_path))
        try:
            self._backbone.load_state_dict(state, assign=True)
        except RuntimeError as error:
            raise WeightsError(f"{backbone_path} is not torchvision's AlexNet: {format_error(error)}") from error
        self._backbone.to(device).eval().requires_grad_(False)
        self.models = [self._backbone]

        num_channels = [layer.out_channels for layer in self._backbone if isinstance(layer, torch.nn.Conv2d)]
        self._channel_weights = [weight.to(device) for weight in _load_channel_weights(heads_path, num_channels)]
        self._device = device

    def __call__(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Compute the feature vector of each image.

        Args:
            samples: samples whose images all have the same size.

        Returns:
            float32 [B, D] on the CPU.

        Raises:
            ConfigError: a side of the images is shorter than `MIN_SIDE`.
        """
        pixels = torch.stack([outputs.get_pixels(sample) for sample in samples])
        if min(pixels.shape[-2:]) < MIN_SIDE:
            raise ConfigError(
                f"LPIPS needs images of at least {MIN_SIDE} pixels; remove evaluation.lpips or background-lpips"
            )
        return torch.cat([self._embed(batch).cpu() for batch in pixels.split(BATCH_SIZE)])

    def _embed(self, pixels: torch.Tensor) -> torch.Tensor:
        """Concatenate the normalized, weighted features of all layers, float32 [B, D]."""
        hidden = (pixels / 127.5 - 1 - _SHIFT) / _SCALE
        hidden = hidden.to(self._device)
        channel_weights = iter(self._channel_weights)
        features = []
        for layer in self._backbone:
            hidden = layer(hidden)
            if isinstance(layer, torch.nn.ReLU):
                num_positions = hidden.shape[-2] * hidden.shape[-1]
                normalized = F.normalize(hidden, dim=1, eps=1e-10)
                scale = (next(channel_weights) / num_positions).sqrt()
                features.append((normalized * scale).flatten(1))
        return torch.cat(features, dim=1)


def _load_channel_weights(path: Path, num_channels: Sequence[int]) -> list[torch.Tensor]:
    """Load the weights w of each layer, [C, 1, 1], and check them against the backbone's channel counts."""
    state = read_tensors(path)
    weights = []
    for layer, channels in enumerate(num_channels):
        weight = state.get(f"lin{layer}.model.1.weight")
        if weight is None or weight.shape != (1, channels, 1, 1):
            raise WeightsError(
                f"{path} does not contain the LPIPS weights for AlexNet; use weights/v0.1/alex.pth from the package"
                " lpips"
            )
        weights.append(weight[0])
    if any(weight.min() < 0 for weight in weights):
        raise WeightsError(f"{path} contains negative weights, but those of LPIPS are 0 or more")
    return weights
