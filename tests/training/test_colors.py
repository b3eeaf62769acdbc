"""Colors weigh more in the Fisher matrix, and pairs keep their difference in color only if the reward asks for it."""

from __future__ import annotations

import pytest
import torch

from raftdiff.core.types import Example, Prompt, Sample
from raftdiff.training.colors import COLOR_COST, MIN_KEPT, choose_kept_fractions, match_colors, stress_colors

FLAT, PATTERN, OTHER = torch.tensor([[1.0, 1, 1, 1], [1, 1, -1, -1], [1, -1, 1, -1]])
SHAPES = [(1, 2, 2), (4, 1), (1, 1, 2, 2)]  # plain, packed, and with one frame


def make_pair(winner: torch.Tensor, loser: torch.Tensor, shape: tuple[int, ...] = SHAPES[0]) -> Example:
    first, second = (Sample(id="", prompt=Prompt(text=""), seed=0, latents=x.view(shape)) for x in (winner, loser))
    return Example(sample=first, others=(Example(sample=second),))


@pytest.mark.parametrize("shape", SHAPES)
def test_only_color_and_contrast_are_stressed(shape):
    stressed = stress_colors((FLAT + 2 * PATTERN + OTHER).view(1, *shape), (7 * FLAT + 3 * PATTERN).view(1, *shape))
    torch.testing.assert_close(stressed.flatten(), COLOR_COST * (FLAT + 2 * PATTERN) + OTHER)


def match_last(pairs: list[Example]) -> list[torch.Tensor]:
    """Return the flat latents of a round's last pair, after matching."""
    return [sample.latents.flatten() for sample in match_colors(pairs[-1], choose_kept_fractions(pairs)).samples]


@pytest.mark.parametrize("shape", SHAPES)
def test_pair_keeps_a_quarter_of_its_difference_and_its_content(shape):
    winner, loser = match_last([make_pair(8 * FLAT + 256 * PATTERN, OTHER, shape)])
    torch.testing.assert_close(winner, 5 * FLAT + 32 * PATTERN)
    torch.testing.assert_close(loser, 3 * FLAT + 8 * OTHER)


def test_difference_is_kept_by_the_evidence_for_it():
    # The winners are brighter by 2 with a standard error of 0.5, and have more contrast as often as less.
    differences = [(0.5, 2.0), (2.5, 0.5), (2.5, 0.5), (2.5, 2.0)]
    winner, loser = match_last([make_pair(color * FLAT + scale * PATTERN, PATTERN) for color, scale in differences])
    assert winner.mean() - loser.mean() == pytest.approx((1 - (2 / 4) ** 2) * 2.5)
    assert winner.std() / loser.std() == pytest.approx(2.0**MIN_KEPT)


def test_example_without_a_loser_stays_as_it_is():
    example = Example(sample=make_pair(FLAT, PATTERN).sample)
    assert match_colors(example, choose_kept_fractions([example])) is example
