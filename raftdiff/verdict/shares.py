"""Judge a model by its class shares, if a trained reward has targets for them (docs/bias.md#the-verdict).

The mean of such a reward estimates minus the KL divergence of the total shares from their targets, and a part of that
of a prompt's shares from the total. The score of a sample is its influence on that mean, so the usual interval of its
gain is that of the delta method. `share_wording.py` puts the findings into words.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import scipy  # loads its submodules on first use
import torch

from raftdiff.core.class_reward import compute_agreement
from raftdiff.core.types import ClassCounts, Interval
from raftdiff.functional.intervals import CONFIDENCE_LEVEL
from raftdiff.functional.shares import compute_shares, shorten_class_names

from .health import has_risen
from .history import History

# A share must be further from its target than one of these to matter.
TOLERANCE = 0.05
RELATIVE_TOLERANCE = 0.25  # of the target
MIN_AGREEMENT = 0.1  # at which prompts differ by enough to matter: of two classes, half have 66% and half 34%
# A prompt that is left out sets a class if this many of the base model's images have it, and this fraction.
MIN_NAMED_COUNT = 4
MIN_NAMED_FRACTION = 0.75


class ClassShare(NamedTuple):
    """The share of a class, beside its target."""

    name: str
    share: Interval
    target: float

    @property
    def distance(self) -> float:
        """The absolute difference between the share and the target, rounded so that equal ones tie."""
        return round(abs(self.share.mean - self.target), 9)

    @property
    def is_far(self) -> bool:
        """Whether the distance matters, unless it is chance."""
        return self.distance > min(TOLERANCE, RELATIVE_TOLERANCE * self.target)

    @property
    def is_missed(self) -> bool:
        """Whether the share differs from the target significantly, and by enough to matter."""
        return self.is_far and not self.share.low <= self.target <= self.share.high


@dataclass(frozen=True, kw_only=True)
class Bias:
    """How the classes of one model's samples differ from their targets, in total and for each prompt."""

    shares: list[ClassShare]
    """Over all prompts, in the order of the classes."""
    leaning: dict[str, ClassShare]
    """The class that a prompt clearly has too often, by its text, the clearest first. Empty with a single prompt."""
    num_prompts: int
    prompts_differ: bool
    """Whether the class clearly depends on the prompt. That takes fewer seeds to show than which prompts lean."""

    @property
    def furthest(self) -> ClassShare:
        """The class that is furthest from its target."""
        return max(self.shares, key=lambda share: share.distance)

    @property
    def largest_miss(self) -> ClassShare | None:
        """The class that misses its target by the most, or None if none misses it."""
        return max((share for share in self.shares if share.is_missed), key=lambda share: share.distance, default=None)

    @property
    def is_by_prompt(self) -> bool:
        """Whether single prompts are clearly biased."""
        return bool(self.leaning) or self.prompts_differ

    @property
    def is_clear(self) -> bool:
        """Whether the total or single prompts are clearly biased."""
        return self.largest_miss is not None or self.is_by_prompt


class LostClasses(NamedTuple):
    """How many of the samples whose prompt names a class lack it."""

    lost: int
    base_lost: int
    total: int


def measure_bias(counts: ClassCounts) -> Bias:
    """Compare the counts of a reward that has targets with those."""
    count_PC = np.array(list(counts.by_prompt.values()))
    return Bias(
        shares=_list_class_shares(counts),
        leaning=_find_leaning_prompts(counts, count_PC) if len(count_PC) > 1 else {},
        num_prompts=len(count_PC),
        prompts_differ=_do_prompts_differ(count_PC),
    )


def _list_class_shares(counts: ClassCounts, prompt: str | None = None) -> list[ClassShare]:
    return list(map(ClassShare, shorten_class_names(counts.classes), compute_shares(counts, prompt), counts.targets))


def _find_leaning_prompts(counts: ClassCounts, count_PC: np.ndarray) -> dict[str, ClassShare]:
    """Test each count against its target, with a false discovery rate of 5% over all (Benjamini and Hochberg, 1995)."""
    p_value_PC = scipy.stats.binom.sf(count_PC - 1, count_PC.sum(1, keepdims=True), counts.targets)
    adjusted_PC = scipy.stats.false_discovery_control(p_value_PC, axis=None).reshape(count_PC.shape)
    prompts = list(counts.by_prompt)
    leaning = {}
    for row in np.argsort(p_value_PC.min(1), kind="stable"):
        index = p_value_PC[row].argmin()
        if adjusted_PC[row, index] < 1 - CONFIDENCE_LEVEL:
            share = _list_class_shares(counts, prompts[row])[index]
            if share.is_far:
                leaning[prompts[row]] = share
    return leaning


def _do_prompts_differ(count_PC: np.ndarray) -> bool:
    """Apply Pearson's test of independence, at 1% because it is one more chance of a false alarm."""
    if compute_agreement(torch.from_numpy(count_PC)) < MIN_AGREEMENT:
        return False
    return bool(scipy.stats.chi2_contingency(count_PC[:, count_PC.any(0)]).pvalue < 0.01)


def compare_biases(evidence: History, round: int) -> dict[str, tuple[Bias, Bias]]:
    """Return the bias of the base model and that of a round, by the name of each trained reward with targets."""
    pairs = _pair_counts(evidence, round)
    return {name: (measure_bias(before), measure_bias(after)) for name, (before, after) in pairs.items()}


def list_unreduced_biases(evidence: History, round: int) -> list[str]:
    """Return the names of the rewards by which the base model is biased, and a round not clearly less so.

    The divergence must have fallen significantly. If the total missed a target, its largest distance must have fallen.
    """
    names = []
    for name, (before, after) in compare_biases(evidence, round).items():
        is_total_closer = not before.largest_miss or after.furthest.distance < before.furthest.distance
        if before.is_clear and not (evidence.compare(name, round).low > 0 and is_total_closer):
            names.append(name)
    return names


def has_remaining_bias(evidence: History, round: int) -> bool:
    """Return whether a round is clearly biased by one of the trained rewards."""
    return any(after.is_clear for _, after in compare_biases(evidence, round).values())


def find_lost_classes(evidence: History, round: int) -> LostClasses | None:
    """Return the counts if clearly more images than the base model's lack the class that their prompt names.

    The base model tells which class that is, because a word may have another meaning, as in "a white cat".
    """
    for before, after in _pair_counts(evidence, round).values():
        total = base_lost = lost = 0
        for text in before.left_out.keys() & after.left_out.keys():
            old, new = before.left_out[text], after.left_out[text]
            if max(old) >= max(MIN_NAMED_COUNT, MIN_NAMED_FRACTION * sum(old)):
                total += max(sum(old), sum(new))
                base_lost += sum(old) - max(old)
                lost += sum(new) - new[old.index(max(old))]
        if has_risen(lost, base_lost, total, TOLERANCE):
            return LostClasses(lost, base_lost, total)
    return None


def _pair_counts(evidence: History, round: int) -> dict[str, tuple[ClassCounts, ClassCounts]]:
    """Return the counts of the base model and of a round, for each trained reward with targets that has both."""
    after = evidence.evaluations[round].class_counts
    return {
        name: (evidence.base.class_counts[name], after[name]) for name in evidence.balancing_rewards if name in after
    }
