"""Keep a natural-gradient step from changing colors that the reward does not ask about.

The mean color and the contrast are a few of an image's thousands of dimensions, but images differ most in them, and
every layer can change them. K-FAC treats the layers as independent, so a step that is long enough to change what an
image shows would take its colors far beyond the evidence. Two things counter that: colors weigh more in the
Fisher matrix, and the images of a pair are brought to nearly the same colors.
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


def choose_kept_fractions(examples: Iterable[Example]) -> torch.Tensor:
    """Decide how much of a pair's difference in each color to keep, by how clearly the round's winners share it.

    The F = C + 1 colors of an image are the mean of each channel of its latents, and the logarithm of their contrast.
    The mean difference in each is shrunk as James and Stein do.

    Args:
        examples: the examples of the round, with latents. Those that are no pairs are ignored.

    Returns:
        Fractions from `MIN_KEPT` to 1, [F] or [1].
    """
    differences = [example.weight * _measure_difference(example) for example in examples if len(example.others) == 1]
    if len(differences) < 2:
        return torch.tensor([MIN_KEPT])
    difference_NF = torch.stack(differences)
    evidence_F = difference_NF.mean(0) / difference_NF.std(0) * len(difference_NF) ** 0.5
    return (1 - (MIN_EVIDENCE / evidence_F) ** 2).nan_to_num().clamp(min=MIN_KEPT)


def match_colors(example: Example, kept_F: torch.Tensor) -> Example:
    """Shift the latents of a pair towards each other, until these fractions of their difference in color remain."""
    if len(example.others) != 1:
        return example
    shift_F = (kept_F - 1) * _measure_difference(example) / 2
    [loser] = example.others
    loser = replace(loser, sample=_shift_colors(loser.sample, -shift_F))
    return replace(example, sample=_shift_colors(example.sample, shift_F), others=(loser,))


def _compute_color(latents: torch.Tensor) -> torch.Tensor:
    """Return the mean of each channel of a batch of latents, in a shape that broadcasts to them."""
    return latents.mean(1 if latents.ndim == 3 else list(range(2, latents.ndim)), keepdim=True)


def _measure_colors(sample: Sample) -> torch.Tensor:
    """Return the mean of each channel, and the logarithm of the contrast, [C + 1]."""
    latents = cast(torch.Tensor, sample.latents)[None]
    color = _compute_color(latents)
    return torch.cat([color.flatten(), (latents - color).std().clamp(min=1e-3).log()[None]])


def _measure_difference(pair: Example) -> torch.Tensor:
    """Return the colors of the winner minus those of the loser, [F]."""
    winner, loser = pair.samples
    return _measure_colors(winner) - _measure_colors(loser)


def _shift_colors(sample: Sample, shift_F: torch.Tensor) -> Sample:
    latents = cast(torch.Tensor, sample.latents)[None]
    color = _compute_color(latents)
    shifted = (latents - color) * shift_F[-1].exp() + color + shift_F[:-1].view_as(color)
    return replace(sample, latents=shifted[0])
