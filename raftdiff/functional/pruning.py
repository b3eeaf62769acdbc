"""Candidate pruning: which candidates of a prompt to keep denoising, and which schedule suits a model and rewards."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product
from statistics import fmean

import numpy as np
import scipy  # loads its submodules on first use

from raftdiff.config.schema import PruningStage, SamplingConfig
from raftdiff.core.types import ScheduleEstimate

MIN_RETAINED_GAIN = 0.8  # fraction of the gain of selection that a schedule must retain
CONFIDENCE = 0.9  # of each one-sided bound of that fraction
MIN_CALIBRATION_PROMPTS = 8  # with fewer, not even a perfect signal has a lower bound of MIN_RETAINED_GAIN
MAX_CALIBRATION_PROMPTS = 16
PREVIEW_FRACTIONS = (1 / 8, 1 / 4, 3 / 8, 1 / 2)  # of the denoising steps; later pruning saves too little
DRAFT_STEPS = (4, 6)
TINY_VAE_PROMPTS = 2  # the first prompts of a calibration, on which the tiny autoencoder is compared with the VAE
MIN_TINY_VAE_CORRELATION = 0.9  # at which it loses about a tenth of the gain, and saves about a tenth of the cost
# In denoiser passes, about as for SDXL and a CLIP. Measured times would make the schedule differ between equal runs.
DECODING_COST = 1.5
TINY_DECODING_COST = 0.2
SCORING_COST = 0.5

RewardTable = Sequence[Sequence[float | None]]
"""The rewards of K candidates for each of P prompts, with None for an image that could not be scored."""


def can_rank(reward_K: Sequence[float | None]) -> bool:
    """Check whether drafts or previews can rank the candidates of a prompt. If not, their stage prunes none of them.

    Args:
        reward_K: the reward of each candidate's draft or preview, or None if it has none.

    Returns:
        False if most of them have no reward, or all have the same.

    Example:
        >>> can_rank([0.1, None, 0.3]), can_rank([0.1, None, None]), can_rank([0.0, 0.0, 0.0])
        (True, False, False)
    """
    num_unscored = sum(reward is None for reward in reward_K)
    return num_unscored <= len(reward_K) / 2 and len(set(reward_K)) > 1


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


def count_images_per_candidate(pruning: Sequence[PruningStage], samples_per_prompt: int) -> float:
    """Count the images that are decoded and scored: drafts, previews and finished ones.

    Args:
        pruning: the stages of the schedule.
        samples_per_prompt: the number of candidates at the start.

    Returns:
        The mean number for a candidate, 1 or more.
    """
    return 1 + sum(stage.keep for stage in pruning) / samples_per_prompt


def count_tiny_decodes_per_candidate(pruning: Sequence[PruningStage], samples_per_prompt: int) -> float:
    """Count the images among `count_images_per_candidate` that the tiny autoencoder decodes.

    Args:
        pruning: the stages of the schedule.
        samples_per_prompt: the number of candidates at the start.

    Returns:
        The mean number for a candidate.

    Example:
        >>> stages = [PruningStage(after=2, keep=4), PruningStage(after=5, keep=1, tiny_vae=True)]
        >>> count_tiny_decodes_per_candidate(stages, 8)
        0.5
    """
    num_decodes = 0
    num_candidates = samples_per_prompt
    for stage in pruning:
        if stage.tiny_vae:
            num_decodes += num_candidates
        num_candidates = stage.keep
    return num_decodes / samples_per_prompt


def estimate_image_cost(num_rewards: int, guidance_scale: float, *, tiny_vae: bool = False) -> float:
    """Estimate the cost of decoding and scoring an image.

    Args:
        num_rewards: the number of rewards that score it.
        guidance_scale: the guidance scale of sampling. Above 1, a step takes two passes.
        tiny_vae: whether a tiny autoencoder decodes it.

    Returns:
        The cost in denoising steps.
    """
    passes_per_step = 2 if guidance_scale > 1 else 1
    decoding_cost = TINY_DECODING_COST if tiny_vae else DECODING_COST
    return (decoding_cost + SCORING_COST * num_rewards) / passes_per_step


def choose_calibration_stages(settings: SamplingConfig, *, drafts: bool = True) -> list[PruningStage]:
    """Choose the drafts and previews that calibration measures.

    Args:
        settings: the sampling settings of the run.
        drafts: whether to include drafts.

    Returns:
        Stages that keep all candidates: first the drafts, then the previews, each by ascending steps.
    """
    steps = settings.num_inference_steps
    keep = settings.samples_per_prompt
    stages = []
    if drafts:
        stages += [PruningStage(after=after, keep=keep, draft=True) for after in DRAFT_STEPS if after <= steps / 2]
    preview_steps = {math.ceil(fraction * steps) for fraction in PREVIEW_FRACTIONS}
    return stages + [PruningStage(after=after, keep=keep) for after in sorted(preview_steps)]


def choose_tiny_vae_probe(settings: SamplingConfig) -> PruningStage | None:
    """Choose the extra stage with which calibration tests the tiny autoencoder.

    It is the preview before the last step, which is nearly the finished image and takes no extra pass.

    Args:
        settings: the sampling settings of the run.

    Returns:
        The stage, or None without a tiny autoencoder, or if no step is left after `choose_calibration_stages`.
    """
    after = settings.num_inference_steps - 1
    if not settings.tiny_vae or after <= choose_calibration_stages(settings)[-1].after:
        return None
    return PruningStage(after=after, keep=settings.samples_per_prompt, tiny_vae=True)


def count_audited_prompts(round: int, prompts_per_round: int, audit_every: int | None) -> int:
    """Count the prompts that a round audits.

    Args:
        round: the round number, from 1.
        prompts_per_round: the number of prompts in each round.
        audit_every: one in this many prompts of the run is audited. None for no audit.

    Returns:
        A number from 0 to `prompts_per_round`.

    Example:
        >>> [count_audited_prompts(round, 32, 48) for round in (1, 2, 3, 4)]
        [0, 1, 1, 0]
    """
    if audit_every is None:
        return 0
    return round * prompts_per_round // audit_every - (round - 1) * prompts_per_round // audit_every


@dataclass(frozen=True, kw_only=True)
class PreviewRewards:
    """The rewards of finished samples and of their drafts and previews, on which pruning schedules can be simulated.

    A reward is None if its image could not be scored.

    PreviewRewards(preview_PK={2: [[0.3, -0.1], ...], 4: ...}, reward_PK=[[0.4, -0.2], ...], steps=10, needed=1)
    """

    preview_PK: Mapping[int, RewardTable]
    """The rewards of the previews, by the step after which they were made."""
    draft_PK: Mapping[int, RewardTable] = field(default_factory=dict)
    """The rewards of the drafts, by their number of steps."""
    reward_PK: RewardTable
    """The rewards of the finished samples, all K of each prompt."""
    steps: int
    """Number of denoising steps."""
    needed: int = 1
    """Number of samples of each prompt that the algorithm needs."""
    pairs: bool = False
    """Whether the algorithm learns from pairs of the best and the worst sample."""
    image_cost: float = 0.0
    """The cost of decoding and scoring an image, in denoising steps."""
    tiny_image_cost: float = 0.0
    """The same with the tiny autoencoder."""
    tiny_vae: bool = False
    """Whether the tiny autoencoder decoded the drafts and previews, so that proposed schedules use it."""

    @classmethod
    def from_stages(
        cls, stages: Sequence[PruningStage], reward_SPK: Sequence[RewardTable], *, steps: int
    ) -> PreviewRewards:
        """Collect the rewards of a search that kept all candidates.

        Args:
            stages: its stages.
            reward_SPK: the rewards at each stage, then those of the finished samples.
            steps: the number of denoising steps.
        """
        draft_PK = {}
        preview_PK = {}
        for stage, reward_PK in zip(stages, reward_SPK[:-1], strict=True):
            if stage.draft:
                draft_PK[stage.after] = reward_PK
            else:
                preview_PK[stage.after] = reward_PK
        tiny_vae = all(stage.tiny_vae for stage in stages)
        return cls(preview_PK=preview_PK, draft_PK=draft_PK, reward_PK=reward_SPK[-1], steps=steps, tiny_vae=tiny_vae)

    @staticmethod
    def concatenate(measurements: Sequence[PreviewRewards]) -> PreviewRewards:
        """Join the prompts of several measurements.

        Args:
            measurements: one or more, with the same drafts, previews and settings.
        """
        joined = measurements[0]
        for other in measurements[1:]:
            joined = replace(
                joined,
                preview_PK={after: [*table, *other.preview_PK[after]] for after, table in joined.preview_PK.items()},
                draft_PK={after: [*table, *other.draft_PK[after]] for after, table in joined.draft_PK.items()},
                reward_PK=[*joined.reward_PK, *other.reward_PK],
            )
        return joined

    def without(self, stages: Sequence[PruningStage]) -> PreviewRewards:
        """Return a copy without the drafts and previews that `stages` compare."""
        draft_PK = dict(self.draft_PK)
        preview_PK = dict(self.preview_PK)
        for stage in stages:
            tables = draft_PK if stage.draft else preview_PK
            del tables[stage.after]
        return replace(self, draft_PK=draft_PK, preview_PK=preview_PK)

    def failed_fraction(self, stage: PruningStage) -> float:
        """Return the fraction of the drafts or previews of `stage` that have no reward."""
        return fmean(reward is None for reward_K in self._get_table(stage) for reward in reward_K)

    def _get_table(self, stage: PruningStage) -> RewardTable:
        return self.draft_PK[stage.after] if stage.draft else self.preview_PK[stage.after]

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
                correlations.append(float(scipy.stats.spearmanr(previews, rewards).statistic))
        return fmean(correlations) if correlations else 0.0

    def estimate(self, pruning: Sequence[PruningStage]) -> ScheduleEstimate:
        """Estimate the fraction of the gain of selection that a schedule retains, and its cost.

        The gain of selection is the mean reward of the best `needed` samples minus that of all samples. For pairs it is
        the difference between the best and the worst sample.

        Args:
            pruning: the stages of the schedule. Their steps must be keys of `preview_PK` or `draft_PK`.

        Returns:
            The estimate. Its lower bound is -inf unless at least two prompts have samples of different rewards.
        """
        pruned_gain_P = []
        full_gain_P = []
        passes_P = []
        cost_P = []
        for prompt_index, reward_K in enumerate(self.reward_PK):
            survivors, applied = self._simulate_pruning(prompt_index, pruning)
            passes_P.append(compute_pass_fraction(applied, len(reward_K), self.steps))
            cost_P.append(passes_P[-1] * self.steps + self._compute_image_cost(applied, len(reward_K)))
            all_rewards = sorted(reward for reward in reward_K if reward is not None)
            if len(all_rewards) <= self.needed or all_rewards[0] == all_rewards[-1]:
                continue  # nothing to select
            survivor_rewards = [reward_K[index] for index in survivors]
            finished = sorted(reward for reward in survivor_rewards if reward is not None)
            pruned_gain_P.append(self._compute_selection_gain(finished, all_rewards) if finished else 0.0)
            full_gain_P.append(self._compute_selection_gain(all_rewards, all_rewards))
        gain, margin = _estimate_ratio(np.array(pruned_gain_P), np.array(full_gain_P)) if pruning else (1.0, 0.0)

        return ScheduleEstimate(
            schedule=", then ".join(f"{stage.keep} by {stage.signal}" for stage in pruning),
            drafts=any(stage.draft for stage in pruning),
            gain=gain,
            low=gain - margin,
            high=min(1.0, gain + margin),
            prompts=len(full_gain_P),
            passes=fmean(passes_P),
            cost=fmean(cost_P) / (self.steps + self.image_cost),
        )

    def _compute_image_cost(self, pruning: Sequence[PruningStage], group_size: int) -> float:
        """Return the cost of decoding and scoring for one candidate, in denoising steps."""
        num_tiny = count_tiny_decodes_per_candidate(pruning, group_size)
        num_full = count_images_per_candidate(pruning, group_size) - num_tiny
        return num_tiny * self.tiny_image_cost + num_full * self.image_cost

    def _simulate_pruning(
        self, prompt_index: int, pruning: Sequence[PruningStage]
    ) -> tuple[list[int], list[PruningStage]]:
        """Return the indices of the prompt's surviving candidates, and the stages with the numbers that they kept."""
        survivors = list(range(len(self.reward_PK[prompt_index])))
        applied = []
        for stage in pruning:
            preview_K = self._get_table(stage)[prompt_index]
            previews = [preview_K[index] for index in survivors]
            if can_rank(previews):
                kept = select_survivors(previews, stage.keep, pairs=self.pairs)
                survivors = [survivors[position] for position in kept]
            applied.append(stage.model_copy(update={"keep": len(survivors)}))
        return survivors, applied

    def _compute_selection_gain(self, finished: Sequence[float], all_rewards: Sequence[float]) -> float:
        """Return the gain of selecting from the rewards `finished`, which are in ascending order."""
        if self.pairs:
            num_pairs = self.needed // 2
            return fmean(finished[-num_pairs:]) - fmean(finished[:num_pairs])
        return fmean(finished[-self.needed :]) - fmean(all_rewards)

    def _list_schedules(self) -> list[list[PruningStage]]:
        """List the schedules of one or two stages to choose from. Few, because the best of many is overestimated."""
        group_size = len(self.reward_PK[0])
        sizes = {self.needed, self.needed + 1, self.needed + 2, group_size // 4, group_size // 2}
        keeps = sorted(size for size in sizes if self.needed <= size < group_size)
        make_stage = partial(PruningStage, tiny_vae=self.tiny_vae)
        drafts = [make_stage(after=after, keep=keep, draft=True) for after, keep in product(self.draft_PK, keeps)]
        previews = [make_stage(after=after, keep=keep) for after, keep in product(self.preview_PK, keeps)]
        schedules = [[stage] for stage in drafts + previews]
        for first, second in product(drafts + previews, previews):
            if first.after < second.after and first.keep >= 4 * second.keep:
                schedules.append([first, second])
        return schedules

    def propose(self) -> list[PruningStage]:
        """Find the cheapest schedule whose retained gain has a lower bound of at least `MIN_RETAINED_GAIN`.

        Returns:
            The schedule, or an empty list if none of them costs less than finishing all candidates.
        """
        best: list[PruningStage] = []
        lowest_cost = 1.0
        for schedule in self._list_schedules():
            estimate = self.estimate(schedule)
            if estimate.low >= MIN_RETAINED_GAIN and estimate.cost < lowest_cost:
                best = schedule
                lowest_cost = estimate.cost
        return best

    def find_frontiers(self) -> list[ScheduleEstimate]:
        """Find the Pareto frontier of gain and cost, among the schedules with drafts and among those without.

        Returns:
            The estimates of both frontiers by ascending cost. Empty if too few prompts have different rewards.
        """
        estimates = [self.estimate(schedule) for schedule in self._list_schedules()]
        best_gain = {False: -math.inf, True: -math.inf}
        frontiers = []
        for estimate in sorted(estimates, key=lambda estimate: (estimate.cost, -estimate.gain)):
            if estimate.prompts >= MIN_CALIBRATION_PROMPTS and estimate.gain > best_gain[estimate.drafts]:
                best_gain[estimate.drafts] = estimate.gain
                frontiers.append(estimate)
        return frontiers

    def describe(self, pruning: Sequence[PruningStage]) -> str:
        """Describe a proposed schedule for the user.

        Args:
            pruning: the result of `propose`.

        Returns:
            One line with the stages, their gain and their cost, or with the reason why there are none.
        """
        estimate = self.estimate(pruning)
        if pruning:
            return f"keep {estimate.schedule}: {estimate.gain:.0%} of the gain for {estimate.cost:.0%} of the cost"
        if estimate.prompts < MIN_CALIBRATION_PROMPTS:
            return (
                f"rewards differ within only {estimate.prompts} of {len(self.reward_PK)} prompts, which is too few to "
                "calibrate, so all candidates are finished"
            )
        return f"no cheaper schedule safely keeps {MIN_RETAINED_GAIN:.0%} of the gain, so all candidates are finished"


def _estimate_ratio(numerator_P: np.ndarray, denominator_P: np.ndarray) -> tuple[float, float]:
    """Return the ratio of two sums, and its margin of error by the delta method and Student's t."""
    count = len(denominator_P)
    if count == 0:
        return 0.0, math.inf
    ratio = float(numerator_P.sum() / denominator_P.sum())
    if count == 1:
        return ratio, math.inf
    residual_P = numerator_P - ratio * denominator_P
    standard_error = residual_P.std(ddof=1) / denominator_P.mean() / math.sqrt(count)
    # A signal that happened to find every winner shows no variance, so add that of one prompt losing its whole gain.
    standard_error = math.hypot(standard_error, 1 / count)
    return ratio, float(scipy.special.stdtrit(count - 1, CONFIDENCE) * standard_error)
