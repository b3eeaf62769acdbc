"""Candidate pruning: which candidates of a prompt to keep denoising, and which schedule suits a model and rewards."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from statistics import fmean

from scipy.stats import spearmanr

from raftdiff.config.schema import PruningStage

MIN_RETAINED_GAIN = 0.95  # fraction of the gain of selection that a proposed schedule must retain
MAX_PREVIEWS = 8  # number of steps at which a probe makes previews
MAX_PREVIEW_FRACTION = 0.7  # of the denoising steps; later pruning saves too little


def select_survivors(reward_K: Sequence[float | None], keep: int, *, pairs: bool = False) -> list[int]:
    """Select the candidates that survive a pruning stage.

    Args:
        reward_K: the reward of each candidate's preview. Candidates with None are chosen last.
        keep: the number of candidates to keep.
        pairs: alternate between the best and the worst candidates, instead of keeping only the best.

    Returns:
        The indices of the survivors, in ascending order.

    Example:
        >>> select_survivors([0.1, 0.4, None, 0.3, 0.2], 2)
        [1, 3]
        >>> select_survivors([0.1, 0.4, None, 0.3, 0.2], 2, pairs=True)
        [0, 1]
    """
    rewards = {index: reward for index, reward in enumerate(reward_K) if reward is not None}
    unscored = [index for index, reward in enumerate(reward_K) if reward is None]
    ranked = sorted(rewards, key=lambda index: -rewards[index])
    if pairs:
        alternating = []
        for best, worst in zip(ranked, reversed(ranked), strict=True):
            alternating += [best, worst]
        ranked = alternating[: len(ranked)]
    return sorted((ranked + unscored)[:keep])


def compute_pass_fraction(pruning: Sequence[PruningStage], samples_per_prompt: int, steps: int) -> float:
    """Compute the cost of a pruning schedule, relative to finishing all candidates.

    Args:
        pruning: the stages of the schedule, in order.
        samples_per_prompt: the number of candidates at the start.
        steps: the number of denoising steps.

    Returns:
        The fraction of the denoiser passes that remain. It can exceed 1 with drafts, whose steps are not reused.

    Example:
        >>> compute_pass_fraction([PruningStage(after=2, keep=4), PruningStage(after=5, keep=1)], 8, 10)
        0.4125
    """
    num_passes = 0
    num_candidates = samples_per_prompt
    steps_done = 0
    for stage in pruning:
        num_passes += num_candidates * (stage.after - steps_done)
        num_candidates = stage.keep
        steps_done = 0 if stage.draft else stage.after
    num_passes += num_candidates * (steps - steps_done)
    return num_passes / (samples_per_prompt * steps)


def choose_preview_steps(steps: int) -> list[int]:
    """Choose the steps after which a probe makes previews.

    Args:
        steps: the number of denoising steps.

    Returns:
        At most `MAX_PREVIEWS` evenly spaced steps, in ascending order.

    Example:
        >>> choose_preview_steps(10), choose_preview_steps(25)
        ([1, 2, 3, 4, 5, 6, 7], [2, 4, 6, 8, 10, 12, 14, 17])
    """
    last_step = max(1, int(MAX_PREVIEW_FRACTION * steps))
    return sorted({max(1, last_step * i // MAX_PREVIEWS) for i in range(1, MAX_PREVIEWS + 1)})


@dataclass(frozen=True, kw_only=True)
class PreviewRewards:
    """The rewards of finished samples and of their previews, on which pruning schedules can be simulated.

    A reward is None if its image could not be scored.

    PreviewRewards(preview_PK={2: [[0.3, -0.1], ...], 4: ...}, reward_PK=[[0.4, -0.2], ...], steps=10, needed=1)
    """

    preview_PK: Mapping[int, Sequence[Sequence[float | None]]]
    """The rewards of the previews, by the step after which they were made."""
    reward_PK: Sequence[Sequence[float | None]]
    """The rewards of the finished samples, all K of each prompt."""
    steps: int
    """Number of denoising steps."""
    needed: int
    """Number of samples of each prompt that the algorithm needs."""
    pairs: bool = False
    """Whether the algorithm learns from pairs of the best and the worst sample."""

    def correlation(self, after: int) -> float:
        """Measure how well the previews of a step predict the final rewards.

        Args:
            after: the step, a key of `preview_PK`.

        Returns:
            Spearman's rank correlation, averaged over the prompts for which it is defined. 0 if there is none.
        """
        correlations = []
        for preview_K, reward_K in zip(self.preview_PK[after], self.reward_PK, strict=True):
            previews = []
            rewards = []
            for preview, reward in zip(preview_K, reward_K, strict=True):
                if preview is not None and reward is not None:
                    previews.append(preview)
                    rewards.append(reward)
            if len(set(previews)) > 1 and len(set(rewards)) > 1:
                correlations.append(float(spearmanr(previews, rewards).statistic))
        return fmean(correlations) if correlations else 0.0

    def gain(self, pruning: Sequence[PruningStage]) -> float:
        """Compute the fraction of the gain of selection that a schedule retains.

        The gain of selection is the mean reward of the best `needed` samples minus that of all samples. For pairs it is
        the difference between the best and the worst sample.

        Args:
            pruning: the stages of the schedule. Their steps must be keys of `preview_PK`.

        Returns:
            The gain with pruning divided by the gain without it, or 0 if there is no gain without it.
        """
        pruned_gain = 0.0
        full_gain = 0.0
        for prompt_index, reward_K in enumerate(self.reward_PK):
            survivor_rewards = [reward_K[index] for index in self._simulate_pruning(prompt_index, pruning)]
            finished = sorted(reward for reward in survivor_rewards if reward is not None)
            all_rewards = sorted(reward for reward in reward_K if reward is not None)
            if finished:
                pruned_gain += self._compute_selection_gain(finished, all_rewards)
            if all_rewards:
                full_gain += self._compute_selection_gain(all_rewards, all_rewards)
        return pruned_gain / full_gain if full_gain else 0.0

    def _simulate_pruning(self, prompt_index: int, pruning: Sequence[PruningStage]) -> list[int]:
        """Return the indices of the prompt's candidates that survive all stages."""
        survivors = list(range(len(self.reward_PK[prompt_index])))
        for stage in pruning:
            preview_K = self.preview_PK[stage.after][prompt_index]
            previews = [preview_K[index] for index in survivors]
            kept = select_survivors(previews, stage.keep, pairs=self.pairs)
            survivors = [survivors[position] for position in kept]
        return survivors

    def _compute_selection_gain(self, finished: Sequence[float], all_rewards: Sequence[float]) -> float:
        """Return the gain of selecting from the rewards `finished`, which are in ascending order."""
        if self.pairs:
            return finished[-1] - finished[0]
        return fmean(finished[-self.needed :]) - fmean(all_rewards)

    def passes(self, pruning: Sequence[PruningStage]) -> float:
        """Compute the fraction of the denoiser passes that a schedule needs. See `compute_pass_fraction`."""
        return compute_pass_fraction(pruning, len(self.reward_PK[0]), self.steps)

    def at(self, after: int) -> list[PruningStage]:
        """Build a schedule with a single stage.

        Args:
            after: the step after which to prune.

        Returns:
            The schedule that keeps only the `needed` samples after that step.
        """
        return [PruningStage(after=after, keep=self.needed)]

    def propose(self) -> list[PruningStage]:
        """Find the cheapest schedule of one or two stages that retains `MIN_RETAINED_GAIN` of the gain.

        Returns:
            The schedule, or an empty list if there is none.
        """
        # The first of two stages keeps a half, a quarter, ... of the candidates.
        first_stage_sizes = []
        size = len(self.reward_PK[0]) // 2
        while size > self.needed:
            first_stage_sizes.append(size)
            size //= 2

        schedules = [self.at(after) for after in self.preview_PK]
        for first, second in combinations(self.preview_PK, 2):
            for keep in first_stage_sizes:
                schedules.append([PruningStage(after=first, keep=keep), *self.at(second)])
        acceptable = [schedule for schedule in schedules if self.gain(schedule) >= MIN_RETAINED_GAIN]
        return min(acceptable, key=self.passes, default=[])

    def table(self) -> list[dict[str, float]]:
        """Evaluate single-stage pruning at each step that has previews.

        Returns:
            A row for each step, with the keys `after`, `correlation`, `gain` and `passes`.
        """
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
        """Describe a proposed schedule for the user.

        Args:
            pruning: the result of `propose`.

        Returns:
            One line with the stages, and the gain and the cost on the prompts of the probe.
        """
        if not pruning:
            return f"no pruning schedule retains {MIN_RETAINED_GAIN:.0%} of the gain, so all samples are finished"
        stages = ", ".join(f"{stage.keep} after step {stage.after}" for stage in pruning)
        gain = self.gain(pruning)
        passes = self.passes(pruning)
        return f"continue with {stages}: {gain:.0%} of the gain for {passes:.0%} of the passes"
