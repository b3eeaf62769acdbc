"""Any diffusers text-to-image pipeline as a sampler, with no code per model family."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import Literal, Self

import torch
from diffusers import DiffusionPipeline

from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import PruningStage, TrajectorySampler
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs, RankFn
from raftdiff.core.types import NoiseLevel, Prompt, PruningInfo, Sample
from raftdiff.pipelines.diffusion.label_pipelines import LabelPipeline, add_prompt_interface
from raftdiff.pipelines.optimization import optimize_pipeline
from raftdiff.pipelines.pipeline_utils import check_pipeline, configure_pipeline, get_device
from raftdiff.pipelines.sampler import PipelineSampler, warn_truncated
from raftdiff.runtime.memory import list_modules
from raftdiff.runtime.precision import DTYPES, resolve_dtype

from .partial_denoising import DenoisingState, check_previews, denoise_until, select_surviving_rows
from .patches import TrajectoryRecorder
from .prompts.arguments import EMPTY_PROMPT, UNLIMITED, get_token_limit
from .prompts.encodings import hash_encoders
from .prompts.ragged import run_by_shape
from .replay import PipelineRunner
from .schedule import NoiseSchedule

MAX_LATENT_STD = (
    2  # of latents whose std should be 1: schedulers that work end at 1.5 or less, and in few steps below 1
)
ENOUGH_STEPS = 25  # for every scheduler


class DiffusionSampler(PipelineSampler):
    """Generates images with a diffusers pipeline, which samples with its own code, see `PipelineRunner`.

    Args:
        pipeline: any pipeline with `encode_prompt`, a `unet` or a `transformer`, and a `scheduler`, or one that
            `add_prompt_interface` takes. It may carry LoRAs.
        trajectory_steps: denoising steps where trajectories are kept or images have gradients, if not
            `num_inference_steps`.
        trajectory_sampler: how flow-matching models add noise to those steps.
        guidance_scale: guidance g means u + g (c - u) for the predictions c and u with and without the prompt, so that
            1 is none; None is the pipeline's own default.
        batch_size: images generated at once.
        call_kwargs: further arguments for the pipeline's `__call__` (height, width, negative_prompt, ...).
        precision: the arithmetic of trajectories and of training.

    Raises:
        ConfigError: the pipeline is not text-to-image, or a setting does not fit it.
    """

    modality: Literal["image"] = "image"
    batch_setting = "images at once (sampling.batch_size)"
    memory_advice = (
        "set model.dtype: bf16, model.offload: components, model.vae_tiling or a smaller model.height and width"
    )

    def __init__(
        self,
        pipeline: DiffusionPipeline,
        *,
        num_inference_steps: int = 25,
        trajectory_steps: int | None = None,
        trajectory_sampler: TrajectorySampler = "sde",
        guidance_scale: float | None = None,
        batch_size: int = 8,
        call_kwargs: Kwargs | None = None,
        precision: Literal["fp32", "bf16", "fp16"] = "fp32",
    ):
        self.precision, pipeline = DTYPES[precision], add_prompt_interface(pipeline)
        self.runner = PipelineRunner(pipeline, call_kwargs or {}, self.precision)
        self.pipeline, self.denoiser = pipeline, self.runner.denoiser
        self.num_inference_steps = num_inference_steps
        self.trajectory_steps = trajectory_steps or num_inference_steps
        named = (call_kwargs or {}).get("timesteps")
        if named is not None and {self.num_inference_steps, self.trajectory_steps} != {len(named)}:
            raise ConfigError(
                f"model.call_kwargs names {len(named)} timesteps, and the pipeline would ignore another number of "
                f"steps: take {len(named)} steps, or remove the timesteps"
            )
        self.trajectory_sampler = trajectory_sampler
        self.batch_size = batch_size
        guidance = self.runner.guidance
        self.guidance_scale = float(guidance.default if guidance_scale is None else guidance_scale)
        guidance.arguments(self.guidance_scale)  # which refuses what the model does not know
        pipeline.set_progress_bar_config(disable=True)
        for part in list_modules(pipeline):
            part.eval()

    @classmethod
    def from_config(
        cls,
        config: RunConfig,
        pipeline: DiffusionPipeline,
        *,
        device: torch.device | None = None,
        encodings: Callable[[str], Path] | None = None,
        **others: object,
    ) -> Self:
        """Wrap a loaded pipeline with the settings of a run.

        Args:
            device: where the pipeline will compute, if its weights are not there yet.
            encodings: returns a folder where other processes and runs find encoded prompts, for a hash of what encodes
                them. If absent, they are kept in memory.
            others: further arguments of the class.

        Raises:
            ConfigError: a setting does not fit the pipeline, or it cannot sample with its scheduler.
        """
        sampling, model = config.sampling, config.model
        size = sampling.sizes[0] if sampling.sizes else model
        fixed = {"height": size.height, "width": size.width, "negative_prompt": model.negative_prompt}
        pipeline = add_prompt_interface(pipeline)
        check_pipeline(pipeline)
        configure_pipeline(pipeline, model, device, sampling.sizes)
        sampler = cls(
            pipeline,
            num_inference_steps=sampling.num_inference_steps,
            trajectory_steps=sampling.trajectory_steps,
            trajectory_sampler=sampling.trajectory_sampler,
            guidance_scale=sampling.guidance_scale,
            batch_size=sampling.batch_size,
            call_kwargs=model.call_kwargs | {name: value for name, value in fixed.items() if value is not None},
            precision=resolve_dtype(config.training.precision, device or get_device(pipeline)),
            **others,
        )
        runner = sampler.runner
        runner.prompts.trains_encoders = config.adapter.text_encoders
        if encodings is not None and not (config.adapter.text_encoders or isinstance(pipeline, LabelPipeline)):
            runner.set_prompt_cache(encodings(hash_encoders(pipeline, pictures=runner.input_images.encodes)))
        if model.scheduler or device in (None, sampler.device):  # on the CPU, a large model would take minutes
            sampler._check_scheduler(model.scheduler)
        if sampling.pruning:
            check_previews(pipeline.scheduler)
        optimize_pipeline(pipeline, model)
        return sampler

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        distinct = list({prompt.id: prompt for prompt in prompts}.values())
        if isinstance(self.pipeline, LabelPipeline):
            self.pipeline.encode_prompt([prompt.text for prompt in distinct])
        count, most = self.count_truncated(distinct)
        warn_truncated("prompts", count, len(distinct), most)

    def count_truncated(self, prompts: Sequence[Prompt]) -> tuple[int, int]:
        most, tokenizer = get_token_limit(self.pipeline, self.runner.call_kwargs)
        if not prompts or most >= UNLIMITED:
            return 0, most
        return sum(len(ids) > most for ids in tokenizer([p.text for p in prompts], verbose=False).input_ids), most

    def _check_scheduler(self, chosen: str | None) -> None:
        """Raise ConfigError if the pipeline cannot sample, or not in so many steps with its scheduler. `chosen` is the
        one of `model.scheduler`, if any."""
        name, scheduler, spread = type(self.pipeline).__name__, type(self.pipeline.scheduler).__name__, math.nan
        try:
            try:
                plan = self.runner.plan([EMPTY_PROMPT], self.num_inference_steps, 1.0)
                if plan.timesteps.isfinite().all():
                    spread = self.schedule.measure_output_std(plan)
            except (TypeError, ValueError, IndexError):
                self.runner.plan([EMPTY_PROMPT], ENOUGH_STEPS, 1.0)  # raises as well, unless there were too few steps
        except (TypeError, ValueError, IndexError) as error:
            reason = f"({' '.join(str(error).split())[:200]})"
            told = f"{name} cannot sample {reason}: check model.height, model.width and model.call_kwargs"
            if chosen:
                told = f"model.scheduler: {name} cannot sample with {scheduler} {reason}; leave it out"
            raise ConfigError(told) from error
        steps = max(self.num_inference_steps, self.trajectory_steps)
        if steps > self.schedule.steps and not self.schedule.flow:
            raise ConfigError(f"sampling: {steps} steps are too many; set at most {self.schedule.steps}")
        if not spread <= MAX_LATENT_STD:
            found = "no latents" if math.isnan(spread) else f"latents of {spread:.3g} times their spread"
            able = "FlowMatchEulerDiscreteScheduler" if self.schedule.flow else "DPMSolverMultistepScheduler"
            raise ConfigError(
                f"model.scheduler: with sampling.num_inference_steps: {self.num_inference_steps}, {scheduler} gives "
                f"{found} on this model's noise schedule; set more steps, or model.scheduler: {able}"
            )

    @functools.cached_property
    def schedule(self) -> NoiseSchedule:
        """The noise schedule that the model was trained on."""
        return NoiseSchedule(self.pipeline.scheduler)

    def use_size(self, size: Sequence[int]) -> AbstractContextManager[None]:
        return self.runner.use_size(size)

    def encode(self, prompts: Sequence[Prompt]) -> None:
        """Encode new prompts at once on a GPU, which text encoders then leave if they may."""
        if self.device.type != "cpu" and not self.runner.prompts.trains_encoders:
            self.runner.encode(prompts, self.num_inference_steps, self.guidance_scale)

    def _sample_batch(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], guidance_scale: float, noise_level: NoiseLevel | None
    ) -> list[Sample]:
        def sample(rows: list[int]) -> list[Sample]:
            some, own = [prompts[i] for i in rows], [seeds[i] for i in rows]
            # Noise comes from CPU generators: the same seed is the same noise on every device.
            generators = [torch.Generator().manual_seed(seed) for seed in own]
            if noise_level is None:
                return self.runner.sample(some, own, generators, self.num_inference_steps, guidance_scale)
            self.check_trajectories()
            recorder = TrajectoryRecorder(
                self.schedule, self.pipeline.scheduler, noise_level, self.trajectory_sampler, generators
            )
            samples = self.runner.sample(some, own, generators, self.trajectory_steps, guidance_scale, recorder)
            self.runner.check_steps()
            trajectories = recorder.trajectories(guidance_scale)
            return [replace(made, trajectory=kept) for made, kept in zip(samples, trajectories, strict=True)]

        return run_by_shape(self.denoiser, sample, range(len(prompts)))

    def check_trajectories(self) -> None:
        """Raise ConfigError unless the steps of the pipeline's scheduler can be made Gaussian."""
        self.schedule.check_steps(self.pipeline, self.trajectory_sampler)

    # -- previews -------------------------------------------------------------------------------------------------

    @torch.no_grad()
    def preview(self, prompts: Sequence[Prompt], seeds: Sequence[int], steps: int) -> list[Sample]:
        """What the model expects the samples to be after so many steps."""
        check_previews(self.pipeline.scheduler)
        with self.sampling(None):
            return [sample for sample, _ in self._advance(list(map(DenoisingState.begin, prompts, seeds)), steps)]

    @torch.no_grad()
    def sample_best(
        self,
        prompts: Sequence[Prompt],
        seeds: Sequence[int],
        *,
        pruning: Sequence[PruningStage],
        rank: RankFn,
        pairs: bool = False,
        keep_previews: bool = False,
    ) -> list[Sample]:
        steps, samples = self.num_inference_steps, dict[int, Sample]()
        left = dict(enumerate(map(DenoisingState.begin, prompts, seeds)))
        with self.sampling(None):
            for stage in pruning:
                previews, images = zip(*self._advance([*left.values()], stage.after), strict=True)
                reward_N, rows = rank(previews), [*left]
                kept = select_surviving_rows(previews, reward_N, stage.keep, pairs)
                invalid_reason = f"pruned after step {stage.after} of {steps}"
                for i in set(range(len(rows))).difference(kept):
                    pruned = PruningInfo(after=stage.after, reward=reward_N[i])
                    preview = previews[i] if keep_previews else replace(previews[i], image=None, latents=None)
                    samples[rows[i]] = replace(preview, invalid_reason=invalid_reason, pruned=pruned)
                left = {rows[i]: images[i] for i in kept}
            finished = [sample for sample, _ in self._advance([*left.values()], steps)]
        samples |= zip(left, finished, strict=True)
        return [samples[i] for i in range(len(prompts))]

    def _advance(self, images: Sequence[DenoisingState], to: int) -> list[tuple[Sample, DenoisingState]]:
        """Take the steps of some images up to the step `to`, in batches that fit into memory."""

        def take(rows: list[int]) -> list[tuple[Sample, DenoisingState]]:
            some, steps = [images[i] for i in rows], self.num_inference_steps
            return denoise_until(self.runner, self.schedule, some, to, steps=steps, guidance_scale=self.guidance_scale)

        return self.run_batched(len(images), lambda rows: run_by_shape(self.denoiser, take, range(len(images))[rows]))

    # -- the model ------------------------------------------------------------------------------------------------

    @property
    def passes(self) -> int:  # type: ignore[override]
        return self.runner.passes

    @property
    def decodes(self) -> int:  # type: ignore[override]
        return self.runner.decodes

    def other_modules(self) -> list[torch.nn.Module]:
        return [part for part in list_modules(self.pipeline) if part is not self.denoiser]
