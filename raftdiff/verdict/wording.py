"""Describe how the model of a round differs from the base model, in clauses and sentences for the user."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from raftdiff.core.types import Interval

from .evaluation import HELD_OUT_PAIRS
from .faults import find_sample_fault, find_unscored
from .health import (
    HIGH_NORM_RATIO,
    NOTABLE_LAYOUT_RATIO,
    NOTABLE_TRIGGER_LEAK,
    compare_layouts,
    compute_norm_ratio,
    compute_trigger_leak,
    describe_blanks,
    describe_truncation,
    find_diversity_loss,
)
from .history import History
from .share_wording import describe_lost_classes
from .shares import find_lost_classes


def join_names(names: Sequence[str]) -> str:
    """Join one or more names, as in "a, b and c"."""
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


# ------------------------------------------------------------------------------------------------ the summary


def list_gains(evidence: History, round: int, *, is_healthy: bool) -> list[str]:
    """Say what got better, without numbers. For a healthy model that is its objective, if no single reward."""
    config = evidence.config
    risen, fallen = evidence.list_changed_rewards(round)
    if is_healthy and not risen and evidence.compare(evidence.objective, round).low > 0:
        return [f"{_name_objective(evidence)} got better"]
    intended = [name for name in risen if name in config.penalties and name in config.trained_rewards]
    clauses = [f"{join_names(intended)} fell as intended"] if intended else []
    others = [name for name in risen if name not in intended]
    return clauses + _list_changes(evidence, others, "better", opposed=fallen)


def list_losses(evidence: History, round: int) -> list[str]:
    """Say what got worse, without numbers."""
    if fault := find_sample_fault(evidence, round):
        return [f"its samples are {fault.kind}"]
    risen, fallen = evidence.list_changed_rewards(round)
    clauses = _list_changes(evidence, fallen, "worse", opposed=risen)
    if not fallen and evidence.is_worse(round):
        clauses.append(f"{_name_objective(evidence)} got worse")
    clauses += list_doubts(evidence, round, known_losses=fallen)
    if lost_classes := find_lost_classes(evidence, round):
        clauses.append(describe_lost_classes(lost_classes))
    if unscored := find_unscored(evidence, round):
        clauses.append(f"{join_names(list(unscored))} failed on many of its samples")
    if find_diversity_loss(evidence.evaluations[round], evidence.base):
        clauses.append(f"{evidence.base.modality}s vary less")
    elif compare_layouts(evidence.evaluations[round], evidence.base).ratio < NOTABLE_LAYOUT_RATIO:
        clauses.append("images vary less in their layout")
    if compute_trigger_leak(evidence.evaluations[round]) >= NOTABLE_TRIGGER_LEAK:
        clauses.append("it also changes prompts without its trigger")
    return clauses


def list_doubts(evidence: History, round: int, known_losses: Sequence[str] = ()) -> list[str]:
    """Name the signs of harm that are large, but not significant, unless a known loss has the same meaning."""
    known_meanings = {evidence.base.meanings.get(name) for name in known_losses}
    clauses = []
    for name in evidence.list_suspected_losses(round):
        change = format_changes(evidence, round, [name])
        meaning = None if name in evidence.config.penalties else evidence.base.meanings.get(name)
        if not meaning:
            clauses.append(f"{change} may have got worse")
        elif meaning not in known_meanings:
            clauses.append(f"it possibly {meaning} worse, by {change}")
    if blanks := describe_blanks(evidence.evaluations[round], evidence.base):
        clauses.append(blanks)
    return clauses


def list_unmoved(evidence: History, round: int) -> list[str]:
    """Say which trained rewards got neither better nor worse."""
    risen, fallen = evidence.list_changed_rewards(round)
    met = evidence.list_met_rewards(round)
    names = [
        name
        for name in evidence.config.trained_rewards
        if name not in (*risen, *fallen, *met, *evidence.list_suspected_losses(round))
    ]
    clauses = [f"{join_names(names)} did not clearly change"] if names else []
    if met:
        clauses.append(f"the base model already meets {join_names(met)}")
    return clauses


def describe_sole_evidence(evidence: History) -> str:
    """Say what confirms the gain of a model that no held-out reward has checked, as a clause."""
    if evidence.objective == HELD_OUT_PAIRS:
        return "only your held-out pairs confirm the gain"
    if evidence.base.is_offline:
        return f"only the scores of {join_names(evidence.trained_rewards)} confirm the gain"
    return "only the trained rewards confirm the gain"


def _name_objective(evidence: History) -> str:
    return "the agreement with your pairs" if evidence.objective == HELD_OUT_PAIRS else "the combined reward"


def _list_changes(evidence: History, names: Sequence[str], direction: str, opposed: Sequence[str]) -> list[str]:
    """Use the plain meaning of a reward, unless it is a penalty or one with the same meaning went the other way."""
    meanings = evidence.base.meanings
    disputed = {meanings.get(name) for name in (*opposed, *evidence.config.penalties)}
    names_by_meaning: dict[str | None, list[str]] = {}
    for name in names:
        meaning = None if meanings.get(name) in disputed else meanings.get(name)
        names_by_meaning.setdefault(meaning, []).append(name)
    return [
        f"it {meaning} {direction} ({', '.join(group)})" if meaning else f"{join_names(group)} got {direction}"
        for meaning, group in names_by_meaning.items()
    ]


# ------------------------------------------------------------------------------------------------ the details


def describe_gain(evidence: History, gain: Interval) -> str:
    """Describe the gain in the objective, as a clause."""
    if evidence.objective == HELD_OUT_PAIRS:
        return f"it prefers the chosen sample in {0.5 + gain.mean:.0%} of {gain.count} held-out pairs"
    return f"its reward differs from the base model's by {gain.mean:+.3g}"


def describe_rewards(evidence: History, round: int) -> list[str]:
    """Return a sentence on the better rewards and one on the worse ones, if there are any."""
    risen, fallen = evidence.list_changed_rewards(round)
    groups = {"Better": risen, "Worse": fallen}
    return [f"{label}: {format_changes(evidence, round, names)}." for label, names in groups.items() if names]


def format_changes(evidence: History, round: int, names: Sequence[str]) -> str:
    """Format the means of rewards before and after, with enough decimals for two digits of their difference."""
    changes = []
    for name in names:
        means = [evidence.get_mean(name, 0), evidence.get_mean(name, round)]
        decimals = max(0, 1 - math.floor(math.log10(abs(means[1] - means[0]) or 1)))
        before, after = (np.format_float_positional(np.round(mean, decimals) + 0.0, trim="-") for mean in means)
        aim = "; the aim is to lower it" if name in evidence.config.penalties else ""
        changes.append(f"{name} ({before} to {after}{aim})")
    return ", ".join(changes)


def list_symptoms(evidence: History, round: int) -> list[str]:
    """Describe each measure of health that is worth a look, as a clause."""
    evaluation, base = evidence.evaluations[round], evidence.base
    symptoms = []
    if loss := find_diversity_loss(evaluation, base):
        symptoms.append(loss.describe())
    layouts = compare_layouts(evaluation, base)
    if layouts.ratio < NOTABLE_LAYOUT_RATIO:
        symptoms.append(layouts.describe())
    if truncation := describe_truncation(evaluation, base):
        symptoms.append(truncation)
    norm_ratio = compute_norm_ratio(evaluation, base)
    if norm_ratio >= HIGH_NORM_RATIO:
        advice = "check for oversharpened or oversaturated images"
        symptoms.append(f"the prediction norm is {norm_ratio:.2f} times the base model's, so {advice}")
    return symptoms


def describe_trigger_leak(evidence: History, round: int) -> list[str]:
    """Return a sentence on what happens to prompts without the trigger, if that was measured."""
    leak = compute_trigger_leak(evidence.evaluations[round])
    if math.isnan(leak):
        return []
    if leak < NOTABLE_TRIGGER_LEAK:
        return [f"Without the trigger, images change only {leak:.0%} as much as with it."]
    amount = "as much" if leak >= 0.995 else f"{leak:.0%} as much"
    return [
        f"Without the trigger, images change {amount} as with it, so expect what it has learned in other prompts too "
        "(docs/example-images.md#other-prompts)."
    ]


def describe_other_prompts(evidence: History, round: int) -> str:
    """Describe the evaluation on `evaluation.other_prompts` in a sentence."""
    fault = find_sample_fault(evidence, round)
    clauses = [fault.reason] if fault else []
    if fallen := evidence.list_changed_rewards(round)[1]:
        clauses.append(f"it is worse in {format_changes(evidence, round, fallen)}")
    elif evidence.is_worse(round):
        clauses.append(f"{describe_gain(evidence, evidence.compare(evidence.objective, round))}, a significant loss")
    clauses += [] if fault else list_doubts(evidence, round)
    clauses += find_unscored(evidence, round).values()
    if not clauses and evidence.rewards:
        clauses.append(f"no loss in {join_names(evidence.rewards)} is significant")
    if not fault:
        clauses += list_symptoms(evidence, round)
    config = evidence.config
    weighted = [reward for reward in (*config.rewards, *config.evaluation.held_out_rewards) if reward.weight]
    left_out = [reward.reported_name for reward in weighted if reward.reported_name not in evidence.base.per_sample]
    if not evidence.rewards:
        clauses.append("no reward can judge it, so compare the pairs in the report")
    elif left_out:
        clauses.append(f"{join_names(left_out)} cannot judge it")
    return f"On {evidence.num_prompts} prompts of other kinds, {', and '.join(clauses)}."
