"""Pruning: which candidates of a prompt to continue with, and which schedule suits a model and its rewards."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise
from statistics import fmean

from scipy.stats import spearmanr

from raftdiff.config.sections import PruningStage

ENOUGH = 0.95  # share of the gain that a proposed schedule keeps
MAX_PREVIEWS = 8  # steps at which a probe makes previews
LAST_PREVIEW = 0.7  # share of the steps after which pruning saves too little


def select_survivors(reward_K: Sequence[float | None], keep: int, *, pairs: bool = False) -> list[int]:
    """The positions of the `keep` candidates with the highest rewards, in order. Those without one come last.

    Args:
        pairs: continue with the best and the worst candidates in turn, for pairs of both.

    >>> select_survivors([0.1, 0.4, None, 0.3, 0.2], 2)
    [1, 3]
    >>> select_survivors([0.1, 0.4, None, 0.3, 0.2], 2, pairs=True)
    [0, 1]
    """
    ranked = sorted((k for k, reward in enumerate(reward_K) if reward is not None), key=lambda k: -(reward_K[k] or 0.0))
    if pairs:
        ranked = [k for ends in zip(ranked, reversed(ranked), strict=True) for k in ends][: len(ranked)]
    return sorted([*ranked, *(k for k, reward in enumerate(reward_K) if reward is None)][:keep])


def compute_pass_fraction(pruning: Sequence[PruningStage], samples_per_prompt: int, steps: int) -> float:
    """The denoiser passes of a schedule, as a share of those of finishing all candidates.

    >>> compute_pass_fraction([PruningStage(after=2, keep=4), PruningStage(after=5, keep=1)], 8, 10)
    0.4125
    """
    stops = (0, *(stage.after for stage in pruning), steps)
    left = (samples_per_prompt, *(stage.keep for stage in pruning))
    taken = sum(rows * (end - start) for rows, (start, end) in zip(left, pairwise(stops), strict=True))
    return taken / (samples_per_prompt * steps)


def choose_preview_steps(steps: int) -> list[int]:
    """The steps after which a probe makes previews, at most MAX_PREVIEWS of them, evenly spread.

    >>> choose_preview_steps(10), choose_preview_steps(25)
    ([1, 2, 3, 4, 5, 6, 7], [2, 4, 6, 8, 10, 12, 14, 17])
    """
    last = max(1, int(LAST_PREVIEW * steps))
    return sorted({max(1, last * i // MAX_PREVIEWS) for i in range(1, MAX_PREVIEWS + 1)})


@dataclass(frozen=True, kw_only=True)
class PreviewRewards:
    """The rewards of finished samples and of their previews. None for those that could not be scored.

    PreviewRewards(preview_PK={2: [[0.3, -0.1], ...], 4: ...}, reward_PK=[[0.4, -0.2], ...], steps=10, needed=1)
    """

    preview_PK: Mapping[int, Sequence[Sequence[float | None]]]
    """The rewards of the previews after some of the steps."""
    reward_PK: Sequence[Sequence[float | None]]
    """The rewards of the finished samples, all K of each prompt."""
    steps: int
    """Number of denoising steps."""
    needed: int
    """Number of samples of each prompt that the algorithm needs."""
    pairs: bool = False
    """Whether it learns from pairs, of the best and the worst sample."""

    def correlation(self, after: int) -> float:
        """The rank correlation between the rewards of previews and finished samples, as a mean over the prompts."""
        found = []
        for preview_K, reward_K in zip(self.preview_PK[after], self.reward_PK, strict=True):
            both = [(p, r) for p, r in zip(preview_K, reward_K, strict=True) if p is not None and r is not None]
            previews, rewards = {p for p, _ in both}, {r for _, r in both}
            if len(previews) > 1 and len(rewards) > 1:
                found.append(float(spearmanr(both).statistic))
        return fmean(found) if found else 0.0

    def gain(self, pruning: Sequence[PruningStage]) -> float:
        """The share of the gain of selection that a schedule keeps. The gain is that of the best samples over the mean,
        or for pairs the difference between the best and the worst sample."""
        kept = possible = 0.0
        for p, reward_K in enumerate(self.reward_PK):
            left = list(range(len(reward_K)))
            for stage in pruning:
                preview_K = self.preview_PK[stage.after][p]
                left = [left[i] for i in select_survivors([preview_K[k] for k in left], stage.keep, pairs=self.pairs)]
            every = sorted(reward for reward in reward_K if reward is not None)
            finished = sorted(reward for k in left if (reward := reward_K[k]) is not None)
            if finished:
                kept += self._gain(finished, every)
            if every:
                possible += self._gain(every, every)
        return kept / possible if possible else 0.0

    def _gain(self, finished: Sequence[float], every: Sequence[float]) -> float:
        return finished[-1] - finished[0] if self.pairs else fmean(finished[-self.needed :]) - fmean(every)

    def passes(self, pruning: Sequence[PruningStage]) -> float:
        """The share of the denoiser passes that a schedule takes."""
        return compute_pass_fraction(pruning, len(self.reward_PK[0]), self.steps)

    def at(self, after: int) -> list[PruningStage]:
        """The schedule that rejects all samples but the needed ones after one step."""
        return [PruningStage(after=after, keep=self.needed)]

    def propose(self) -> list[PruningStage]:
        """The schedule of one or two stages with the fewest passes that keeps ENOUGH of the gain, or none."""
        count = len(self.reward_PK[0])
        halves = [count >> i for i in range(1, count.bit_length()) if count >> i > self.needed]
        schedules = [self.at(after) for after in self.preview_PK]
        schedules += [
            [PruningStage(after=first, keep=keep), *self.at(second)]
            for first, second in combinations(self.preview_PK, 2)
            for keep in halves
        ]
        return min((s for s in schedules if self.gain(s) >= ENOUGH), key=self.passes, default=[])

    def table(self) -> list[dict[str, float]]:
        """What a single cut after each of the steps would do, as rows of `after`, `correlation`, `gain` and
        `passes`."""
        return [
            {
                "after": after,
                "correlation": round(self.correlation(after), 3),
                "gain": round(self.gain(self.at(after)), 3),
                "passes": round(self.passes(self.at(after)), 3),
            }
            for after in self.preview_PK
        ]

    def describe(self, pruning: Sequence[PruningStage]) -> str:
        """Describe a proposed schedule in one line, as on the prompts of the probe."""
        if not pruning:
            return f"no pruning keeps {ENOUGH:.0%} of the gain, so all samples are finished"
        stages = ", ".join(f"{stage.keep} after step {stage.after}" for stage in pruning)
        gain, passes = self.gain(pruning), self.passes(pruning)
        return f"continue with {stages}: {gain:.0%} of the gain for {passes:.0%} of the passes"
