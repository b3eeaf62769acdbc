"""Keep a natural-gradient step from changing colors that the reward does not ask about.

The mean color and the contrast are a few of an image's thousands of dimensions, but images differ most in them, and
every layer can change them. K-FAC treats the layers as independent, so a step that is long enough to change what an
image shows would take its colors far beyond the evidence. Two things counter that: colors weigh more in the Fisher
matrix, and the images of a pair are brought to nearly the same colors.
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


def stress_colors(error: torch.Tensor, image: torch.Tensor) -> torch.Tensor:
    """Multiply the parts of an error that change the color or the contrast of an image by `COLOR_COST`.

    Args:
        error: [B, C, ...], or [B, tokens, C] for packed latents.
        image: the latents of the image, in the same shape.
    """
    contrast_BD = torch.nn.functional.normalize((image - _compute_color(image)).flatten(1))
    along_contrast = (contrast_BD * (contrast_BD * error.flatten(1)).sum(1, keepdim=True)).view_as(error)
    return error + (COLOR_COST - 1) * (_compute_color(error) + along_contrast)


def compute_kept_fractions(examples: Iterable[Example]) -> torch.Tensor:
    """Return how much of the difference in each color a round's pairs keep, by how clearly their winners differ in it.

    Args:
        examples: the examples of the round, with latents.

    Returns:
        From `MIN_KEPT` to 1, for the mean of each channel and then the contrast, [C + 1]. [1] without two pairs.
    """
    differences = [example.weight * _compare_colors(example) for example in examples if len(example.others) == 1]
    if len(differences) < 2:
        return torch.tensor([MIN_KEPT])
    difference_NF = torch.stack(differences)
    evidence_F = difference_NF.mean(0) / difference_NF.std(0) * len(differences) ** 0.5
    return (1 - (MIN_EVIDENCE / evidence_F) ** 2).nan_to_num().clamp(min=MIN_KEPT)  # the shrinkage of James and Stein


def match_colors(example: Example, kept_F: torch.Tensor) -> Example:
    """Move the latents of a pair towards each other's colors, until `kept_F` of their difference is left."""
    if len(example.others) != 1:
        return example
    shift_F = (1 - kept_F) * _compare_colors(example) / 2
    [loser] = example.others
    loser = replace(loser, sample=_shift_colors(loser.sample, shift_F))
    return replace(example, sample=_shift_colors(example.sample, -shift_F), others=(loser,))


def _compute_color(latents: torch.Tensor) -> torch.Tensor:
    """Return the mean of each channel of a batch of latents, in a shape that broadcasts to them."""
    return latents.mean(1 if latents.ndim == 3 else list(range(2, latents.ndim)), keepdim=True)


def _measure_colors(sample: Sample) -> torch.Tensor:
    """Return the mean of each channel, and the logarithm of the contrast, [C + 1]."""
    latents = cast(torch.Tensor, sample.latents)[None]
    color = _compute_color(latents)
    return torch.cat([color.flatten(), (latents - color).std().clamp(min=1e-3).log()[None]])


def _compare_colors(pair: Example) -> torch.Tensor:
    return _measure_colors(pair.sample) - _measure_colors(pair.others[0].sample)


def _shift_colors(sample: Sample, shift_F: torch.Tensor) -> Sample:
    latents = cast(torch.Tensor, sample.latents)[None]
    color = _compute_color(latents)
    shifted = (latents - color) * shift_F[-1].exp() + color + shift_F[:-1].view_as(color)
    return replace(sample, latents=shifted[0])
