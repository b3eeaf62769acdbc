"""Give a loaded pipeline the scheduler that the model settings ask for."""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import diffusers
from diffusers import DDIMScheduler, DiffusionPipeline, SchedulerMixin

from raftdiff.config.schema import MAX_DISTILLED_STEPS_AT_DEFAULT_GUIDANCE, ModelConfig
from raftdiff.core.errors import ConfigError, MissingExtraError, truncate
from raftdiff.core.policy import Kwargs
from raftdiff.core.suggestions import suggest_name
from raftdiff.pipelines.diffusion.schedule import is_edm

from .single_file import is_single_file

logger = logging.getLogger(__name__)

Component = TypeVar("Component")


def configure_scheduler(pipeline: DiffusionPipeline, model: ModelConfig, num_inference_steps: int | None) -> None:
    """Give a loaded pipeline the scheduler that it is sampled and trained with.

    The pipeline is changed in place. `num_inference_steps` is None if it varies.

    Raises:
        ConfigError: `model.scheduler` is unknown, or does not support the model's noise schedule.
        MissingExtraError: it needs a package that is not installed.
    """
    has_few_steps = num_inference_steps is not None and num_inference_steps <= MAX_DISTILLED_STEPS_AT_DEFAULT_GUIDANCE
    if has_few_steps and is_single_file(model.path):
        _use_trailing_timesteps(pipeline)
    if model.scheduler:
        scheduler = build_scheduler(model.scheduler, pipeline)
        _warn_if_schedule_changes(pipeline.scheduler, scheduler)
        pipeline.scheduler = scheduler


def _use_trailing_timesteps(pipeline: DiffusionPipeline) -> None:
    """Make sampling start at the last timestep, as distilled models need.

    A single file gets the scheduler of its base model, whose `leading` steps start at 751 of 1000 if there are four.
    """
    scheduler = pipeline.scheduler
    if scheduler.config.get("timestep_spacing") == "leading":
        pipeline.scheduler = type(scheduler).from_config(scheduler.config, timestep_spacing="trailing")
        logger.info("the model is a single file that is sampled in a few steps, so it gets trailing timesteps")


def build_scheduler(name: str, pipeline: DiffusionPipeline) -> SchedulerMixin:
    """Build the scheduler that `model.scheduler` names.

    Args:
        name: the folder or hub id of a scheduler or a pipeline, or the name of a scheduler class in diffusers. A class
            is built with the configuration of the pipeline's scheduler.
        pipeline: the pipeline whose scheduler is to be replaced. It is not changed.

    Raises:
        ConfigError: there is no such scheduler, or it does not support the model's noise schedule.
        MissingExtraError: the scheduler needs a package that is not installed.
    """
    current = pipeline.scheduler
    if "/" in name or Path(name).is_dir():
        config = _load_scheduler_config(name)
        scheduler_class = getattr(diffusers, config["_class_name"])
    else:
        available = [attribute for attribute in dir(diffusers) if attribute.endswith("Scheduler")]
        if name not in available:
            raise ConfigError(f"model.scheduler: diffusers has no {name!r}{suggest_name(name, available)}")
        scheduler_class = getattr(diffusers, name)
        config = dict(current.config)

    defaults = {
        # Some schedulers clip x_0 to [-1, 1] by default, which is meant for pixels and would corrupt latents.
        "clip_sample": False,
        # Some call the timestep shift of flow matching `shift`, others `flow_shift`.
        "shift": config.get("flow_shift", 1.0),
    }
    parameters = inspect.signature(scheduler_class).parameters
    defaults = {key: value for key, value in defaults.items() if key in parameters}
    try:
        scheduler = scheduler_class.from_config(defaults | config)
    except ImportError as error:  # its message names the package and how to install it
        raise MissingExtraError(f"model.scheduler: {truncate(str(error))}") from error

    for formulation, uses in (("flow matching", _is_flow_matching), ("EDM", is_edm)):
        if uses(scheduler) != uses(current):
            verb = "is" if uses(scheduler) else "is not"
            raise ConfigError(
                f"model.scheduler: {name} {verb} for {formulation}, unlike the {type(current).__name__} of this "
                f"{type(pipeline).__name__}; leave it out, or give one of the same kind"
            )
    if config.get("rescale_betas_zero_snr") and "rescale_betas_zero_snr" not in parameters:
        raise ConfigError(
            f"model.scheduler: {name} does not support the zero terminal SNR of this model; leave it out, or give "
            "DDIMScheduler or EulerDiscreteScheduler"
        )
    return scheduler


def _warn_if_schedule_changes(original: SchedulerMixin, replacement: SchedulerMixin) -> None:
    """Warn if a scheduler describes another model. This is no error, because the original may be a wrong guess."""
    for key in ("prediction_type", "rescale_betas_zero_snr"):
        old = original.config.get(key)
        new = replacement.config.get(key)
        if old is not None and new is not None and old != new:
            logger.warning(
                "model.scheduler changes %s from %s to %s, in sampling and in training; to keep it, give a class name",
                key,
                old,
                new,
            )


def _load_scheduler_config(path: str) -> Kwargs:
    """Read scheduler_config.json from the folder or hub id of a scheduler or a pipeline."""
    try:  # any scheduler class can read the configuration of any other
        return dict(load_component(functools.partial(DDIMScheduler.load_config, path), "scheduler"))
    except Exception as error:  # the hub and diffusers raise different types
        raise ConfigError(
            f"model.scheduler: {path!r} has no scheduler_config.json that can be read; give a folder that diffusers "
            "saved, a hub id, or the class name of a scheduler"
        ) from error


def load_component(read: Callable[..., Component], name: str) -> Component:
    """Load a component from its subfolder or, failing that, from the top folder, where early pipelines keep it."""
    try:
        return read(subfolder=name)
    except (OSError, ValueError):
        return read(subfolder=None)


def _is_flow_matching(scheduler: SchedulerMixin) -> bool:
    if type(scheduler).__name__.startswith("FlowMatch"):  # SD3, FLUX, Qwen-Image and others
        return True
    # Sana uses a multistep solver in flow mode. A configuration can hold keys that its class ignores.
    if "use_flow_sigmas" not in inspect.signature(type(scheduler)).parameters:
        return False
    config = scheduler.config
    return bool(config.get("use_flow_sigmas")) or config.get("prediction_type") == "flow_prediction"
