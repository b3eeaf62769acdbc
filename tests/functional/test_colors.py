"""Colors weigh more in the Fisher matrix, and pairs keep their difference in color only if the reward asks for it."""

from __future__ import annotations

import pytest
import torch

from raftdiff.core.types import Example, Prompt, Sample
from raftdiff.functional.colors import COLOR_COST, COLOR_PULL, MIN_KEPT, ColorMatcher, stress_colors

FLAT, PATTERN, OTHER = torch.tensor([[1.0, 1, 1, 1], [1, 1, -1, -1], [1, -1, 1, -1]])
SHAPES = [(1, 2, 2), (4, 1), (1, 2, 2, 1)]  # plain, packed, and after a frame


def make_pair(winner: torch.Tensor, loser: torch.Tensor, shape: tuple[int, ...] = SHAPES[0]) -> Example:
    first, second = (Sample(id="", prompt=Prompt(text=""), seed=0, latents=x.view(shape)) for x in (winner, loser))
    return Example(sample=first, others=(Example(sample=second),))


@pytest.mark.parametrize("shape", SHAPES)
def test_only_color_and_contrast_are_stressed(shape):
    stressed = stress_colors((FLAT + 2 * PATTERN + OTHER).view(1, *shape), (7 * FLAT + 3 * PATTERN).view(1, *shape))
    torch.testing.assert_close(stressed.flatten(), COLOR_COST * (FLAT + 2 * PATTERN) + OTHER)


@pytest.mark.parametrize(
    ("shape", "channel_axis"),
    [((3, 4, 5), 0), ((20, 3), 1), ((3, 1, 4, 5), 0), ((1, 4, 5, 3), 3)],
    ids=["sd", "flux", "anima", "kandinsky5"],
)
def test_colors_are_the_means_of_the_channels(shape, channel_axis):
    color_C = torch.tensor([1.0, -2.0, 5.0])
    latents = (torch.zeros(shape).movedim(channel_axis, -1) + color_C).movedim(-1, channel_axis).contiguous()
    matcher = ColorMatcher()
    matcher.prepare_round([make_pair(latents, latents, shape)])
    torch.testing.assert_close(matcher.first_colors[:-1], color_C)


def match_last(*rounds: list[Example]) -> list[torch.Tensor]:
    """Return the flat latents of the last round's last pair, after matching."""
    matcher = ColorMatcher()
    for pairs in rounds:
        matcher.prepare_round(pairs)
    return [sample.latents.flatten() for sample in matcher.match(rounds[-1][-1]).samples]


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


def test_winner_is_nearer_to_the_colors_of_the_first_round():
    rounds = [[make_pair(color * FLAT + PATTERN, color * FLAT + OTHER)] for color in (1, 9, 5)]
    winner, loser = match_last([], *rounds)
    assert winner.mean() - loser.mean() == pytest.approx((1 - MIN_KEPT) * COLOR_PULL * (1 - 5))


def test_color_that_the_reward_asks_for_is_not_pulled_back():
    rounds = [[make_pair((color + 1) * FLAT + PATTERN, color * FLAT + OTHER)] * 2 for color in (0, 9)]
    winner, loser = match_last(*rounds)
    assert winner.mean() - loser.mean() == pytest.approx(1)


def test_example_without_a_loser_stays_as_it_is():
    example = Example(sample=make_pair(FLAT, PATTERN).sample)
    matcher = ColorMatcher()
    matcher.prepare_round([example])
    assert matcher.match(example) is example
