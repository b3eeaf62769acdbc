"""Correct the gains of a round for having been chosen as the best of several on the same prompts."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np

from raftdiff.core.types import PairedEvaluation
from raftdiff.functional.intervals import estimate_choice_bias
from raftdiff.functional.seeds import take_evenly

from .history import History


def correct_for_choice(history: History, pair: PairedEvaluation) -> PairedEvaluation:
    """Widen the intervals of the gains of a round that the interim evaluations have chosen.

    If `pair` has the same samples, that is Bonferroni's correction. On fresh seeds, the round may still suit these
    prompts by luck, so each interval is extended by `estimate_choice_bias`.
    """
    if pair.num_candidates == 1:
        pair = replace(pair, choice_bias=_estimate_biases(history, History.from_pair(history.config, pair), pair.round))
    evaluations = []
    for index, evaluation in enumerate(pair.aligned):
        evidence = History.from_pair(history.config, pair, index)
        gains = dict(evaluation.gains)
        for name in gains if pair.num_candidates > 1 else evidence.choice_bias:
            if not math.isnan(gains[name].low):  # the diversity of a single prompt has no interval
                widened = evidence.compare(name, pair.round)
                gains[name] = replace(gains[name], low=widened.low, high=widened.high)
        evaluations.append(replace(evaluation, gains=gains))
    return replace(pair, aligned=tuple(evaluations))


def _estimate_biases(history: History, evidence: History, round: int) -> dict[str, float]:
    rivals = [other for other in history.rounds if other != round]
    if not rivals or round not in history.rounds or history.objective != "reward":
        return {}
    interim_indices = take_evenly(range(evidence.num_prompts), history.config.evaluation.num_interim_prompts)
    if len(interim_indices) != history.num_prompts:  # `evidence` is on other prompts
        return {}
    rival_gain_RP = np.ma.masked_invalid([history.compute_prompt_gains("reward", other) for other in rivals])
    lead_P = np.full(evidence.num_prompts, math.nan)
    lead_P[interim_indices] = history.compute_prompt_gains("reward", round) - rival_gain_RP.mean(0).filled(math.nan)
    names = [name for name in ("reward", *evidence.rewards) if name in evidence.evaluations[round].gains]
    num_candidates = len(history.rounds)
    return {
        name: estimate_choice_bias(evidence.compute_prompt_gains(name, round), lead_P, num_candidates) for name in names
    }
