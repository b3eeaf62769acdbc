"""Whether a LoRA gains without harm, which decides its strength (docs/verdicts.md#lower-strengths)."""

from __future__ import annotations

from collections.abc import Mapping

from raftdiff.config.schema import RunConfig
from raftdiff.core.types import FinalPart, PairedEvaluation

from .faults import find_sample_fault
from .health import describe_blanks
from .history import History
from .share_wording import describe_lost_classes
from .shares import find_lost_classes
from .wording import format_changes, join_names

LOWER_STRENGTHS = (0.8, 0.6, 0.4)  # that a run tries after harm, in this order


def describe_harm(config: RunConfig, final: Mapping[FinalPart, PairedEvaluation]) -> str | None:
    """Return a clause on the first harm at any scale or size, or None. Other kinds of prompts do not count."""
    for part, pair in final.items():
        if part == "other-prompts":
            continue
        for index in range(len(pair.base)):
            if harm := _describe_harm_at(History.from_pair(config, pair, index), pair.round):
                return harm
    return None


def _describe_harm_at(evidence: History, round: int) -> str | None:
    if fault := find_sample_fault(evidence, round):
        return fault.reason
    _, fallen = evidence.list_changed_rewards(round)
    losses = [
        name for name in (*fallen, *evidence.list_suspected_losses(round)) if name not in evidence.accepted_losses
    ]
    if losses:
        return f"it is worse in {format_changes(evidence, round, losses)}"
    if blanks := describe_blanks(evidence.evaluations[round], evidence.base):
        return blanks
    lost_classes = find_lost_classes(evidence, round)
    return describe_lost_classes(lost_classes) if lost_classes else None


def has_gain(config: RunConfig, pair: PairedEvaluation) -> bool:
    """Return whether the objective has a significant gain that may be a useful one."""
    evidence = History.from_pair(config, pair)
    return evidence.compare(evidence.objective, pair.round).low > 0 and not evidence.rules_out_gain(pair.round)


def describe_strength(pair: PairedEvaluation) -> list[str]:
    """Return a sentence on the lower strengths that a run has tried, if it has."""
    if not pair.tried_strengths:
        return []
    if not pair.full_strength_harm:
        tried = join_names([f"{strength:g}" for strength in pair.tried_strengths])
        return [f"A lower strength did not give a gain without harm (tried: {tried})."]
    return [
        f"At its full strength, {pair.full_strength_harm}. The file is therefore scaled to {pair.strength:g} of that "
        "strength, and was evaluated again on fresh seeds. Use it at strength 1."
    ]
