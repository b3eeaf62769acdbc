"""How often the rewards agree with the raters, and the raters with each other."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from raftdiff.functional.intervals import proportion_interval

from .votes import LABELS, Vote


@dataclass(frozen=True, kw_only=True)
class Agreement:
    """How often a reward prefers the same image as the raters.

    `low` and `high` bound the 95% interval of `rate`, clustered by prompt because votes on one prompt are correlated.
    """

    reward: str
    agreed: int
    votes: int
    low: float
    high: float

    @property
    def rate(self) -> float:
        """The fraction of votes that the reward agrees with."""
        return self.agreed / self.votes


def compute_agreements(votes: Sequence[Vote], penalties: Sequence[str] = ()) -> list[Agreement]:
    """Measure how often each reward agrees with the votes.

    Args:
        votes: all votes. Only those with a winner and two different scores count.
        penalties: the names of the rewards for which lower is better.

    Returns:
        One result per reward, highest agreement first.
    """
    agreements = []
    reward_names = {name for vote in votes for name in vote.left_scores}
    for name in sorted(reward_names):
        matches = []
        prompts = []
        for vote in votes:
            left = vote.left_scores.get(name)
            right = vote.right_scores.get(name)
            if not vote.has_winner or left is None or right is None or left == right:
                continue
            prefers_left = left < right if name in penalties else left > right
            reward_choice = "left" if prefers_left else "right"
            matches.append(reward_choice == vote.choice)
            prompts.append(vote.prompt)
        if matches:
            interval = proportion_interval(np.array(matches, dtype=float), prompts)
            agreements.append(
                Agreement(reward=name, agreed=sum(matches), votes=len(matches), low=interval.low, high=interval.high)
            )
    return sorted(agreements, key=lambda agreement: -agreement.rate)


@dataclass(frozen=True, kw_only=True)
class Consensus:
    """The number of votes per rater, and the inter-rater agreement."""

    votes: dict[str, int]
    pairs: int
    """The number of pairs that several raters voted on."""
    alpha: float | None
    """1 for full agreement, 0 for chance. None if no pair has several votes, or all of these votes are equal."""


def compute_consensus(votes: Sequence[Vote]) -> Consensus:
    """Measure inter-rater agreement. "Tie" and "both bad" count as halfway between the two sides."""
    pairs: dict[str, list[float]] = {}
    for vote in votes:
        pairs.setdefault(vote.token, []).append(LABELS[vote.choice])
    shared = [values for values in pairs.values() if len(values) > 1]
    counts = Counter(vote.rater for vote in votes)
    return Consensus(votes=dict(counts.most_common()), pairs=len(shared), alpha=krippendorff_alpha(shared))


def krippendorff_alpha(units: Iterable[Sequence[float]]) -> float | None:
    """Compute Krippendorff's alpha for interval data.

    See Krippendorff (2011), "Computing Krippendorff's Alpha-Reliability".

    Args:
        units: the values that each unit received. Units with fewer than two are ignored.

    Returns:
        1 - observed / expected disagreement. None if all values are equal, or none are left.
    """
    rated = [values for values in units if len(values) > 1]
    all_values = [value for values in rated for value in values]
    if len(set(all_values)) < 2:
        return None
    # The mean squared difference of two values is twice their variance.
    within = sum(len(values) * np.var(values, ddof=1) for values in rated)
    return float(1 - within / (len(all_values) * np.var(all_values, ddof=1)))
