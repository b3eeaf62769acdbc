"""LPIPS: how different two images look to people, by the features of AlexNet (Zhang et al. 2018, arXiv:1801.03924).

    d(x, y) = sum over layers l of mean over positions p of sum over channels c of w_lc (x_lpc - y_lpc)^2

The features x_lp after each ReLU are scaled to length 1 over the channels. The weights w are fitted to people's
judgments. They are not negative, so the distance is the squared distance between vectors sqrt(w_lc / positions) x_lpc,
which are computed once for each image.

This is version 0.1, at the images' own size. The published code adds 1e-10 to the lengths that it divides by.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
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
MIN_SIDE = 32  # pixels; smaller images leave the last layers without positions
BATCH = 8
_SHIFT = torch.tensor([-0.030, -0.088, -0.188]).view(3, 1, 1)
_SCALE = torch.tensor([0.458, 0.448, 0.450]).view(3, 1, 1)


class Lpips(Features):
    """Embeds images as vectors whose squared distance is LPIPS."""

    metric = "squared"

    def __init__(self, folder: str | Path, *, device: str = "cpu") -> None:
        """Load the published weights from a folder.

        Args:
            folder: contains `BACKBONE_FILE` from torchvision and `HEADS_FILE` from the package lpips (weights/v0.1).

        Raises:
            WeightsError: one of the files is missing or is a different file.
        """
        backbone, heads = find_weights_file(folder, BACKBONE_FILE), find_weights_file(folder, HEADS_FILE)
        self.weights_from = " and ".join(f"{path.name} (sha256 {sha256(path)[:16]})" for path in (backbone, heads))
        with torch.device("meta"):
            self._features = alexnet(weights=None).features[:-1]  # without the pooling after the last ReLU
        state = filter_by_prefix("features.", read_tensors(backbone))
        try:
            self._features.load_state_dict(state, assign=True)
        except RuntimeError as error:
            raise WeightsError(f"{backbone} is not torchvision's AlexNet: {format_error(error)}") from error
        self._features.to(device).eval().requires_grad_(False)
        self.models = [self._features]
        widths = [layer.out_channels for layer in self._features if isinstance(layer, torch.nn.Conv2d)]
        self._weights = [weight.to(device) for weight in _read_heads(read_tensors(heads), heads, widths)]
        self._device = device

    def __call__(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Embed images of one size, float32 [B, D] on the CPU.

        Raises:
            ConfigError: the images are too small.
        """
        pixels_B = torch.stack([outputs.get_pixels(sample) for sample in samples])
        if min(pixels_B.shape[-2:]) < MIN_SIDE:
            raise ConfigError(
                f"LPIPS needs images of at least {MIN_SIDE} pixels; remove evaluation.lpips or background-lpips"
            )
        return torch.cat([torch.cat(list(self._embed_layers(batch)), dim=1).cpu() for batch in pixels_B.split(BATCH)])

    def _embed_layers(self, pixels_B: torch.Tensor) -> Iterator[torch.Tensor]:
        """Yield the part of the vectors that each layer contributes, float32 [B, D_l]."""
        x, weights = (pixels_B / 127.5 - 1 - _SHIFT) / _SCALE, iter(self._weights)
        x = x.to(self._device)
        for layer in self._features:
            x = layer(x)
            if isinstance(layer, torch.nn.ReLU):
                positions = x.shape[-2] * x.shape[-1]
                yield (F.normalize(x, dim=1, eps=1e-10) * (next(weights) / positions).sqrt()).flatten(1)


def _read_heads(state: Mapping[str, torch.Tensor], path: Path, widths: Sequence[int]) -> list[torch.Tensor]:
    """Read the weights of each layer's channels, [C, 1, 1]."""
    weights = [state.get(f"lin{layer}.model.1.weight", torch.empty(0)) for layer in range(len(widths))]
    if [list(weight.shape) for weight in weights] != [[1, width, 1, 1] for width in widths]:
        raise WeightsError(
            f"{path} does not contain the LPIPS weights for AlexNet; use weights/v0.1/alex.pth from the package lpips"
        )
    if any(weight.min() < 0 for weight in weights):
        raise WeightsError(f"{path} contains negative weights, but those of LPIPS are 0 or more")
    return [weight[0] for weight in weights]
