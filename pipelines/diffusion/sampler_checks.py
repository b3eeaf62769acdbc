"""Checks that a pipeline can sample with the settings of a run. They run once, when its sampler is built."""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass

import torch

from raftdiff.config.schema import RunConfig, SamplingConfig
from raftdiff.core.errors import ConfigError, truncate

from .prompts.arguments import EMPTY_PROMPT
from .runner import PipelineRunner
from .schedule import is_edm, is_marked_distilled

logger = logging.getLogger(__name__)

# The limit for `NoiseSchedule.measure_output_std`. Working schedulers give at most 1.5, and below 1 with few steps.
MAX_LATENT_STD = 2
SAFE_NUM_STEPS = 25  # enough for every scheduler
MIN_START_FRACTION = 0.25  # of the schedule; one-step models (DMD2) start as low as timestep 399 of 1000


@dataclass(frozen=True, kw_only=True)
class SchedulerProbe:
    """What a pipeline's scheduler does in a given number of steps.

    Attributes:
        timesteps: the timesteps of sampling, [T], on the CPU. Empty if the scheduler fails.
        output_std: the result of `NoiseSchedule.measure_output_std`, or NaN if the scheduler fails.
    """

    timesteps: torch.Tensor
    output_std: float

    @property
    def diverges(self) -> bool:
        """Whether even a perfect model would give unusable latents (tools/upstream/heun-cosine-schedule.sh)."""
        return math.isnan(self.output_std) or self.output_std > MAX_LATENT_STD


def check_sampler(
    runner: PipelineRunner, config: RunConfig, device: torch.device | None, *, for_training: bool = False
) -> None:
    """Warn or raise ConfigError if the text encoders, the scheduler, the steps or the guidance do not suit the model.

    Until the weights are on `device`, the checks that call the pipeline are skipped, unless `model.scheduler` is set.
    """
    is_on_device = device in (None, runner.device)
    if is_on_device:
        _check_text_encoders(runner, config.sampling.num_inference_steps)
    if config.model.scheduler or is_on_device:  # on the CPU, the check would take minutes for a large model
        timesteps = _check_scheduler(runner, config).timesteps
        if for_training:
            _check_timestep_range(runner, timesteps)
        _check_first_timestep(runner, timesteps)
        _check_rollout_steps(runner, config.sampling)
    _check_distilled_settings(runner, config.sampling)


def _probe_scheduler(runner: PipelineRunner, steps: int) -> SchedulerProbe:
    try:
        scheduler = runner.prepare_scheduler([EMPTY_PROMPT], steps, 1.0)
        timesteps = scheduler.timesteps.cpu()
        if timesteps.isfinite().all():
            output_std = runner.schedule.measure_output_std(scheduler)
            return SchedulerProbe(timesteps=timesteps, output_std=output_std)
    except (TypeError, ValueError, IndexError):
        # This raises too, unless the number of steps was the problem.
        runner.prepare_scheduler([EMPTY_PROMPT], SAFE_NUM_STEPS, 1.0)
    return SchedulerProbe(timesteps=torch.empty(0), output_std=math.nan)


def _check_text_encoders(runner: PipelineRunner, steps: int) -> None:
    """Raise ConfigError if the pipeline lacks a component that it needs for prompts. Some are optional."""
    prefixes = ("text_encoder", "tokenizer")
    components = runner.pipeline.components
    missing = [name for name in components if name.startswith(prefixes) and components[name] is None]
    if not missing:
        return
    try:
        runner.prepare_scheduler([EMPTY_PROMPT], steps, 1.0)  # which encodes a prompt
    except (AttributeError, TypeError, AssertionError, ValueError) as error:  # `_check_scheduler` reports others
        if not isinstance(error, ValueError) and not runner.prompts.encodings.list_tensors():
            raise ConfigError(
                f"this {type(runner.pipeline).__name__} has no {' and no '.join(missing)}, and cannot encode "
                "prompts: load it with all its text encoders; model.offload keeps them off the GPU"
            ) from error


def _check_scheduler(runner: PipelineRunner, config: RunConfig) -> SchedulerProbe:
    """Raise ConfigError if the pipeline cannot sample, or its scheduler fails with this number of steps."""
    steps = config.sampling.num_inference_steps
    pipeline_name = type(runner.pipeline).__name__
    scheduler_name = type(runner.pipeline.scheduler).__name__
    try:
        probe = _probe_scheduler(runner, steps)
    except (TypeError, ValueError, IndexError) as error:
        reason = truncate(str(error), 200)
        if config.model.scheduler:
            raise ConfigError(
                f"model.scheduler: {pipeline_name} cannot sample with {scheduler_name} ({reason}); leave it out"
            ) from error
        raise ConfigError(
            f"{pipeline_name} cannot sample ({reason}): check model.height, model.width and model.call_kwargs"
        ) from error

    max_steps = max(steps, config.sampling.num_rollout_steps)
    if max_steps > runner.schedule.steps and not runner.schedule.is_flow_matching:
        raise ConfigError(f"sampling: {max_steps} steps are too many; set at most {runner.schedule.steps}")
    if probe.diverges:
        output_std = probe.output_std
        result = "no latents" if math.isnan(output_std) else f"latents of {output_std:.3g} times the expected std"
        suggestion = (
            "FlowMatchEulerDiscreteScheduler" if runner.schedule.is_flow_matching else "DPMSolverMultistepScheduler"
        )
        raise ConfigError(
            f"model.scheduler: with sampling.num_inference_steps: {steps}, {scheduler_name} "
            f"gives {result} on this model's noise schedule; set more steps, or model.scheduler: {suggestion}"
        )
    return probe


def _check_timestep_range(runner: PipelineRunner, timesteps: torch.Tensor) -> None:
    """Raise ConfigError unless the timesteps of sampling, [T], descend within the range of training."""
    first = float(timesteps[0])
    last = float(timesteps[-1])
    if not 0 <= round(last) <= round(first) <= runner.schedule.steps:
        raise ConfigError(
            f"{type(runner.pipeline.scheduler).__name__} samples at timesteps from {first:.4g} to {last:.4g}, but "
            f"training takes {runner.schedule.steps} for pure noise and 0 for a clean image: choose another "
            "model.path or model.scheduler"
        )


def _check_first_timestep(runner: PipelineRunner, timesteps: torch.Tensor) -> None:
    """Warn if the timesteps of sampling, [T], start where the model expects an almost clean image."""
    starts_from_image = hasattr(runner.pipeline, "get_timesteps")  # image-to-image, inpainting
    if starts_from_image or is_edm(runner.pipeline.scheduler):
        return
    start = float(timesteps.max())
    if start < MIN_START_FRACTION * runner.schedule.steps:
        logger.warning(
            "sampling starts from pure noise at timestep %g of %d: raise sampling.num_inference_steps, or give a "
            "model.scheduler with trailing timesteps, such as stabilityai/sdxl-turbo",
            start,
            runner.schedule.steps,
        )


def _check_rollout_steps(runner: PipelineRunner, sampling: SamplingConfig) -> None:
    """Raise ConfigError if the scheduler fails in the fewer steps of training images."""
    steps = sampling.num_rollout_steps
    if steps < sampling.num_inference_steps and _probe_scheduler(runner, steps).diverges:
        raise ConfigError(
            f"{type(runner.pipeline.scheduler).__name__} fails in the {steps} steps of training images: set "
            f"sampling.rollout_steps to {sampling.num_inference_steps}, or change model.scheduler"
        )


def _check_distilled_settings(runner: PipelineRunner, sampling: SamplingConfig) -> None:
    """Reject the default steps and guidance for a distilled model, and warn about explicit ones of that size."""
    if not is_marked_distilled(runner.pipeline, runner.schedule):
        return
    steps = sampling.num_inference_steps
    guidance_scale = runner.guidance.default if sampling.guidance_scale is None else sampling.guidance_scale
    if sampling.model_copy(update={"guidance_scale": guidance_scale}).is_distilled:
        return
    # No file of a model records its number of steps, so the user must choose.
    message = (
        f"this {type(runner.pipeline).__name__} is set up like a model distilled to a few steps, but would sample in "
        f"{steps} steps at guidance {guidance_scale:g}: set sampling.num_inference_steps "
        "and sampling.guidance_scale as its authors recommend, usually to 4 and 1"
    )
    if sampling.guidance_scale is None:
        # Ordinary models may have trailing timesteps too.
        raise ConfigError(f"{message}; if it is not distilled, set sampling.guidance_scale: {guidance_scale:g}")
    logger.warning(message)
