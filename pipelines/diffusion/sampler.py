"""A sampler for any diffusers text-to-image pipeline, with no code per model family."""

from __future__ import annotations

import functools
import inspect
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, Literal, Self

import torch
from diffusers import DiffusionPipeline

from raftdiff.config.schema import RunConfig, TrajectorySampler
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Kwargs
from raftdiff.core.types import Prompt, Sample
from raftdiff.pipelines.pipeline_utils import get_device
from raftdiff.pipelines.sampler import PipelineSampler, SamplingContext, warn_truncated
from raftdiff.runtime.batches import AdaptiveBatcher
from raftdiff.runtime.memory import list_modules
from raftdiff.runtime.patching import patch_attribute
from raftdiff.runtime.precision import DTYPES, resolve_dtype
from raftdiff.storage.cache import Cache
from raftdiff.storage.cache_probes import open_verified

from .configuration import configure_pipeline
from .introspection import check_pipeline
from .label_pipelines import LabelPipeline, add_prompt_interface
from .optimization import optimize_pipeline
from .prompts.arguments import EMPTY_PROMPT, UNLIMITED, get_token_limit
from .prompts.encodings import hash_encoders
from .prompts.ragged import run_by_shape
from .runner import PipelineRunner
from .schedule import MAX_DISTILLED_GUIDANCE, MAX_DISTILLED_STEPS, NoiseSchedule, is_distilled, is_edm
from .scheduler_patches import TrajectoryRecorder

logger = logging.getLogger(__name__)

# The limit for `NoiseSchedule.measure_output_std`. Working schedulers give at most 1.5, and below 1 with few steps.
MAX_LATENT_STD = 2
SAFE_NUM_STEPS = 25  # enough for every scheduler
MIN_START_FRACTION = 0.25  # of the schedule; one-step models (DMD2) start as low as timestep 399 of 1000


class DiffusionSampler(PipelineSampler):
    """A sampler that generates images with a diffusers pipeline's own `__call__`, through a `PipelineRunner`.

    Args:
        pipeline: any pipeline with `encode_prompt`, a `unet` or a `transformer`, and a `scheduler`, or one that
            `add_prompt_interface` accepts. It may have LoRAs loaded.
        num_inference_steps: the number of denoising steps.
        trajectory_steps: the number of denoising steps when trajectories are recorded or images have gradients.
            Defaults to `num_inference_steps`.
        trajectory_sampler: how flow-matching models add noise in the steps of a trajectory.
        guidance_scale: g in u + g (c - u), for the conditional and unconditional predictions c and u, so 1 is no
            guidance. Defaults to the pipeline's default.
        batch_size: the number of images generated at once.
        call_kwargs: extra arguments for the pipeline's `__call__` (height, width, negative_prompt, ...).
        precision: the compute dtype of trajectories and of training.
        sampling_context: see `PipelineSampler`.
        **runner_options: the other keyword arguments of `PipelineRunner`.

    Raises:
        ConfigError: the pipeline is not text-to-image, or does not support a setting.
    """

    modality: Literal["image"] = "image"
    batch_size_label = "images at once (sampling.batch_size)"
    memory_advice = (
        "set a 16-bit model.dtype, model.offload: components, model.vae_tiling or a smaller model.height and width"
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
        sampling_context: SamplingContext | None = None,
        **runner_options: Any,
    ):
        super().__init__(sampling_context)
        call_kwargs = call_kwargs or {}
        self.precision = DTYPES[precision]
        self.pipeline = add_prompt_interface(pipeline)
        self.runner = PipelineRunner(self.pipeline, call_kwargs, self.precision, **runner_options)
        self.denoiser = self.runner.denoiser
        self.num_inference_steps = num_inference_steps
        self.trajectory_steps = trajectory_steps or num_inference_steps
        self.trajectory_sampler = trajectory_sampler
        self.batch_size = batch_size

        custom_timesteps = call_kwargs.get("timesteps")
        if custom_timesteps is not None:
            count = len(custom_timesteps)
            if self.num_inference_steps != count or self.trajectory_steps != count:
                raise ConfigError(
                    f"model.call_kwargs names {count} timesteps, and the pipeline would ignore another number of "
                    f"steps: take {count} steps, or remove the timesteps"
                )
        guidance = self.runner.guidance
        self.guidance_scale = float(guidance.default if guidance_scale is None else guidance_scale)
        guidance.check_scale(self.guidance_scale)

        self.pipeline.set_progress_bar_config(disable=True)
        for module in list_modules(self.pipeline):
            module.eval()

    @classmethod
    def from_config(cls, config: RunConfig, pipeline: DiffusionPipeline, *, device: torch.device | None = None) -> Self:
        """Configure a loaded pipeline with the settings of a run, and wrap it.

        Args:
            config: the settings of the run.
            pipeline: the loaded pipeline, which is modified in place.
            device: the device that the pipeline will compute on, if its weights are not there yet.

        Returns:
            The sampler.

        Raises:
            ConfigError: the pipeline does not support a setting, or cannot sample with its scheduler.
        """
        pipeline = prepare_pipeline(config, pipeline, device)
        sampler = cls(pipeline, **get_sampler_options(config, device or get_device(pipeline)))
        sampler.check_settings(config, device)
        optimize_pipeline(pipeline, config.model)
        return sampler

    def open_prompt_cache(self, cache: Cache, about: str) -> None:
        """Use the entry of the cache that these encoders have filled. See `PipelineSampler.open_prompt_cache`."""
        runner = self.runner
        if runner.trains_encoders or isinstance(self.pipeline, LabelPipeline):
            return
        encoder_hash = hash_encoders(self.pipeline, input_images=runner.input_images.encodes)
        batcher = AdaptiveBatcher(1, self.batch_size_label, self.memory_advice)  # for its error if memory runs out
        [probe] = batcher.run(1, lambda _: [runner.probe_encoders(self.num_inference_steps)])
        runner.set_prompt_cache(open_verified(cache, f"prompts-{encoder_hash}", about, probe))

    @functools.cached_property
    def schedule(self) -> NoiseSchedule:
        """The noise schedule that the model was trained on."""
        return NoiseSchedule(self.pipeline.scheduler)

    # -- checks ---------------------------------------------------------------------------------------------------

    def check_settings(
        self,
        config: RunConfig,
        device: torch.device | None,
        check_timesteps: Callable[[torch.Tensor], None] = lambda timesteps: None,
    ) -> None:
        """Raise ConfigError if the pipeline cannot sample as a run configures it.

        Args:
            config: the settings of the run.
            device: as in `from_config`.
            check_timesteps: a further check of the timesteps of sampling, [T].
        """
        is_on_device = device in (None, self.device)
        if is_on_device:
            self._check_text_encoders()
        if config.model.scheduler or is_on_device:  # on the CPU, the check would take minutes for a large model
            self._check_scheduler(config.model.scheduler)
            timesteps = self.runner.get_timesteps(self.num_inference_steps)
            check_timesteps(timesteps)
            self._check_first_timestep(timesteps)
        self._check_distilled_settings(is_guidance_set=config.sampling.guidance_scale is not None)
        if config.sampling.draft:
            self._check_drafts(config.sampling.draft.steps)

    def check_prompts(self, prompts: Sequence[Prompt]) -> None:
        """Reject unknown class labels, and warn about truncated prompts. See `PipelineSampler.check_prompts`."""
        unique_prompts = list({prompt.id: prompt for prompt in prompts}.values())
        if isinstance(self.pipeline, LabelPipeline):
            self.pipeline.encode_prompt([prompt.text for prompt in unique_prompts])
        num_truncated, max_tokens = self.count_truncated(unique_prompts)
        warn_truncated("prompts", num_truncated, len(unique_prompts), max_tokens)

    def count_truncated(self, prompts: Sequence[Prompt]) -> tuple[int, int]:
        """Count the prompts that exceed the text encoders' token limit. See `PipelineSampler.count_truncated`."""
        max_tokens, tokenizer = get_token_limit(self.pipeline, self.runner.call_kwargs)
        if not prompts or max_tokens >= UNLIMITED:
            return 0, max_tokens
        input_ids = tokenizer([prompt.text for prompt in prompts], verbose=False).input_ids
        return sum(len(ids) > max_tokens for ids in input_ids), max_tokens

    def check_trajectories(self) -> None:
        """Check that trajectories can be recorded.

        Raises:
            ConfigError: the steps of the pipeline's scheduler cannot be replaced with Gaussian steps.
        """
        self.schedule.check_steps(self.pipeline, self.trajectory_sampler)

    def _check_text_encoders(self) -> None:
        """Raise ConfigError if the pipeline lacks a component that it needs for prompts. Some are optional."""
        prefixes = ("text_encoder", "tokenizer")
        components = self.pipeline.components
        missing = [name for name in components if name.startswith(prefixes) and components[name] is None]
        if not missing:
            return
        try:
            self.runner.get_timesteps(self.num_inference_steps)  # which encodes a prompt
        except (AttributeError, TypeError, AssertionError, ValueError) as error:  # `_check_scheduler` reports others
            if not isinstance(error, ValueError) and not self.runner.prompts.encodings.list_tensors():
                raise ConfigError(
                    f"this {type(self.pipeline).__name__} has no {' and no '.join(missing)}, and cannot encode "
                    "prompts: load it with all its text encoders; model.offload keeps them off the GPU"
                ) from error

    def _check_distilled_settings(self, *, is_guidance_set: bool) -> None:
        """Reject the default steps and guidance for a distilled model, and warn about explicit ones of that size."""
        fits_distilled = (
            self.num_inference_steps <= MAX_DISTILLED_STEPS and self.guidance_scale <= MAX_DISTILLED_GUIDANCE
        )
        if fits_distilled or not is_distilled(self.pipeline, self.schedule):
            return
        # No file of a model records its number of steps, so the user must choose.
        message = (
            f"this {type(self.pipeline).__name__} is set up like a model distilled to a few steps, but would sample in "
            f"{self.num_inference_steps} steps at guidance {self.guidance_scale:g}: set sampling.num_inference_steps "
            "and sampling.guidance_scale as its authors recommend, usually to 4 and 1"
        )
        if not is_guidance_set:
            raise ConfigError(  # ordinary models may have trailing timesteps too
                f"{message}; if it is not distilled, set sampling.guidance_scale: {self.guidance_scale:g} and "
                "training.timesteps: uniform"
            )
        logger.warning(message)

    def _check_first_timestep(self, timesteps: torch.Tensor) -> None:
        """Warn if the timesteps of sampling, [T], start where the model expects an almost clean image."""
        starts_from_image = hasattr(self.pipeline, "get_timesteps")  # image-to-image, inpainting
        if starts_from_image or is_edm(self.pipeline.scheduler):
            return
        start = float(timesteps.max())
        if start < MIN_START_FRACTION * self.schedule.steps:
            logger.warning(
                "sampling starts from pure noise at timestep %g of %d: raise sampling.num_inference_steps, or give a "
                "model.scheduler with trailing timesteps, such as stabilityai/sdxl-turbo",
                start,
                self.schedule.steps,
            )

    def _check_scheduler(self, scheduler_setting: str | None) -> None:
        """Raise ConfigError if the pipeline cannot sample, or its scheduler fails with this number of steps."""
        pipeline_name = type(self.pipeline).__name__
        scheduler_name = type(self.pipeline.scheduler).__name__
        try:
            output_std = self._measure_output_std(self.num_inference_steps)
        except (TypeError, ValueError, IndexError) as error:
            reason = " ".join(str(error).split())[:200]
            if scheduler_setting:
                raise ConfigError(
                    f"model.scheduler: {pipeline_name} cannot sample with {scheduler_name} ({reason}); leave it out"
                ) from error
            raise ConfigError(
                f"{pipeline_name} cannot sample ({reason}): check model.height, model.width and model.call_kwargs"
            ) from error

        steps = max(self.num_inference_steps, self.trajectory_steps)
        if steps > self.schedule.steps and not self.schedule.is_flow_matching:
            raise ConfigError(f"sampling: {steps} steps are too many; set at most {self.schedule.steps}")
        if math.isnan(output_std) or output_std > MAX_LATENT_STD:
            result = "no latents" if math.isnan(output_std) else f"latents of {output_std:.3g} times the expected std"
            suggestion = (
                "FlowMatchEulerDiscreteScheduler" if self.schedule.is_flow_matching else "DPMSolverMultistepScheduler"
            )
            raise ConfigError(
                f"model.scheduler: with sampling.num_inference_steps: {self.num_inference_steps}, {scheduler_name} "
                f"gives {result} on this model's noise schedule; set more steps, or model.scheduler: {suggestion}"
            )

    def _check_drafts(self, steps: int) -> None:
        """Raise ConfigError if a draft in this many steps would not resemble the image of its seed."""
        call_kwargs = self.runner.call_kwargs
        scheduler = self.pipeline.scheduler
        for key in ("timesteps", "sigmas"):
            if call_kwargs.get(key) is not None:
                raise ConfigError(f"model.call_kwargs.{key} fixes the number of steps: remove it or sampling.draft")
        if call_kwargs.get("eta") and "eta" in inspect.signature(scheduler.step).parameters:
            raise ConfigError("model.call_kwargs.eta adds noise in each step: remove it or sampling.draft")

        name = type(scheduler).__name__
        output_std = self._measure_output_std(steps)
        if math.isnan(output_std) or output_std > MAX_LATENT_STD:
            raise ConfigError(f"{name} fails in {steps} steps: raise sampling.draft.steps, or change model.scheduler")
        # Measured, because it depends on the settings of a scheduler as well as on its class.
        if not math.isclose(output_std, self._measure_output_std(steps, noise_seed=2), rel_tol=1e-6):
            raise ConfigError(f"{name} adds noise in each step: sampling.draft needs a deterministic model.scheduler")

    def _measure_output_std(self, steps: int, noise_seed: int = 1) -> float:
        """Return `NoiseSchedule.measure_output_std` for a number of steps, or NaN if that number fails."""
        try:
            scheduler = self.runner.prepare_scheduler([EMPTY_PROMPT], steps, 1.0)
            if scheduler.timesteps.isfinite().all():
                return self.schedule.measure_output_std(scheduler, noise_seed)
        except (TypeError, ValueError, IndexError):
            # This raises too, unless the number of steps was the problem.
            self.runner.prepare_scheduler([EMPTY_PROMPT], SAFE_NUM_STEPS, 1.0)
        return math.nan

    # -- sampling -------------------------------------------------------------------------------------------------

    def use_size(self, size: Sequence[int]) -> AbstractContextManager[None]:
        """Set the height and width of the images inside the context. See `Sampler.use_size`."""
        return self.runner.use_size(size)

    def encode(self, prompts: Sequence[Prompt]) -> None:
        """Encode new prompts together on a GPU, so that text encoders can then be offloaded. See `Sampler.encode`."""
        if self.device.type != "cpu" and not self.runner.trains_encoders:
            self.runner.encode(prompts, self.num_inference_steps, self.guidance_scale)

    def sample_drafts(self, prompts: Sequence[Prompt], seeds: Sequence[int], steps: int) -> list[Sample]:
        """Sample in fewer steps. See `Sampler.sample_drafts`."""
        with patch_attribute(self, "num_inference_steps", steps):
            return self.sample(prompts, seeds)

    def _sample_batch(
        self, prompts: Sequence[Prompt], seeds: Sequence[int], guidance_scale: float, noise_level: float | None
    ) -> list[Sample]:
        def sample_rows(rows: list[int]) -> list[Sample]:
            row_prompts = [prompts[row] for row in rows]
            row_seeds = [seeds[row] for row in rows]
            generators = make_generators(row_seeds)
            if noise_level is None:
                return self.runner.sample(row_prompts, row_seeds, generators, self.num_inference_steps, guidance_scale)

            self.check_trajectories()
            recorder = TrajectoryRecorder(
                self.schedule, self.pipeline.scheduler, noise_level, self.trajectory_sampler, generators
            )
            samples = self.runner.sample(
                row_prompts, row_seeds, generators, self.trajectory_steps, guidance_scale, recorder
            )
            trajectories = recorder.get_trajectories(guidance_scale)
            return [
                replace(sample, trajectory=trajectory) for sample, trajectory in zip(samples, trajectories, strict=True)
            ]

        return run_by_shape(self.denoiser, sample_rows, range(len(prompts)))

    # -- the model ------------------------------------------------------------------------------------------------

    @property
    def passes(self) -> int:  # type: ignore[override]
        """The number of denoiser passes so far. See `Sampler.passes`."""
        return self.runner.passes

    @property
    def decodes(self) -> int:  # type: ignore[override]
        """The number of images decoded so far."""
        return self.runner.decodes

    def other_modules(self) -> list[torch.nn.Module]:
        """Return all modules of the pipeline except the denoiser. See `Sampler.other_modules`."""
        return [module for module in list_modules(self.pipeline) if module is not self.denoiser]


def prepare_pipeline(config: RunConfig, pipeline: DiffusionPipeline, device: torch.device | None) -> DiffusionPipeline:
    """Give a pipeline the scheduler and the memory settings of a run. Returns it, or a wrapper that takes prompts."""
    pipeline = add_prompt_interface(pipeline)
    check_pipeline(pipeline)
    configure_pipeline(pipeline, config.model, device, config.sampling.sizes, config.sampling.num_inference_steps)
    return pipeline


def get_sampler_options(config: RunConfig, device: torch.device) -> Kwargs:
    """Return the keyword arguments of `DiffusionSampler` for a run that computes on a device."""
    sampling = config.sampling
    return {
        "num_inference_steps": sampling.num_inference_steps,
        "trajectory_steps": sampling.trajectory_steps,
        "trajectory_sampler": sampling.trajectory_sampler,
        "guidance_scale": sampling.guidance_scale,
        "batch_size": sampling.batch_size,
        "call_kwargs": build_call_kwargs(config),
        "precision": resolve_dtype(config.training.precision, device),
        "trains_encoders": config.adapter.text_encoders,
    }


def build_call_kwargs(config: RunConfig) -> Kwargs:
    """Return the pipeline arguments that the settings of a run give, with the first of its image sizes."""
    model = config.model
    size = config.sampling.sizes[0] if config.sampling.sizes else model
    overrides = {"height": size.height, "width": size.width, "negative_prompt": model.negative_prompt}
    return model.call_kwargs | {name: value for name, value in overrides.items() if value is not None}


def make_generators(seeds: Sequence[int]) -> list[torch.Generator]:
    """Return a CPU generator for each seed, so that a seed gives the same noise on every device.

    Args:
        seeds: the seed of each sample.
    """
    return [torch.Generator().manual_seed(seed) for seed in seeds]
