"""The work, time and disk space of a run, computed from its settings.

Nothing is sampled, scored or trained. The number of training examples comes from the algorithm's `select`, called with
standard normal rewards, which approximate standardized ones.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
import torch

from raftdiff.algorithms.imitation import Imitation
from raftdiff.assembly.devices import GpuChoices
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.references import MAX_SAMPLES_WITHOUT_TRIGGER, NUM_BASELINE_SAMPLES
from raftdiff.core.types import Completion, Group, Phase, Prompt, RoundReport, Sample, ScoredSample, Trajectory
from raftdiff.functional.round_size import compute_round_size, get_min_steps
from raftdiff.functional.selection import compute_mix_counts
from raftdiff.loop.blocks import count_rounds_per_checkpoint, ends_block
from raftdiff.loop.evaluation_size import (
    count_full_size_ratio,
    count_full_size_samples,
    count_look_samples,
    count_other_samples,
)
from raftdiff.loop.previews import is_preview_due
from raftdiff.loop.stop_conditions import get_stop_reason
from raftdiff.reporting.previews import NUM_PREVIEWS
from raftdiff.stages.context import MAX_REPORT_TIME_FRACTION
from raftdiff.storage.checkpoints import CheckpointManager
from raftdiff.training.drift import NUM_PROBE_SAMPLES
from raftdiff.training.natural_gradient import NUM_FISHER_ROWS, count_fisher_updates
from raftdiff.training.step_size import list_measured_steps, rescales_rounds
from raftdiff.verdict.sequential import list_looks, needs_fresh_seeds

USUAL_TRIALS = 2  # of the natural gradient's line search, which starts from the last result
USUAL_FIRST_TRIALS = 4
EVALUATION_STAGES = ("preview", "evaluate", "final", "full size")
MEASUREMENT_STAGES = ("curvature", "drift")  # which shape the step; a run reports them as part of `train`
DISK_BYTES_PER_S = 500e6  # assumed: a SATA SSD
EMPTY_REPORT = RoundReport(round=0, requested=0, scored=0, failed=0, skipped=0, selected=0, rewards={}, training={})


@dataclass(frozen=True, kw_only=True)
class StageWork:
    """The work of one stage, in one round or in the whole run."""

    images: int = 0
    """Images or texts sampled, scored or trained on, counted each time. For `write`, the number of prompts."""
    scorings: int = 0
    """Number of images times the number of rewards that score them."""
    steps: int = 0
    """Optimizer steps."""
    passes: int = 0
    """Denoiser passes as the cost tracker counts them: a row with gradients counts as three."""

    def __add__(self, other: StageWork) -> StageWork:
        """Add the counts field by field."""
        return StageWork(**{name: value + getattr(other, name) for name, value in vars(self).items()})


@dataclass(frozen=True, kw_only=True)
class RoundPlan:
    """The work of a round by stage, and the fields of its report that are known in advance."""

    work: dict[str, StageWork]
    report: RoundReport
    skipped_passes: int = 0
    """Passes of the old policy that the first step leaves out, because the policy still has those weights."""


@dataclass(frozen=True, kw_only=True)
class PerformanceEstimate:
    """The speed, memory and file sizes of a run in one process, either computed or measured by a probe."""

    seconds: Mapping[str, float]
    """For one image or text, by stage."""
    pass_seconds: Mapping[str, float] = field(default_factory=dict)
    """For one pass: of the `curvature`, of the `drift`, and in `train` of the old policy."""
    fixed_seconds: Mapping[str, float] = field(default_factory=dict)
    """For each time that a stage runs, whatever its size. A probe counts it in `seconds`."""
    report_seconds: float = 0
    """For writing report.html once."""
    swap_seconds: float = 0
    """For moving offloaded rewards to the GPU once. A probe counts it in `seconds`."""
    compile_seconds: float = 0
    """For compiling the denoiser, once in a run."""
    parameters: int
    """Number of trained parameters."""
    source: str
    """Where the numbers come from."""
    device: str = ""
    """The device as a sentence names it, such as `an RTX 4090` or `this CPU`."""
    memory: float = 0
    """Bytes that the GPU has, or 0 without a GPU."""
    peak_bytes: float = 0
    """Peak memory of the GPU, or of the process if there is no GPU."""
    single_bytes: float = 0
    """The same at batch size 1, if it is known."""
    weights_bytes: float = 0
    """The same without activations, if it is known."""
    host_bytes: float = 0
    """Peak host memory of a run on a GPU, if it is known."""
    host_memory: float = math.inf
    """Bytes of RAM that the machine has, if it is known."""
    disk: Mapping[str, float] = field(default_factory=dict)
    """Bytes of one sample in `samples` and in `evaluation`, of `checkpoints` with one round, of `lora`, and of the
    `model` and its rewards if they may have to be downloaded."""


class DiskUsage(NamedTuple):
    """The peak disk space of a run, in bytes."""

    samples: float
    checkpoints: float
    """All checkpoints that are kept at once, the LoRA of each round, and the exported adapter."""
    downloads: float
    """The model and the reward models."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The predicted work of a run, and its time, memory and disk space if `speed` is known."""

    config: RunConfig
    algorithm: Algorithm
    prompts: int
    """Number of training prompts."""
    held_out: int
    """Number of prompts to evaluate on."""
    other_prompts: int = 0
    """Number of prompts of other kinds in the final evaluation."""
    data: int = 0
    """Number of examples of `data.path` to train on."""
    held_out_data: int = 0
    """Number of examples or preference pairs to evaluate on."""
    has_prompt_check: bool = False
    """Whether the run adds the prompt check to its held-out rewards."""
    trajectory: Trajectory | None = None
    """The denoising steps of a sample, for algorithms that train on them."""
    is_guided: bool = False
    """Whether it samples with classifier-free guidance."""
    passes: Mapping[str, float] = field(default_factory=dict)
    """Denoiser passes for one image or text, by stage."""
    speed: PerformanceEstimate | None = None
    """None if it was neither computed nor measured."""
    choices: GpuChoices = field(default_factory=GpuChoices)
    """What the run chooses for the GPU. `config` has these settings."""

    @cached_property
    def rounds(self) -> list[RoundPlan]:
        """The rounds until the run ends. Round 0 is the evaluation of the base model."""
        rounds = [RoundPlan(work={"evaluate": self._count_evaluation(is_base_model=True)}, report=EMPTY_REPORT)]
        while len(rounds) <= self.config.rounds and not _find_stop_reason(self.config, rounds):
            rounds.append(self._plan_round(len(rounds), rounds))
        final_images = self._count_first_look(rounds) + count_other_samples(self.config, self.other_prompts)
        if final_images:
            rounds[-1].work["final"] = self._count_final_evaluation(final_images)
        if self.config.evaluation.full_size:
            rounds[-1].work["full size"] = self._count_final_evaluation(
                count_full_size_samples(self.config, self.held_out)
            )
        return rounds

    @cached_property
    def shortest(self) -> Plan:
        """The same run if it converges as early as it may. All other figures are those of the longest run."""
        num_rounds = min(self.config.rounds, self.config.min_rounds or self.config.rounds)
        if num_rounds == self.config.rounds:
            return self
        return replace(self, config=self.config.model_copy(update={"rounds": num_rounds}))

    @property
    def further_looks(self) -> StageWork:
        """The most that the final evaluation adds to `stages`, if a gain or a loss is not clear at once."""
        config = self.config
        images = count_other_samples(config, self.other_prompts, -1) - count_other_samples(config, self.other_prompts)
        looks = list_looks(config, self.held_out)
        if len(looks) > 1:
            images += count_look_samples(config, self.held_out, looks[-1]) - self._count_first_look(self.rounds)
        return self._count_final_evaluation(images)

    @property
    def interim_prompts(self) -> int:
        """Number of prompts in the evaluations during training."""
        return min(self.held_out, self.config.evaluation.num_interim_prompts or self.held_out)

    @property
    def stop_reason(self) -> str | None:
        """Why the run ends before its last round, if it does."""
        return None if len(self.rounds) > self.config.rounds else _find_stop_reason(self.config, self.rounds)

    @property
    def stages(self) -> dict[str, StageWork]:
        """The work of each stage in the whole run, evaluations last."""
        total: dict[str, StageWork] = {}
        for round_plan in self.rounds:
            for stage, work in round_plan.work.items():
                total[stage] = total.get(stage, StageWork()) + work
        return dict(sorted(total.items(), key=lambda item: item[0] in EVALUATION_STAGES))

    @property
    def total_passes(self) -> int:
        """Number of passes in the whole run, including evaluations."""
        return sum(work.passes for work in self.stages.values())

    @property
    def optimizer_steps(self) -> int:
        """Number of optimizer steps in the whole run."""
        return sum(work.steps for work in self.stages.values())

    @property
    def num_updates(self) -> int:
        """Number of times that the weights change. With K-FAC, the steps of a round add up to one update."""
        if self.config.training.optimizer == "kfac":
            return sum("train" in plan.work for plan in self.rounds)
        return self.optimizer_steps

    @property
    def seconds(self) -> dict[str, float]:
        """The estimated duration of each stage. NaN if it is not known."""
        return {stage: self._estimate_seconds(stage, work) for stage, work in self.stages.items()}

    def _estimate_seconds(self, stage: str, work: StageWork) -> float:
        speed = self.speed
        if speed is None:
            return math.nan
        if stage in MEASUREMENT_STAGES:
            return work.passes * speed.pass_seconds.get(stage, math.nan)
        seconds = work.images * speed.seconds.get("evaluate" if stage in EVALUATION_STAGES else stage, math.nan)
        if stage == "full size":
            seconds *= count_full_size_ratio(self.config)
        if stage == "train":
            seconds -= sum(plan.skipped_passes for plan in self.rounds) * speed.pass_seconds.get(stage, 0)
        num_runs = sum(stage in plan.work for plan in self.rounds)
        return seconds + num_runs * speed.fixed_seconds.get(stage, 0)

    @property
    def overhead_seconds(self) -> dict[str, float]:
        """The time to `compile`, to `swap` rewards in, to `save` weights, and to write the `report`."""
        if self.speed is None:
            return {}
        num_swaps = sum(bool(work.scorings) for plan in self.rounds for work in plan.work.values())
        sizes = self.speed.disk
        checkpoint_bytes = self._count_checkpoints() * sizes.get("checkpoints", 0)
        lora_bytes = self._count_loras() * sizes.get("lora", 0)
        report_s = (len(self.rounds) - 1) * self.speed.report_seconds
        return {
            "compile": self.speed.compile_seconds,
            "swap": num_swaps * self.speed.swap_seconds,
            "save": (checkpoint_bytes + lora_bytes) / DISK_BYTES_PER_S,
            "report": min(report_s, MAX_REPORT_TIME_FRACTION * sum(self.seconds.values())),
        }

    @property
    def total_seconds(self) -> float:
        """The estimated duration of the run in one process. NaN if it is not known."""
        return sum(self.seconds.values()) + sum(self.overhead_seconds.values())

    @property
    def further_seconds(self) -> float:
        """The most that `further_looks` adds to `total_seconds`. NaN if it is not known."""
        return self.further_looks.images * self.speed.seconds["evaluate"] if self.speed else math.nan

    @property
    def noun(self) -> str:
        """What the model generates: `images` or `texts`."""
        return {"image": "images", "text": "texts"}[self.config.model.modality]

    @property
    def disk_bytes(self) -> DiskUsage:
        """The peak disk space of the run. Requires `speed`."""
        assert self.speed is not None
        sizes = self.speed.disk
        num_recent_checkpoints = CheckpointManager(self.config.paths.checkpoints).keep
        num_recent_rounds = num_recent_checkpoints * count_rounds_per_checkpoint(self.config, self.algorithm)
        sample_bytes = self._count_stored_samples(num_recent_rounds) * sizes["samples"]
        evaluations = self.stages["evaluate"] + self.stages.get("final", StageWork()) + self.further_looks
        evaluation_bytes = evaluations.images * sizes["evaluation"]
        num_checkpoints = min(len(self.rounds) - 1, num_recent_checkpoints + 1)  # the best round may be an older one
        if self.config.training.save_every_steps:
            num_checkpoints += 1
        num_loras: float = self._count_loras()
        if self.config.model.modality == "image" and self.config.adapter.method != "full":
            num_loras += 0.5  # the file for ComfyUI, in fp16
        if self.config.adapter.init_from:  # the run keeps a copy
            num_loras += 1
        if self.config.evaluation.early_stopping:  # the checkpoint of the base model has no optimizer state yet
            num_loras += 1
        return DiskUsage(
            samples=sample_bytes + evaluation_bytes,
            checkpoints=num_checkpoints * sizes["checkpoints"] + num_loras * sizes["lora"],
            downloads=sizes.get("model", 0),
        )

    def _count_blocks(self) -> int:
        return sum(
            ends_block(self.config, self.algorithm, plan.report.round, "evaluate" in plan.work)
            for plan in self.rounds[1:]
        )

    def _count_loras(self) -> int:
        """Count the export, and the LoRA of each block."""
        return 1 if self.config.adapter.method == "full" else 1 + self._count_blocks()

    def _count_checkpoints(self) -> int:
        """Count the checkpoints that the run writes, including those that it deletes later."""
        count = self._count_blocks()  # after the last step of each
        if count_rounds_per_checkpoint(self.config, self.algorithm) > 1:
            return 2 * count
        count += len(self.rounds) - 1
        if save_every := self.config.training.save_every_steps:
            count += sum(plan.work["train"].steps // save_every for plan in self.rounds if "train" in plan.work)
        return count

    def _count_stored_samples(self, num_recent_rounds: int) -> float:
        """Count the samples on disk at the end of the run. `keep_samples` does not apply to the recent rounds."""
        config = self.config
        first_recent_round = len(self.rounds) - num_recent_rounds
        total = 0.0
        for number, round_plan in enumerate(self.rounds):
            stored = round_plan.work.get("sample", StageWork()).images
            if config.keep_samples == "all" or number >= first_recent_round:
                total += stored
            elif config.keep_samples == "selected":
                total += min(stored, round_plan.report.selected)
        return total

    def _plan_round(self, number: int, earlier: Sequence[RoundPlan]) -> RoundPlan:
        config = self.config
        algorithm = self.algorithm
        phase = algorithm.phase(number, [round_plan.report for round_plan in earlier])

        work: dict[str, StageWork] = {}
        if algorithm.samples and not phase.improve:
            work["sample"] = self._count_work("sample", self._samples_per_round)
            num_scored = self._samples_per_round
            if number == 1:
                num_scored += self._scored_data
            work["score"] = StageWork(images=num_scored, scorings=num_scored * len(config.rewards))
        if algorithm.needs_log_ratio:
            work["log-ratio"] = self._count_work("log-ratio", self._samples_per_round)

        num_examples, samples_per_example = self._count_examples(number, phase)
        min_steps = get_min_steps(algorithm, config.model.modality)
        num_steps, num_rows, batch_size = compute_round_size(config.training, num_examples, min_steps)
        skipped_passes = 0
        uses_kfac = config.training.optimizer == "kfac"
        if num_rows:
            work["train"] = self._count_work("train", num_rows * samples_per_example, steps=num_steps)
            if isinstance(algorithm, Imitation) and algorithm.baseline:
                skipped_passes = num_rows if uses_kfac else min(math.floor(batch_size), num_rows)
                work["train"] += StageWork(passes=-skipped_passes)
            if config.training.follows_drift or self._penalizes_images:
                work["drift"] = self._count_drift_probe(num_steps, earlier)
            if uses_kfac:
                num_updates = count_fisher_updates(is_first_step=not any("train" in plan.work for plan in earlier))
                work["curvature"] = StageWork(passes=3 * NUM_FISHER_ROWS * num_updates)
        if self.held_out_data and not algorithm.pairs:
            work["judge"] = self._count_work("judge", self.held_out_data)

        num_requested = self._samples_per_round if algorithm.samples else 0
        report = replace(EMPTY_REPORT, round=number, phase=phase, requested=num_requested, selected=num_examples)
        stop_reason = _find_stop_reason(config, [*earlier, RoundPlan(work=work, report=report)])
        if stop_reason or number == config.rounds or number % config.evaluation.every == 0:
            work["evaluate"] = self._count_evaluation(is_base_model=False)
            if self.held_out_data and algorithm.pairs:
                work["judge"] = self._count_work("judge", self.held_out_data)
        elif is_preview_due(
            config, algorithm, number, num_prompts=self.prompts, num_held_out=self.held_out, num_examples=self.data
        ):
            work["preview"] = self._count_previews()
        return RoundPlan(work=work, report=report, skipped_passes=skipped_passes)

    def _count_previews(self) -> StageWork:
        num_candidates = self.interim_prompts * self.config.evaluation.seeds_per_prompt + bool(self.config.triggers)
        return self._count_work("evaluate", min(NUM_PREVIEWS, num_candidates))

    def _count_first_look(self, rounds: Sequence[RoundPlan]) -> int:
        """Count the samples on fresh seeds that the final evaluation takes even if the gain is clear."""
        num_candidates = sum("evaluate" in plan.work for plan in rounds[1:])
        if not needs_fresh_seeds(self.config, self.held_out, num_candidates):
            return 0
        return count_look_samples(self.config, self.held_out, self.config.evaluation.seeds_per_prompt)

    def _count_final_evaluation(self, images: int) -> StageWork:
        """Count the work for some samples, half of which are the base model's."""
        each = images // 2
        num_scorings = each * self._num_evaluated_rewards
        base = self._count_evaluated_samples(each, num_scorings, is_base_model=True)
        return base + self._count_evaluated_samples(each, num_scorings, is_base_model=False)

    @property
    def _penalizes_images(self) -> bool:
        """Whether each round needs the total drift for its KL penalty."""
        return self.config.model.modality == "image" and self.algorithm.samples and self.algorithm.ranking_penalty > 0

    def _count_drift_probe(self, num_steps: int, earlier: Sequence[RoundPlan]) -> StageWork:
        """Count the passes of `DriftMeter`, at the start of a round and in each measurement."""
        modality = self.config.model.modality
        earlier_steps = sum(plan.work["train"].steps for plan in earlier if "train" in plan.work)
        if not self.config.training.follows_drift:
            num_measurements = earlier_steps = 0  # each round starts anew
        elif self.config.training.optimizer == "kfac":
            num_measurements = USUAL_TRIALS if earlier_steps else USUAL_FIRST_TRIALS
        else:
            num_measurements = len(list_measured_steps(num_steps, earlier_steps)) + int(rescales_rounds(self.algorithm))
        num_jitters = 2 if self.config.training.precision in ("bf16", "fp16") else 1
        if modality == "image":
            rows_per_measurement = num_jitters * (2 if self.is_guided else 1)
            passes: float = num_measurements * rows_per_measurement
            if not earlier_steps:  # the error and the start, which later rounds take from the one before
                passes += 1 + rows_per_measurement
                if self.config.training.optimizer == "kfac" or self._penalizes_images:
                    passes += rows_per_measurement  # the reference of the total drift
        else:
            num_tokens = self.passes.get("train", 0) / self.algorithm.passes(1)
            passes = (1 + num_measurements) * num_jitters * num_tokens
        return StageWork(passes=round(NUM_PROBE_SAMPLES[modality] * passes))

    def _count_examples(self, number: int, phase: Phase) -> tuple[int, int]:
        """Return the number of training examples of a round, and the number of samples in each."""
        config = self.config
        if self.algorithm.trains_on == "data":
            samples_per_example = 2 if self.algorithm.pairs else 1
            return self.data, samples_per_example
        if not self.algorithm.samples:
            return self._samples_per_round, 1

        selected = self.algorithm.select(self._dummy_groups, round=number, seed=config.seed, phase=phase)
        replay_pool = (number - 1, config.algorithm.replay)
        data_pool = (self.data - self._scored_data, config.data.mix_ratio if config.data else 0.0)
        num_mixed_in = sum(compute_mix_counts(len(selected), (replay_pool, data_pool)))
        samples_per_example = len(selected[0].samples) if selected else 1
        return len(selected) + num_mixed_in, samples_per_example

    def _count_work(self, stage: str, images: int, **counts: int) -> StageWork:
        return StageWork(images=images, passes=round(images * self.passes.get(stage, 0)), **counts)

    def _count_evaluation(self, *, is_base_model: bool) -> StageWork:
        settings = self.config.evaluation
        images = self.interim_prompts * settings.seeds_per_prompt * len(settings.guidance_scales or [1.0])
        num_scorings = images * self._num_evaluated_rewards
        if is_base_model and self.config.references and not self.config.references.disliked:
            images += NUM_BASELINE_SAMPLES
        if self.config.triggers:
            images += min(self.held_out, MAX_SAMPLES_WITHOUT_TRIGGER)
        return self._count_evaluated_samples(images, num_scorings, is_base_model=is_base_model)

    def _count_evaluated_samples(self, images: int, num_scorings: int, *, is_base_model: bool) -> StageWork:
        work = self._count_work("evaluate", images, scorings=num_scorings)
        if is_base_model and self.config.model.modality == "text" and not self.algorithm.value_head:
            return replace(work, passes=round(work.passes / 2))  # the base model needs no reference pass for the KL
        return work

    @property
    def _num_evaluated_rewards(self) -> int:
        return len(self.config.rewards) + len(self.config.evaluation.held_out_rewards) + int(self.has_prompt_check)

    @property
    def _scored_data(self) -> int:
        """Number of examples of `data.path` that are scored and selected like samples."""
        return self.data if self.algorithm.trains_on == "samples and data" else 0

    @property
    def prompts_per_round(self) -> int:
        """Number of prompts in a round."""
        return min(self.prompts, self.config.prompts.per_round or self.prompts)

    @property
    def _samples_per_round(self) -> int:
        return self.prompts_per_round * self.config.sampling.samples_per_prompt

    @cached_property
    def _dummy_groups(self) -> list[Group]:
        """Placeholders with random rewards for a round's samples, and for the data that is scored with them."""
        group_sizes = [self.config.sampling.samples_per_prompt] * self.prompts_per_round + [1] * self._scored_data
        rng = np.random.default_rng(self.config.seed)
        reward_names = self.config.trained_rewards
        zero_T = torch.zeros(1)
        completion = Completion(tokens_T=zero_T.long(), log_prob_T=zero_T, value_T=zero_T, reference_log_prob_T=zero_T)

        groups = []
        for index, size in enumerate(group_sizes):
            prompt = Prompt(text=str(index))
            samples = []
            for k in range(size):
                sample = Sample(
                    id=f"{index}-{k}", prompt=prompt, seed=k, completion=completion, trajectory=self.trajectory
                )
                reward, *scores = rng.standard_normal(1 + len(reward_names)).tolist()
                objectives = dict(zip(reward_names, scores, strict=True))
                samples.append(ScoredSample(sample=sample, scores={}, reward=reward, objectives=objectives))
            groups.append(Group(prompt=prompt, samples=tuple(samples)))
        return groups


def _find_stop_reason(config: RunConfig, rounds: Sequence[RoundPlan]) -> str | None:
    num_passes = 0
    for round_plan in rounds:
        num_passes += sum(work.passes for stage, work in round_plan.work.items() if stage not in EVALUATION_STAGES)
    reports = [round_plan.report for round_plan in rounds]
    return get_stop_reason(config, reports, num_passes)
