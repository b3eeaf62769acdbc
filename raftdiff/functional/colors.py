"""Keep a natural-gradient step from changing colors that the reward does not ask about.

The mean color and the contrast are a few of an image's thousands of dimensions, but images differ most in them, and
every layer can change them. K-FAC treats the layers as independent, so a step that is long enough to change what an
image shows would take its colors far beyond the evidence. Three things counter that: colors weigh more in the
Fisher matrix, the images of a pair are brought to nearly the same colors, and where the model's colors have wandered,
the winner is made a little more like the first round's images than its loser.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import cast

import torch

from raftdiff.core.types import Example, Sample

COLOR_COST = 5.0  # in the Fisher matrix, a change of color or contrast counts this many times as large as it is
MIN_EVIDENCE = 2.0  # in standard errors, that winners differ from losers in a color
MIN_KEPT = 0.25  # of a pair's difference in color
COLOR_PULL = 0.1  # of the change of a color since the first round. More also opposes colors that come with the content


def stress_colors(error: torch.Tensor, image: torch.Tensor) -> torch.Tensor:
    """Multiply the parts of an error that change the color or the contrast of an image by `COLOR_COST`.

    Args:
        error: in a layout that `_compute_color` knows.
        image: the latents of the image, in the same shape.
    """
    contrast_BD = torch.nn.functional.normalize((image - _compute_color(image)).flatten(1))
    along_contrast = (contrast_BD * (contrast_BD * error.flatten(1)).sum(1, keepdim=True)).view_as(error)
    return error + (COLOR_COST - 1) * (_compute_color(error) + along_contrast)


class ColorMatcher:
    """Sets the difference in color between the winner and the loser of each pair.

    The F = C + 1 colors of an image are the mean of each channel of its latents, and the logarithm of their contrast.

    Attributes:
        first_colors: the mean colors of the first round that had pairs, [F]. Empty before that round.
    """

    def __init__(self) -> None:
        self.first_colors = torch.zeros(0)
        self._kept_F = torch.tensor([MIN_KEPT])
        self._pull_F = torch.zeros(1)

    def prepare_round(self, examples: Iterable[Example]) -> float:
        """Decide how much of each difference to keep, by how clearly the round's winners share it.

        Args:
            examples: the examples of the round, with latents. Those that are no pairs are ignored.

        Returns:
            The largest fraction that is kept of a color.
        """
        pairs = [(example.weight, _measure_pair(example)) for example in examples if len(example.others) == 1]
        if not pairs:
            return 1.0
        mean_F = torch.cat([color_2F for _, color_2F in pairs]).mean(0)
        if not self.first_colors.numel():
            self.first_colors = mean_F
        difference_NF = torch.stack([weight * (color_2F[0] - color_2F[1]) for weight, color_2F in pairs])
        self._kept_F = _compute_kept_fractions(difference_NF)
        self._pull_F = COLOR_PULL * (self.first_colors - mean_F)
        return float(self._kept_F.max())

    def match(self, example: Example) -> Example:
        """Shift the latents of a pair in opposite directions, so that the pull replaces the part that is not kept."""
        if len(example.others) != 1:
            return example
        winner_F, loser_F = _measure_pair(example)
        shift_F = (1 - self._kept_F) * (self._pull_F - (winner_F - loser_F)) / 2
        [loser] = example.others
        loser = replace(loser, sample=_shift_colors(loser.sample, -shift_F))
        return replace(example, sample=_shift_colors(example.sample, shift_F), others=(loser,))


def _compute_kept_fractions(difference_NF: torch.Tensor) -> torch.Tensor:
    """Shrink the mean of each difference as James and Stein do, to a fraction from `MIN_KEPT` to 1, [F]."""
    if len(difference_NF) < 2:
        return torch.tensor([MIN_KEPT])
    evidence_F = difference_NF.mean(0) / difference_NF.std(0) * len(difference_NF) ** 0.5
    kept_F: torch.Tensor = 1 - (MIN_EVIDENCE / evidence_F) ** 2
    return kept_F.nan_to_num().clamp(min=MIN_KEPT)


def _compute_color(latents: torch.Tensor) -> torch.Tensor:
    """Return the mean of each channel of a batch of latents, in a shape that broadcasts to them.

    The channels come first, except in packed latents, [B, tokens, C], and after a single frame, [B, 1, H, W, C].
    """
    has_channels_last = latents.ndim == 3 or (latents.ndim == 5 and latents.shape[1] == 1)
    channel_axis = latents.ndim - 1 if has_channels_last else 1
    return latents.mean([axis for axis in range(1, latents.ndim) if axis != channel_axis], keepdim=True)


def _measure_colors(sample: Sample) -> torch.Tensor:
    """Return the mean of each channel, and the logarithm of the contrast, [C + 1]."""
    latents = cast(torch.Tensor, sample.latents)[None]
    color = _compute_color(latents)
    return torch.cat([color.flatten(), (latents - color).std().clamp(min=1e-3).log()[None]])


def _measure_pair(pair: Example) -> torch.Tensor:
    """Return the colors of the winner and of the loser, [2, F]."""
    return torch.stack([_measure_colors(sample) for sample in pair.samples])


def _shift_colors(sample: Sample, shift_F: torch.Tensor) -> Sample:
    latents = cast(torch.Tensor, sample.latents)[None]
    color = _compute_color(latents)
    shifted = (latents - color) * shift_F[-1].exp() + color + shift_F[:-1].view_as(color)
    return replace(sample, latents=shifted[0])
