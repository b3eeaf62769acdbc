"""What a round needs to know about the rewards of earlier rounds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from .types import Moments, RoundReport


@dataclass(kw_only=True)
class RewardHistory:
    """The statistics and ties of the rewards in earlier rounds.

    Create an empty one before the first round, and pass it to `sample_candidates`, `score_groups` and `Learner.update`.
    The last two add their round to it. To continue a loop exactly, save it along with the learner.
    """

    moments: dict[str, Moments] = field(default_factory=dict)
    """The moments of each reward over all samples so far, by its name."""
    tied_prompts: dict[int, tuple[str, ...]] = field(default_factory=dict)
    """By round, the ids of the prompts whose samples all had the same reward, and were not trained on."""
    counts_shares: bool = False
    """Whether a trained reward has target shares. No prompt then counts as tied, and so none skips a turn: the most
    biased prompts tie most often, and the shares would look more even without them. Pairs also count by
    their gap across prompts (`weigh_pairs_by_range`)."""

    @classmethod
    def from_reports(cls, reports: Sequence[RoundReport]) -> RewardHistory:
        """Return the history after the last of a run's reports, which start with that of the base model."""
        tied_prompts = {report.round: report.tied_prompts for report in reports[1:]}
        return cls(moments=dict(reports[-1].moments), tied_prompts=tied_prompts)
