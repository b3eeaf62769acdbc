"""The work, time and disk space of a run, computed from its settings.

Nothing is sampled, scored or trained. Only the selection is the algorithm's own, from rewards with a standard normal
distribution, as standardized rewards nearly have.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

import numpy as np
import torch

from raftdiff.config.schema import PruningStage, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.types import Completion, Group, Prompt, RoundReport, Sample, ScoredSample, Trajectory
from raftdiff.functional.pruning import (
    MAX_CALIBRATION_PROMPTS,
    MIN_CALIBRATION_PROMPTS,
    choose_calibration_stages,
    compute_pass_fraction,
    count_audited_prompts,
)
from raftdiff.functional.selection import compute_mix_counts
from raftdiff.loop.rounds import get_stop_reason
from raftdiff.loop.training import count_steps_and_rows
from raftdiff.storage.checkpoints import CheckpointManager

BASE = RoundReport(round=0, requested=0, scored=0, failed=0, skipped=0, selected=0, rewards={}, training={})


@dataclass(frozen=True, kw_only=True)
class StageWork:
    """The work of one stage, in one round or in the whole run.

    Work(images=2048, steps=64, passes=6144)
    """

    images: int = 0
    """Images or texts sampled, scored or trained on, counted each time. For `write`, the number of prompts."""
    scorings: int = 0
    """Number of images times the number of rewards that score them."""
    steps: int = 0
    """Optimizer steps."""
    passes: int = 0
    """Denoiser passes as the run's ledger counts them: a row with gradients is three."""

    def __add__(self, other: StageWork) -> StageWork:
        return StageWork(**{name: value + getattr(other, name) for name, value in vars(self).items()})


@dataclass(frozen=True, kw_only=True)
class RoundPlan:
    """The work of a round by the names of the ledger's stages, and what is known of its report."""

    work: dict[str, StageWork]
    report: RoundReport


@dataclass(frozen=True, kw_only=True)
class PerformanceEstimate:
    """How long a run takes in one process, and what a probe measures beside that."""

    seconds: Mapping[str, float]
    """For one image or text, by the names of the ledger's stages."""
    parameters: int
    """Number of trained parameters."""
    source: str
    """Where the numbers come from."""
    device: str = ""
    """`an RTX 4090`, `this CPU`."""
    memory: float = 0
    """Bytes that the GPU has, or 0 without a GPU."""
    peak_bytes: float = 0
    """Peak memory of the GPU, or of the process if there is no GPU."""
    single_bytes: float = 0
    """The same with batches of one, if it is known."""
    weights_bytes: float = 0
    """The same without activations, if it is known."""
    host_bytes: float = 0
    """Peak host memory of a run on a GPU, if it is known."""
    host_memory: float = math.inf
    """Bytes of RAM that the machine has, if it is known."""
    disk: Mapping[str, float] = field(default_factory=dict)
    """Bytes of one sample in `samples` and in `evaluation`, of `checkpoints` with one round, of `lora`, and of the
    `model` and its rewards if they may have to be downloaded."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """A run, as far as it is known before it starts."""

    config: RunConfig
    algorithm: Algorithm
    prompts: int
    held_out: int
    """Number of prompts to evaluate on."""
    data: int = 0
    """Number of the user's own examples to train on."""
    held_out_data: int = 0
    """Number of the user's preferences that judge the model."""
    trajectory: Trajectory | None = None
    """The denoising steps of a sample, for algorithms that train on them."""
    passes: Mapping[str, float] = field(default_factory=dict)
    """Denoiser passes for one image or text, by the names of the ledger's stages."""
    speed: PerformanceEstimate | None = None
    calibrates: bool = False
    """Whether the first round calibrates. `config` then has the schedule that this plan assumes it to choose."""
    best_case: Plan | None = None
    """If the run calibrates, its plan with the cheapest schedule. This plan then assumes no pruning."""

    @cached_property
    def rounds(self) -> list[RoundPlan]:
        """The rounds until the run ends. Round 0 is the evaluation of the base model."""
        rounds = [RoundPlan(work={"evaluate": self._evaluation(of_base=True)}, report=BASE)]
        while len(rounds) <= self.config.rounds and not _reason_to_stop(self.config, rounds):
            rounds.append(self._count(len(rounds), rounds))
        return rounds

    @property
    def stop_reason(self) -> str | None:
        """Why the run ends before its last round, if it does."""
        return None if len(self.rounds) > self.config.rounds else _reason_to_stop(self.config, self.rounds)

    @property
    def stages(self) -> dict[str, StageWork]:
        """The work of each stage in the whole run, evaluations last."""
        total: dict[str, StageWork] = {}
        for stage, work in (item for made in self.rounds[1:] + self.rounds[:1] for item in made.work.items()):
            total[stage] = total.get(stage, StageWork()) + work
        return total

    @property
    def seconds(self) -> dict[str, float]:
        """The estimated duration of each stage. NaN if it is not known."""
        known = self.speed.seconds if self.speed else {}
        return {stage: known.get(stage, math.nan) * work.images for stage, work in self.stages.items()}

    @property
    def noun(self) -> str:
        """What the model generates."""
        return {"image": "images", "text": "texts"}[self.config.model.modality]

    @property
    def total_seconds(self) -> float:
        return sum(self.seconds.values())

    @property
    def disk_bytes(self) -> tuple[float, float, float]:
        """The size of all samples, of the adapter with all checkpoints that are kept at once, and of the model."""
        assert self.speed is not None
        config, rounds, newest = self.config, self.rounds[1:], CheckpointManager(self.config.folder).keep
        pruning = get_fixed_schedule(config)
        disk = self.speed.disk
        dropped = pruning and not self.algorithm.needs_previews
        stored = (pruning[-1].keep if dropped else self._group_size) / config.sampling.samples_per_prompt
        kept = []
        for made in rounds:
            measured = sum(work.images for stage, work in made.work.items() if stage in ("calibrate", "audit"))
            kept.append(measured + stored * made.work.get("sample", StageWork()).images)
        if config.keep_samples != "all":
            for i, made in enumerate(rounds[:-newest]):
                kept[i] = min(kept[i], made.report.selected if config.keep_samples == "selected" else 0)
        samples = sum(kept) * disk["samples"] + self.stages["evaluate"].images * disk["evaluation"]
        # The newest checkpoints, the best round's if it is older, and one within a round.
        checkpoints = min(len(rounds), newest + 1) + bool(config.training.save_every_steps)
        return samples, checkpoints * disk["checkpoints"] + disk["lora"], disk.get("model", 0)

    def _count(self, number: int, earlier: Sequence[RoundPlan]) -> RoundPlan:
        config, algorithm = self.config, self.algorithm
        phase = algorithm.phase(number, [made.report for made in earlier])
        samples = self.prompts_per_round * config.sampling.samples_per_prompt
        work: dict[str, StageWork] = {}
        if config.prompts.writer and not phase.improve:
            work["write"] = StageWork(images=self.prompts_per_round)
        if algorithm.samples and not phase.improve:
            scored = samples + (self._scored_data if number == 1 else 0)
            work |= self._count_sampling(number)
            work["score"] = StageWork(images=scored, scorings=scored * len(config.rewards))
        if algorithm.needs_log_ratio:
            work["log-ratio"] = self._work("log-ratio", samples)
        if algorithm.samples:
            chosen = algorithm.select(self._groups, round=number, seed=config.seed, phase=phase)
            share = config.data.mix_ratio if config.data else 0.0
            pools = (number - 1, config.algorithm.replay), (self.data - self._scored_data, share)
            selected = len(chosen) + sum(compute_mix_counts(len(chosen), pools))
            of_example = len(chosen[0].samples) if chosen else 1
        else:
            selected, of_example = (self.data, 1 + algorithm.pairs) if algorithm.trains_on == "data" else (samples, 1)
        steps, rows = count_steps_and_rows(config.training, selected)
        if rows:
            work["train"] = self._work("train", rows * of_example, steps=steps)
        report = replace(BASE, round=number, phase=phase, requested=samples * algorithm.samples, selected=selected)
        made = RoundPlan(work=work, report=report)
        last = number == config.rounds or _reason_to_stop(config, [*earlier, made])
        if last or number % config.evaluation.every == 0:
            work["evaluate"] = self._evaluation(of_base=False)
            if self.held_out_data:
                work["judge"] = self._work("judge", self.held_out_data)
        return made

    def _count_sampling(self, number: int) -> dict[str, StageWork]:
        """Split the samples of a round between its calibration or audit, if it has one, and the stage `sample`."""
        settings = self.config.sampling
        num_audited = count_audited_prompts(number, self.prompts_per_round, settings.audit_every)
        prompts = {}
        if self.calibrates and number == 1:
            prompts["calibrate"] = min(self.prompts_per_round, MAX_CALIBRATION_PROMPTS)
        elif settings.pruning and num_audited:
            prompts["audit"] = num_audited
        prompts["sample"] = self.prompts_per_round - sum(prompts.values())
        return {stage: self._work(stage, count * settings.samples_per_prompt) for stage, count in prompts.items()}

    def _work(self, stage: str, images: int, **others: int) -> StageWork:
        return StageWork(images=images, passes=round(images * self.passes.get(stage, 0)), **others)

    def _evaluation(self, *, of_base: bool) -> StageWork:
        settings, rewards = self.config.evaluation, [*self.config.rewards, *self.config.evaluation.held_out_rewards]
        images = self.held_out * settings.seeds_per_prompt * len(settings.guidance_scales or [1.0])
        work = self._work("evaluate", images, scorings=images * len(rewards))
        if of_base and self.config.model.modality == "text" and not self.algorithm.value_head:
            return replace(work, passes=round(work.passes / 2))  # for the KL, the reference reads the others' texts
        return work

    @property
    def _scored_data(self) -> int:
        """Number of the user's own examples that are scored and selected from like samples."""
        return self.data if self.algorithm.trains_on == "samples and data" else 0

    @property
    def prompts_per_round(self) -> int:
        """Number of prompts in a round."""
        return min(self.prompts, self.config.prompts.per_round or self.prompts)

    @property
    def _group_size(self) -> int:
        """Number of a prompt's candidates that the algorithm selects from. It can train on previews, but not drafts."""
        pruning = get_fixed_schedule(self.config)
        if self.algorithm.needs_previews and pruning and pruning[0].draft:
            return pruning[0].keep
        return self.config.sampling.samples_per_prompt

    @cached_property
    def _groups(self) -> list[Group]:
        """A round's samples, and the user's data that are scored with them, with random rewards. They are empty, and a
        text has one token."""
        sizes = [self._group_size] * self.prompts_per_round + [1] * self._scored_data
        rng, names, zero = np.random.default_rng(self.config.seed), self.config.trained_rewards, torch.zeros(1)
        text = Completion(tokens_T=zero.long(), log_prob_T=zero, value_T=zero, reference_log_prob_T=zero)

        def scored(prompt: Prompt, k: int) -> ScoredSample:
            sample = Sample(id=f"{prompt.text}-{k}", prompt=prompt, seed=k, completion=text, trajectory=self.trajectory)
            reward, *parts = rng.standard_normal(1 + len(names)).tolist()
            return ScoredSample(sample=sample, parts={}, reward=reward, objectives=dict(zip(names, parts, strict=True)))

        prompts = [Prompt(text=str(i)) for i in range(len(sizes))]
        return [
            Group(prompt=prompt, samples=tuple(scored(prompt, k) for k in range(size)))
            for prompt, size in zip(prompts, sizes, strict=True)
        ]


def build_plan_range(config: RunConfig, build_plan: Callable[[RunConfig], Plan]) -> Plan:
    """Plan a run whose pruning schedule may be left to calibration.

    Args:
        config: the configuration of the run.
        build_plan: plans the same configuration with a fixed schedule.

    Returns:
        The plan. If the run calibrates, it assumes no pruning, and has a `best_case`.
    """
    settings = config.sampling
    if settings.pruning != "auto":
        return build_plan(config)

    def build_with(pruning: list[PruningStage]) -> Plan:
        return build_plan(config.model_copy(update={"sampling": settings.model_copy(update={"pruning": pruning})}))

    worst_case = build_with([])
    if worst_case.prompts_per_round < MIN_CALIBRATION_PROMPTS:
        return worst_case
    algorithm = worst_case.algorithm
    stages = list_sampling_stages(config, algorithm)["calibrate"]
    cheapest = min(stages, key=lambda stage: (stage.after, stage.draft))
    keep = algorithm.num_samples_needed(settings.samples_per_prompt)
    best_case = build_with([cheapest.model_copy(update={"keep": keep})])
    return replace(worst_case, calibrates=True, best_case=replace(best_case, calibrates=True))


def get_fixed_schedule(config: RunConfig) -> list[PruningStage]:
    """Return the pruning schedule of `config`, which is empty while it is left to calibration."""
    return [] if config.sampling.pruning == "auto" else config.sampling.pruning


def list_sampling_stages(config: RunConfig, algorithm: Algorithm) -> dict[str, list[PruningStage]]:
    """Return the schedule that each of the stages `sample`, `calibrate` and `audit` of a run generates with."""
    settings = config.sampling
    pruning = get_fixed_schedule(config)
    return {
        "sample": pruning,
        "calibrate": choose_calibration_stages(settings, drafts=not algorithm.needs_previews),
        "audit": [stage.model_copy(update={"keep": settings.samples_per_prompt}) for stage in pruning],
    }


def compute_pass_fractions(config: RunConfig, algorithm: Algorithm) -> dict[str, float]:
    """Return the passes of a candidate in each of `list_sampling_stages`, relative to those of a finished image."""
    settings = config.sampling
    return {
        stage: compute_pass_fraction(pruning, settings.samples_per_prompt, settings.num_inference_steps)
        for stage, pruning in list_sampling_stages(config, algorithm).items()
    }


def _reason_to_stop(config: RunConfig, rounds: Sequence[RoundPlan]) -> str | None:
    spent = sum(work.passes for made in rounds for stage, work in made.work.items() if stage != "evaluate")
    return get_stop_reason(config, [made.report for made in rounds], spent)
