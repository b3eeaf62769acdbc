"""Choose among mixes of LoRAs that trade several goals (docs/two-goals.md)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import PairedEvaluation
from raftdiff.functional.intervals import MIN_COUNT

from .faults import find_sample_fault
from .history import History
from .strength import describe_harm
from .wording import join_names, list_losses

Mix = tuple[float, ...]
"""The strength of each LoRA."""

TOTAL_STRENGTHS = (1.0, 1.5, 2.0)  # of the even mixes. LoRAs that change different things can be added in full


class MixChoice(NamedTuple):
    """What the evaluations of several mixes say."""

    frontier: list[Mix]
    """The sound mixes that neither another one nor the base model beats in every goal, by their means."""
    harm: dict[Mix, str]
    """A clause for each mix that does harm. Losses in the goals do not count."""
    recommended: Mix | None
    summary: str
    """The recommendation, or the reason why there is none."""


def list_default_mixes(num_loras: int) -> list[Mix]:
    """Return each LoRA alone, each halfway to the even mix, and the even mix at the `TOTAL_STRENGTHS`.

    >>> list_default_mixes(2)
    [(1.0, 0.0), (0.75, 0.25), (0.5, 0.5), (0.25, 0.75), (0.0, 1.0), (0.75, 0.75), (1.0, 1.0)]
    """
    alone = np.eye(num_loras)
    even = np.full(num_loras, 1 / num_loras)
    mixes = [*alone, *((alone + even) / 2), *(total * even for total in TOTAL_STRENGTHS)]
    ordered = sorted(mixes, key=lambda mix: (round(mix.sum(), 2), *-mix))
    return [tuple(round(float(strength), 2) for strength in mix) for mix in ordered]


def format_mix(mix: Mix | float) -> str:
    """Format the strengths of a mix, or that of one LoRA, as the command line takes them."""
    return " ".join(f"{strength:g}" for strength in np.atleast_1d(mix))


def choose_mix(config: RunConfig, pairs: Mapping[Mix, PairedEvaluation]) -> MixChoice:
    """Recommend the mix whose weakest goal gains most, among those that improve every goal without harm.

    A gain counts as a fraction of the best one that any sound mix has in that goal. The goals are `config.rewards`.
    """
    evidence = {mix: History.from_pair(config, pair) for mix, pair in pairs.items()}
    goals = next(iter(evidence.values())).trained_rewards
    gains = {
        mix: np.array([each.orient(goal, each.compare(goal, pairs[mix].round)).mean for goal in goals])
        for mix, each in evidence.items()
        if not find_sample_fault(each, pairs[mix].round)
    }
    rivals = [np.zeros(len(goals)), *gains.values()]
    frontier = [mix for mix, gain_G in gains.items() if not any(_beats(rival_G, gain_G) for rival_G in rivals)]
    harm = {mix: clause for mix, pair in pairs.items() if (clause := describe_harm(config, {"held-out": pair}))}
    improved = {
        mix: [goal for goal in goals if _has_gain(each, goal, pairs[mix].round)] for mix, each in evidence.items()
    }
    candidates = [mix for mix in gains if improved[mix] == goals and mix not in harm]
    if not candidates:
        return MixChoice(frontier, harm, None, f"No mix is recommended, because {_explain(evidence, improved, harm)}.")

    best_G = np.nanmax(rivals, axis=0)
    mix = max(candidates, key=lambda mix: (gains[mix] / best_G).min())
    kept = [f"{fraction:.0%} in {goal}" for goal, fraction in zip(goals, gains[mix] / best_G, strict=True)]
    losses = list_losses(evidence[mix], pairs[mix].round)
    exception = f", except that {join_names(losses)}" if losses else ""
    summary = (
        f"Use the strengths {format_mix(mix)}, if its samples in the report look right: this mix improves every goal "
        f"without measured harm{exception}. Of the best gain of any mix, it keeps {join_names(kept)}."
    )
    return MixChoice(frontier, harm, mix, summary)


def _beats(first_G: np.ndarray, second_G: np.ndarray) -> bool:
    return bool((first_G >= second_G).all() and (first_G > second_G).any())


def _has_gain(evidence: History, goal: str, round: int) -> bool:
    return evidence.compare(goal, round).count >= MIN_COUNT and evidence.has_significant_gain(goal, round)


def _explain(evidence: Mapping[Mix, History], improved: Mapping[Mix, list[str]], harm: Mapping[Mix, str]) -> str:
    """Say why no mix improves every goal without harm."""
    first = next(iter(evidence.values()))
    goals = first.trained_rewards
    if first.compare("reward", first.rounds[0]).count < MIN_COUNT:
        return f"there are too few scores to tell. Evaluate on at least {MIN_COUNT} prompts"
    if harmful := [mix for mix in harm if improved[mix] == goals]:
        mix = harmful[0]
        example = f"At the strengths {format_mix(mix)}, {harm[mix]}"
        return f"each one that improves every goal does harm. {example}. Try lower strengths"
    if unmoved := [goal for goal in goals if not any(goal in names for names in improved.values())]:
        return f"none clearly improves {join_names(unmoved)}. Evaluate with more seeds, or train for longer"
    return "none clearly improves all goals at once. Choose one that no other beats, or evaluate with more seeds"
