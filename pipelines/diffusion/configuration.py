"""Apply the model settings to a loaded pipeline: its scheduler, attention and memory use."""

from __future__ import annotations

import functools
import inspect
import logging
import math
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import torch
from diffusers import DiffusionPipeline, ModelMixin, SchedulerMixin
from diffusers.hooks import HookRegistry, ModelHook, apply_group_offloading
from diffusers.utils.torch_utils import unwrap_module

from raftdiff.config.schema import ImageSize, ModelConfig
from raftdiff.core.errors import ConfigError, MissingExtraError, truncate
from raftdiff.core.policy import Kwargs
from raftdiff.core.suggestions import suggest_name
from raftdiff.pipelines.lora.files import get_quantized_format
from raftdiff.pipelines.pipeline_utils import check_weights_for_training, get_denoiser, get_device, get_offload_device
from raftdiff.pipelines.quantization import apply_autocast_to_4bit_layers
from raftdiff.runtime import _compat
from raftdiff.runtime.mapped_tensors import has_quantized_weights, map_weights
from raftdiff.runtime.memory import list_modules, list_text_encoders

from .attention import (
    set_attention,
)
from .introspection import (
    get_size_multiple,
)
from .schedule import MAX_DISTILLED_STEPS, is_edm
from .single_file import is_single_file

logger = logging.getLogger(__name__)

Component = TypeVar("Component")

MIN_TILE_SIZE = 512  # pixels; up to this size, decoding the whole image takes little memory
# The attributes in which the VAEs of diffusers keep the size and stride of their tiles. They vary between families.
TILE_ATTRIBUTE = re.compile(r"tile_(sample|latent)_(min|stride)_(size|height|width)$")


def configure_pipeline(
    pipeline: DiffusionPipeline,
    model: ModelConfig,
    device: torch.device | None = None,
    sizes: Sequence[ImageSize] = (),
    num_inference_steps: int | None = None,
) -> None:
    """Apply the model settings to a loaded pipeline, in place. Call this before attaching a LoRA.

    Args:
        pipeline: the pipeline.
        model: the model settings.
        device: the device that the pipeline will compute on, if its weights are not there yet.
        sizes: the image sizes in `sampling.sizes`.
        num_inference_steps: the number of denoising steps, or None if it varies.

    Raises:
        ConfigError: the pipeline or the device does not support a setting, or the pipeline is offloaded layer by layer.
        MissingExtraError: the package of an attention backend or a scheduler is not installed.
    """
    if hasattr(pipeline, "components"):  # pipelines of all families have it
        unwrap_compiled(pipeline)
    denoiser = get_denoiser(pipeline)
    device = device or get_device(pipeline)
    _check_offloading(pipeline, denoiser)
    _check_hooks(denoiser)
    _check_size(pipeline, denoiser, "model", model)
    for index, size in enumerate(sizes):
        _check_size(pipeline, denoiser, f"sampling.sizes[{index}]", size)
    _check_call_kwargs(pipeline, model.call_kwargs)

    if model.call_kwargs.get("clip_skip") is not None:
        _patch_clip_skip(pipeline)
    configure_scheduler(pipeline, model, num_inference_steps)
    apply_autocast_to_4bit_layers(denoiser)
    _compat.exclude_loras_from_dtype(denoiser)
    if model.attention != "sdpa":
        set_attention(denoiser, model.attention, device)

    enable_memory_savers(pipeline, model)
    vae = getattr(pipeline, "vae", None)
    if model.vae_tiling:
        _enable_feature(vae, "enable_tiling", "vae_tiling")
    if getattr(vae, "use_tiling", False):
        tile_size = _enlarge_tiles(vae)
        _warn_if_tiled(pipeline, denoiser, sizes or [model], tile_size)
    if model.offload in ("stages", "components") and device.type == "cpu":
        # Not an error, so that a run from a GPU can be exported and sampled without one.
        logger.warning("model.offload has no effect, because the pipeline is on the CPU")
    elif model.offload == "components":
        offload_components(pipeline, device)


def enable_memory_savers(pipeline: DiffusionPipeline, model: ModelConfig) -> None:
    """Turn on `model.vae_slicing` and `model.gradient_checkpointing`, if they are set. The LoRA may be attached."""
    if model.vae_slicing:
        _enable_feature(getattr(pipeline, "vae", None), "enable_slicing", "vae_slicing")
    if model.gradient_checkpointing:
        _enable_feature(get_denoiser(pipeline), "enable_gradient_checkpointing", "gradient_checkpointing")


def _check_offloading(pipeline: DiffusionPipeline, denoiser: ModelMixin) -> None:
    """Raise ConfigError if the weights cannot be trained where they are, as with layer-wise offloading."""
    modules = [component for component in pipeline.components.values() if isinstance(component, torch.nn.Module)]
    if any(_has_meta_parameters(module) for module in modules):
        cause = "enable_sequential_cpu_offload() or a device_map"
    elif _compat.is_group_offload_enabled(denoiser):
        cause = "enable_group_offload()"
    else:
        check_weights_for_training(denoiser)
        return
    raise ConfigError(
        f"this {type(pipeline).__name__} is offloaded layer by layer ({cause}), so its {type(denoiser).__name__} "
        "cannot be trained: pass it on its device without offloading, and set model.offload: components"
    )


def _check_hooks(denoiser: ModelMixin) -> None:
    """Raise ConfigError for diffusers' hooks on the denoiser, which reuse outputs of earlier steps or skip layers."""
    for module in denoiser.modules():
        hook_names = _compat.list_diffusers_hooks(module)
        if hook_names:
            raise ConfigError(
                f"this {type(denoiser).__name__} has diffusers' hook {hook_names[0]!r}, but training needs its exact "
                "predictions: call its disable_cache(), or load it again, and apply the hook after training"
            )


def _has_meta_parameters(module: torch.nn.Module) -> bool:
    return any(parameter.is_meta for parameter in module.parameters())


def _check_call_kwargs(pipeline: DiffusionPipeline, call_kwargs: Mapping[str, object]) -> None:
    """Raise ConfigError for arguments that the pipeline does not have."""
    parameters = inspect.signature(type(pipeline).__call__).parameters
    for name in call_kwargs:
        if name not in parameters:
            raise ConfigError(
                f"model.call_kwargs: {type(pipeline).__name__} has no argument {name!r}{suggest_name(name, parameters)}"
            )


def _patch_clip_skip(pipeline: DiffusionPipeline) -> None:
    """Make `clip_skip` work with transformers 5, whose CLIP encoder no longer has a `text_model`."""
    encoder = getattr(pipeline, "text_encoder", None)
    if hasattr(encoder, "final_layer_norm"):  # SD 1, SD 2 and LCM call `text_encoder.text_model.final_layer_norm`
        # Bypass torch's __setattr__, which would register the encoder as its own submodule.
        encoder.__dict__.setdefault("text_model", encoder)


def _check_size(
    pipeline: DiffusionPipeline, denoiser: ModelMixin, section: str, settings: ModelConfig | ImageSize
) -> None:
    """Raise ConfigError for a height or width that the pipeline would reject or round."""
    multiple = get_size_multiple(pipeline, denoiser)
    for name, size in (("height", settings.height), ("width", settings.width)):
        if size is None or size % multiple == 0:
            continue
        lower = size // multiple * multiple
        upper = lower + multiple
        suggestion = f"{lower} or {upper}" if lower else str(upper)
        raise ConfigError(
            f"{section}.{name}: {type(pipeline).__name__} takes multiples of {multiple} pixels, not {size}; "
            f"set it to {suggestion}"
        )


def configure_scheduler(pipeline: DiffusionPipeline, model: ModelConfig, num_inference_steps: int | None) -> None:
    """Give a loaded pipeline the scheduler that it is sampled and trained with.

    Args:
        pipeline: the pipeline, which is changed in place.
        model: the model settings.
        num_inference_steps: the number of denoising steps, or None if it varies.

    Raises:
        ConfigError: `model.scheduler` is unknown, or does not support the model's noise schedule.
        MissingExtraError: it needs a package that is not installed.
    """
    has_few_steps = num_inference_steps is not None and num_inference_steps <= MAX_DISTILLED_STEPS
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

    Returns:
        The new scheduler.

    Raises:
        ConfigError: there is no such scheduler, or it does not support the model's noise schedule.
        MissingExtraError: the scheduler needs a package that is not installed.
    """
    import diffusers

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
    from diffusers import DDIMScheduler  # any scheduler class can read the configuration of any other

    try:
        return dict(load_component(functools.partial(DDIMScheduler.load_config, path), "scheduler"))
    except Exception as error:  # the hub and diffusers raise different types
        raise ConfigError(
            f"model.scheduler: {path!r} has no scheduler_config.json that can be read; give a folder that diffusers "
            "saved, a hub id, or the class name of a scheduler"
        ) from error


def load_component(read: Callable[..., Component], name: str) -> Component:
    """Load a component from its subfolder or, failing that, from the top folder, where early pipelines keep it.

    Args:
        read: a loader that takes a `subfolder` argument.
        name: the name of the component, which is also that of its subfolder.

    Returns:
        The result of `read`.
    """
    try:
        return read(subfolder=name)
    except (OSError, ValueError):
        return read(subfolder=None)


def _is_flow_matching(scheduler: SchedulerMixin) -> bool:
    if type(scheduler).__name__.startswith("FlowMatch"):  # SD3, FLUX, Qwen-Image and others
        return True
    # Sana and Wan use multistep solvers in flow mode. A configuration can hold keys that its class ignores.
    if "use_flow_sigmas" not in inspect.signature(type(scheduler)).parameters:
        return False
    config = scheduler.config
    return bool(config.get("use_flow_sigmas")) or config.get("prediction_type") == "flow_prediction"


def _enable_feature(component: ModelMixin | None, method: str, setting: str) -> None:
    """Call the component's `enable_*` method for a setting. Raise ConfigError if it does not support it."""
    try:
        getattr(component, method)()
    except (AttributeError, NotImplementedError, ValueError) as error:
        raise ConfigError(f"model.{setting}: {type(component).__name__} does not support it; leave it out") from error


def _enlarge_tiles(vae: ModelMixin) -> int:
    """Scale a VAE's tiles to at least `MIN_TILE_SIZE`, whatever it was trained on. Return their new size in pixels."""
    lengths = {}
    for name, value in vars(vae).items():
        if TILE_ATTRIBUTE.match(name) and isinstance(value, int):
            lengths[name] = value
    tile_sides = [value for name, value in lengths.items() if name.startswith("tile_sample_min")]
    tile_size = min(tile_sides, default=MIN_TILE_SIZE)
    factor = math.ceil(MIN_TILE_SIZE / tile_size)
    for name, value in lengths.items():
        setattr(vae, name, factor * value)
    return factor * tile_size


def _warn_if_tiled(
    pipeline: DiffusionPipeline, denoiser: ModelMixin, sizes: Sequence[ModelConfig | ImageSize], tile_size: int
) -> None:
    """Warn if any image is larger than a tile, because tiling changes the images that rewards score."""
    sample_size = denoiser.config.get("sample_size")
    default_side = sample_size * getattr(pipeline, "vae_scale_factor", 1) if isinstance(sample_size, int) else 0
    longest_side = 0
    for size in sizes:
        longest_side = max(longest_side, size.height or default_side, size.width or default_side)
    if longest_side > tile_size:
        logger.warning(
            "images of %d pixels are decoded in tiles of %d, which changes them and their rewards: turn VAE tiling off "
            "(model.vae_tiling) if there is enough memory",
            longest_side,
            tile_size,
        )


def offload_components(pipeline: DiffusionPipeline, device: torch.device) -> None:
    """Offload all components except the denoiser to the CPU, and onload each layer for its forward pass.

    The weights of text encoders wait in memory-mapped files, because each prompt needs them only once.

    Args:
        pipeline: the pipeline. If it uses `enable_model_cpu_offload`, that is turned off.
        device: the device that the layers compute on.

    Raises:
        ConfigError: a component to offload has 4-bit weights.
    """
    denoiser = get_denoiser(pipeline)
    if get_offload_device(denoiser):
        pipeline.remove_all_hooks()
        denoiser.to(device)
    for component in list_modules(pipeline):  # the pipeline's own method would move the denoiser too early
        if component is denoiser:
            continue
        if get_quantized_format(component) in ("nf4", "fp4"):  # diffusers would move the weights without their scales
            raise ConfigError(
                f"model.offload: the 4-bit weights of this {type(component).__name__} cannot be moved layer by layer; "
                "set it to none"
            )
        if component in list_text_encoders(pipeline):
            _keep_weights_mapped(component)
        offload = getattr(component, "enable_group_offload", None)
        if offload is None:  # models from transformers, such as the text encoders of all families
            offload = functools.partial(apply_group_offloading, component)
        offload(onload_device=device, offload_device=torch.device("cpu"), offload_type="leaf_level")


def _keep_weights_mapped(encoder: torch.nn.Module) -> None:
    """Map the weights of an encoder from files, and keep them there under group offloading that is applied next."""
    if has_quantized_weights(encoder) or _compat.is_group_offload_enabled(encoder):
        return
    map_weights(encoder)
    for layer in encoder.modules():
        if isinstance(layer, (torch.nn.Linear, torch.nn.Embedding)):
            hook = _RestoreHostWeightHook()
            layer.register_forward_pre_hook(hook.save_weight)  # runs before all hooks of diffusers
            HookRegistry.check_if_exists_or_initialize(layer).register_hook(hook, "restore_host_weight")


class _RestoreHostWeightHook(ModelHook):
    """Gives a layer its CPU weight back after a forward pass, before group offloading would make a new copy in RAM."""

    def save_weight(self, module: torch.nn.Module, args: tuple) -> None:
        self._host_weight = module.get_parameter("weight").data

    def post_forward(self, module: torch.nn.Module, output: torch.Tensor) -> torch.Tensor:
        module.get_parameter("weight").data = self._host_weight
        del self._host_weight
        return output


def unwrap_compiled(pipeline: DiffusionPipeline) -> None:
    """Remove the `torch.compile` wrappers of a pipeline's components, which diffusers and peft cannot handle.

    The setting `model.compile` compiles the denoiser again, with its LoRA.

    Args:
        pipeline: the pipeline, which is changed in place.
    """
    for name, component in pipeline.components.items():
        unwrapped = unwrap_module(component)
        if unwrapped is not component:
            setattr(pipeline, name, unwrapped)
            logger.info("%s is compiled, and is unwrapped for training; model.compile compiles it again", name)
