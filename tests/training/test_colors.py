"""Colors weigh more in the Fisher matrix, and pairs keep their difference in color only if the reward asks for it."""

from __future__ import annotations

import pytest
import torch

from raftdiff.core.types import Example, Prompt, Sample
from raftdiff.training.colors import COLOR_COST, MIN_KEPT, compute_kept_fractions, match_colors, stress_colors

FLAT, PATTERN, OTHER = torch.tensor([[1.0, 1, 1, 1], [1, 1, -1, -1], [1, -1, 1, -1]])
SHAPES = [(1, 2, 2), (4, 1), (1, 1, 2, 2)]  # plain, packed, and with one frame


def make_pair(winner: torch.Tensor, loser: torch.Tensor, shape: tuple[int, ...] = SHAPES[0]) -> Example:
    first, second = (Sample(id="", prompt=Prompt(text=""), seed=0, latents=x.view(shape)) for x in (winner, loser))
    return Example(sample=first, others=(Example(sample=second),))


@pytest.mark.parametrize("shape", SHAPES)
def test_only_color_and_contrast_are_stressed(shape):
    stressed = stress_colors((FLAT + 2 * PATTERN + OTHER).view(1, *shape), (7 * FLAT + 3 * PATTERN).view(1, *shape))
    torch.testing.assert_close(stressed.flatten(), COLOR_COST * (FLAT + 2 * PATTERN) + OTHER)


@pytest.mark.parametrize("shape", SHAPES)
def test_pair_meets_halfway_and_keeps_its_content(shape):
    pair = make_pair(4 * FLAT + 4 * PATTERN, OTHER, shape)
    winner, loser = match_colors(pair, torch.tensor([0.5, 0.0])).samples
    torch.testing.assert_close(winner.latents.flatten(), 3 * FLAT + 2 * PATTERN)
    torch.testing.assert_close(loser.latents.flatten(), FLAT + 2 * OTHER)


def test_difference_is_kept_by_the_evidence_for_it():
    # The winners are brighter by 2 with a standard error of 0.5, and have more contrast as often as less.
    differences = [(0.5, 2.0), (2.5, 0.5), (2.5, 2.0), (2.5, 0.5)]
    pairs = [make_pair(color * FLAT + contrast * PATTERN, PATTERN) for color, contrast in differences]
    assert compute_kept_fractions(pairs).tolist() == pytest.approx([1 - (2 / 4) ** 2, MIN_KEPT])


def test_example_without_a_loser_stays_as_it_is():
    example = Example(sample=make_pair(FLAT, PATTERN).sample)
    assert match_colors(example, compute_kept_fractions([example])) is example
