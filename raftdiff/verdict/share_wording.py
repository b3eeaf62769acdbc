"""Put the findings of `shares.py` into words.

A model card quotes a verdict's summary and message, and must hold no prompts. So only its advice names them.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import zip_longest

from raftdiff.core.errors import truncate
from raftdiff.core.types import ClassCounts

from .history import History
from .shares import Bias, ClassShare, LostClasses, compare_biases, measure_bias

MAX_NAMED_PROMPTS = 6  # in a sentence. A report marks all
MAX_PROMPT_LENGTH = 60


def describe_biases(class_counts: Mapping[str, ClassCounts]) -> list[str]:
    """Say in sentences how one model is biased, by each reward that has targets."""
    sentences = []
    for name, counts in class_counts.items():
        if not counts.targets:
            continue
        bias = measure_bias(counts)
        if miss := bias.largest_miss:
            sentences.append(f"The model misses the targets of {name}: {_describe_share(miss)}.")
        if bias.is_by_prompt:
            sentences.append(_describe_leaning_prompts(name, bias))
        if not bias.is_clear:
            sentences.append(f"The model does not clearly miss a target of {name}. More seeds give a closer count.")
    return sentences


def describe_share_changes(evidence: History, round: int) -> list[str]:
    """Say in clauses how far the shares are from their targets, and what has become of the base model's bias."""
    clauses = []
    for name, (before, after) in compare_biases(evidence, round).items():
        clauses.append(_describe_distance(name, after))
        old_miss = before.largest_miss
        if old_miss:
            now = after.shares[before.shares.index(old_miss)]
            clauses.append(
                f'the share of "{old_miss.name}" went from {old_miss.share.mean:.0%} to {now.share.mean:.0%}, with a '
                f"target of {old_miss.target:.0%}{', which it still misses' if now.is_missed else ''}"
            )
        elif not before.is_clear:
            clauses.append("the base model does not clearly miss a target")
        worst = after.largest_miss or after.furthest
        if worst.is_far and not (old_miss and old_miss.name == worst.name):
            clauses.append(f"now {_describe_share(worst)}")
        if before.is_by_prompt or after.is_by_prompt:
            clauses.append(
                f"{_count_leaning(after)} prompts clearly lean to a class (base model: {_count_leaning(before)})"
            )
    return clauses


def name_leaning_prompts(evidence: History, round: int) -> list[str]:
    """Return a sentence for each trained reward by which single prompts of a round are biased."""
    biases = compare_biases(evidence, round)
    return [_describe_leaning_prompts(name, after) for name, (_, after) in biases.items() if after.is_by_prompt]


def describe_lost_classes(counts: LostClasses) -> str:
    """Say in a clause how many samples lack the class of their prompt."""
    return (
        f"{counts.lost} of {counts.total} samples lack the class that their prompt names "
        f"(base model: {counts.base_lost})"
    )


def _describe_share(share: ClassShare) -> str:
    return f'"{share.name}" has a share of {share.share.mean:.0%} instead of {share.target:.0%}'


def _describe_distance(name: str, bias: Bias) -> str:
    num_points = max(1, round(100 * bias.furthest.distance))
    points = f"{num_points} point{'s' if num_points > 1 else ''}"
    if not bias.furthest.is_far and not bias.largest_miss:
        return f"the total shares of {name} are within {points} of their targets"
    doubt = "" if bias.largest_miss else ", which may be chance"
    return f"the total shares of {name} are up to {points} from their targets{doubt}"


def _count_leaning(bias: Bias) -> str:
    count = len(bias.leaning) or ("some" if bias.prompts_differ else "none")
    return f"{count} of {bias.num_prompts}"


def _describe_leaning_prompts(name: str, bias: Bias) -> str:
    if not bias.leaning:
        return f"The classes of {name} depend on the prompt. More seeds would show which prompts lean."
    by_class: dict[str, list[str]] = {}
    for text, share in bias.leaning.items():
        example = f'"{truncate(text, MAX_PROMPT_LENGTH)}" ({share.name} {share.share.mean:.0%})'
        by_class.setdefault(share.name, []).append(example)
    # The classes take turns, so that pilots are named beside nurses.
    examples = [example for turn in zip_longest(*by_class.values()) for example in turn if example]
    lead_in = ", such as" if len(examples) > MAX_NAMED_PROMPTS else ":"
    return (
        f"{_count_leaning(bias)} prompts lean to a class of {name}{lead_in} {', '.join(examples[:MAX_NAMED_PROMPTS])}."
    )
