"""The work, time and disk space of a run, computed from its settings.

Nothing is sampled, scored or trained. Only the selection is the algorithm's own, from rewards with a standard normal
distribution, as standardized rewards nearly have.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

import numpy as np
import torch

from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.types import Completion, Group, Prompt, RoundReport, Sample, ScoredSample, Trajectory
from raftdiff.functional.pruning import PreviewRewards, compute_pass_fraction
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
    preview_rewards: PreviewRewards | None = None
    """The probe of pruning, with `sampling.pruning: auto`. `config` has the schedule that it proposes."""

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
        pruning, disk = config.sampling.pruning, self.speed.disk
        assert pruning != "auto"  # a probe has replaced it
        dropped = pruning and not self.algorithm.needs_previews
        stored = (pruning[-1].keep if dropped else self._group_size) / config.sampling.samples_per_prompt
        kept = [stored * made.report.requested if "sample" in made.work else 0.0 for made in rounds]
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
        samples = self._per_round * config.sampling.samples_per_prompt
        work: dict[str, StageWork] = {}
        if config.prompts.writer and not phase.improve:
            work["write"] = StageWork(images=self._per_round)
        if algorithm.samples and not phase.improve:
            scored = samples + (self._scored_data if number == 1 else 0)
            work["sample"] = self._work("sample", samples)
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
    def _per_round(self) -> int:
        """Number of prompts in a round."""
        return min(self.prompts, self.config.prompts.per_round or self.prompts)

    @property
    def _group_size(self) -> int:
        """Number of a prompt's candidates that the algorithm selects from. It can train on previews, but not drafts."""
        settings = self.config.sampling
        if self.algorithm.needs_previews and settings.pruning != "auto" and settings.pruning:
            first_stage = settings.pruning[0]
            if first_stage.draft:
                return first_stage.keep
        return settings.samples_per_prompt

    @cached_property
    def _groups(self) -> list[Group]:
        """A round's samples, and the user's data that are scored with them, with random rewards. They are empty, and a
        text has one token."""
        sizes = [self._group_size] * self._per_round + [1] * self._scored_data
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


def compute_unpruned_fraction(config: RunConfig) -> float:
    """The share of the denoising steps of all candidates that pruning leaves."""
    settings = config.sampling
    assert settings.pruning != "auto"  # a probe has replaced it
    return compute_pass_fraction(settings.pruning, settings.samples_per_prompt, settings.num_inference_steps)


def count_images_per_candidate(config: RunConfig) -> float:
    """The mean number of images that are decoded and scored for a candidate: its previews, and its final image."""
    settings = config.sampling
    assert settings.pruning != "auto"  # a probe has replaced it
    return 1 + sum(stage.keep for stage in settings.pruning) / settings.samples_per_prompt


def _reason_to_stop(config: RunConfig, rounds: Sequence[RoundPlan]) -> str | None:
    spent = sum(work.passes for made in rounds for stage, work in made.work.items() if stage != "evaluate")
    return get_stop_reason(config, [made.report for made in rounds], spent)
