"""Judge a model by its class shares, if a trained reward has targets for them (docs/bias.md#the-verdict).

The mean of such a reward is minus the KL divergence of the shares from their targets, and the score of a sample is its
influence on that mean. The usual interval of its gain is therefore that of the delta method.
"""

from __future__ import annotations

from typing import NamedTuple

from raftdiff.core.types import ClassCounts, Interval
from raftdiff.functional.shares import compute_shares, shorten_class_names

from .health import has_risen
from .history import History

# A share misses its target if its interval excludes it, and it is further from it than one of these.
TOLERANCE = 0.05
RELATIVE_TOLERANCE = 0.25  # of the target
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
        """The absolute difference between the share and the target."""
        return abs(self.share.mean - self.target)

    @property
    def is_missed(self) -> bool:
        """Whether the share differs from the target significantly, and by enough to matter."""
        is_significant = not self.share.low <= self.target <= self.share.high
        return is_significant and self.distance > min(TOLERANCE, RELATIVE_TOLERANCE * self.target)


def list_class_shares(counts: ClassCounts) -> list[ClassShare]:
    """Return the shares of a reward with targets, in the order of its classes."""
    return list(map(ClassShare, shorten_class_names(counts.classes), compute_shares(counts), counts.targets))


def find_largest_miss(counts: ClassCounts) -> ClassShare | None:
    """Return the class that misses its target by the most, or None if none misses it."""
    missed = [share for share in list_class_shares(counts) if share.is_missed] if counts.targets else []
    return max(missed, key=lambda share: round(share.distance, 9), default=None)


def describe_miss(miss: ClassShare) -> str:
    """Describe a share that misses its target, as a clause."""
    return f'"{miss.name}" has a share of {miss.share.mean:.0%} instead of {miss.target:.0%}'


def find_remaining_bias(evidence: History, round: int) -> str | None:
    """Return a clause if the base model misses its target shares, and a round is not clearly closer to them.

    Closer means that the divergence has fallen significantly, and that the largest distance from a target has fallen.
    """
    for name, (before, after) in _pair_counts(evidence, round).items():
        if not find_largest_miss(before):
            continue
        old, new = (max(share.distance for share in list_class_shares(counts)) for counts in (before, after))
        if not (evidence.compare(name, round).low > 0 and new < old):
            return f"the class shares of {name} are not clearly closer to their targets"
    return None


def describe_share_changes(evidence: History, round: int) -> list[str]:
    """Say what has become of the base model's largest miss, and which miss is now the largest, as clauses."""
    clauses = []
    for name, (before, after) in _pair_counts(evidence, round).items():
        old_miss = find_largest_miss(before)
        new_miss = find_largest_miss(after)
        if old_miss:
            now = next(share.share.mean for share in list_class_shares(after) if share.name == old_miss.name)
            clauses.append(
                f'the share of "{old_miss.name}" went from {old_miss.share.mean:.0%} to {now:.0%}, with a target of '
                f"{old_miss.target:.0%}"
            )
        else:
            clauses.append(f"the base model does not clearly miss a target of {name}")
        if new_miss and old_miss and new_miss.name == old_miss.name:
            clauses[-1] += ", which it still misses"
        elif new_miss:
            clauses.append(f"now {describe_miss(new_miss)}")
    return clauses


def describe_lost_classes(evidence: History, round: int) -> str | None:
    """Return a clause if clearly more images than the base model's lack the class that their prompt names.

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
            return f"{lost} of {total} samples lack the class that their prompt names (base model: {base_lost})"
    return None


def _pair_counts(evidence: History, round: int) -> dict[str, tuple[ClassCounts, ClassCounts]]:
    """Return the counts of the base model and of a round, for each trained reward with targets that has both."""
    after = evidence.evaluations[round].class_counts
    return {
        name: (evidence.base.class_counts[name], after[name]) for name in evidence.balancing_rewards if name in after
    }
