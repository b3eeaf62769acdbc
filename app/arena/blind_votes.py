"""Decide from blind votes which of two models is preferred, by a test that may be read after every vote."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
from scipy.special import bdtr, betainc, betaln
from scipy.stats import binom

from .votes import Vote

ERROR_RATE = 0.025  # in each direction
VOTE_STEP = 5  # to which an estimate of missing votes is rounded up
MAX_MISSING_VOTES = 200


@dataclass(frozen=True, kw_only=True)
class Tally:
    """The votes of a model against another. `votes` and `prompts` include ties."""

    wins: int
    losses: int
    votes: int
    prompts: int
    outcome: Literal["better", "worse", "open"]
    pairs: tuple[int, int]
    """The pairs that it has won and lost, each by its first vote with a winner."""
    leads: tuple[int, ...]
    """For each prompt of these pairs, the wins minus the losses."""


def tally_votes(votes: Sequence[Vote], model: str) -> Tally:
    """Count the votes between the model with this id and one other, and test whether either is preferred.

    A model has to win more pairs than chance allows, and more prompts too, because the votes of a prompt are not
    independent. Nor are those of several raters on one pair, so only the first with a winner enters the test.
    """
    results: Counter[int] = Counter()
    result_by_pair: dict[str, int] = {}
    lead_by_prompt: Counter[str] = Counter()
    for vote in votes:
        if not vote.has_winner:
            continue
        winner = vote.left if vote.choice == "left" else vote.right
        result = 1 if winner == model else -1
        results[result] += 1
        if vote.token not in result_by_pair:
            result_by_pair[vote.token] = result
            lead_by_prompt[vote.prompt] += result
    pairs = Counter(result_by_pair.values())
    prompts_won = sum(lead > 0 for lead in lead_by_prompt.values())
    prompts_lost = sum(lead < 0 for lead in lead_by_prompt.values())
    outcome: Literal["better", "worse", "open"] = "open"
    if is_preferred(pairs[1], pairs[-1], prompts_won, prompts_lost):
        outcome = "better"
    elif is_preferred(pairs[-1], pairs[1], prompts_lost, prompts_won):
        outcome = "worse"
    num_prompts = len({vote.prompt for vote in votes})
    return Tally(
        wins=results[1],
        losses=results[-1],
        votes=len(votes),
        prompts=num_prompts,
        outcome=outcome,
        pairs=(pairs[1], pairs[-1]),
        leads=tuple(lead_by_prompt.values()),
    )


def estimate_missing_votes(tally: Tally, num_prompts: int) -> int | None:
    """Estimate the votes with a winner that would decide an open test, if they went as those so far.

    Args:
        tally: the votes so far.
        num_prompts: the number of prompts that further pairs take in turns, beginning with those without a vote.

    Returns:
        A multiple of `VOTE_STEP`, or None if `MAX_MISSING_VOTES` would not decide.
    """
    losses, wins = sorted(tally.pairs)  # of the model that leads
    if wins == losses:
        return None
    sign = 1 if tally.pairs[0] == wins else -1
    win_rate = wins / (wins + losses)
    lead_P = np.array([0] * (num_prompts - len(tally.leads)) + [sign * lead for lead in tally.leads])
    for count in range(VOTE_STEP, MAX_MISSING_VOTES + 1, VOTE_STEP):
        votes_P = np.bincount(np.arange(count) % len(lead_P), minlength=len(lead_P))
        # With k of its n further votes, a prompt is won if lead + k - (n - k) > 0.
        prompts_won = binom.sf((votes_P - lead_P) // 2, votes_P, win_rate).sum()
        prompts_lost = binom.cdf((votes_P - lead_P - 1) // 2, votes_P, win_rate).sum()
        expected = (wins + count * win_rate, losses + count * (1 - win_rate), prompts_won, prompts_lost)
        if is_preferred(*map(round, expected)):
            return count
    return None


def is_preferred(wins: int, losses: int, prompts_won: int, prompts_lost: int) -> bool:
    """Test the pairs with a beta-binomial mixture martingale (Robbins, 1970), and the prompts with a sign test.

    The martingale is the likelihood ratio of a win rate that is uniform from 1/2 to 1 against a fair coin. By Ville's
    inequality, a coin ever takes it to 1 / `ERROR_RATE` with a probability of at most `ERROR_RATE`.
    """
    if wins <= losses:
        return False
    log_likelihood = betaln(wins + 1, losses + 1) + math.log(2 * betainc(losses + 1, wins + 1, 0.5))
    if log_likelihood + (wins + losses) * math.log(2) < -math.log(ERROR_RATE):
        return False
    return bool(bdtr(prompts_lost, prompts_won + prompts_lost, 0.5) <= ERROR_RATE)
