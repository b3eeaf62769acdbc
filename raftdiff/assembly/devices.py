"""Choose the processes, devices and dtypes of a run, and set up CPU offloading (`model.offload`)."""

from __future__ import annotations

import inspect
import logging
import os
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, get_args

import torch
from accelerate import Accelerator
from accelerate.utils import InitProcessGroupKwargs, get_int_from_env, parse_flag_from_env

from raftdiff.config.loading import load_saved_config
from raftdiff.config.open_settings import fill_open_settings, list_open_gpu_settings, replace_settings
from raftdiff.config.schema import AutoDtype, Dtype, ModelConfig, RewardConfig, RunConfig
from raftdiff.core.errors import ConfigError, RaftdiffError, UnsupportedDeviceError
from raftdiff.core.policy import Sampler
from raftdiff.core.registry import REWARDS
from raftdiff.core.reward import Reward
from raftdiff.loop.folder.new_run_advice import advise_run_for_this_machine
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.gpu_memory import get_available_memory
from raftdiff.runtime.devices.precision import DTYPES, cpu_has_bf16, resolve_dtype

if TYPE_CHECKING:  # it imports torch's compiler, which takes seconds and which `raftdiff plan` does not need
    from raftdiff.runtime.devices.memory import OffloadManager

logger = logging.getLogger(__name__)

WORLD_SIZE_VARIABLES = ("WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")  # torchrun, MPI
AUTO_OFFLOAD_FRACTION = 1 / 4  # of the free GPU memory, above which weights are offloaded if there is no estimate


@dataclass(frozen=True, kw_only=True)
class GpuChoices:
    """What a run has chosen for its GPU."""

    settings: Mapping[str, object] = field(default_factory=dict)
    """Values of `GPU_SETTINGS`, by dotted key."""
    compiles_sampling: bool = False

    def __str__(self) -> str:
        """Describe the choices in one line, which is empty if there are none."""
        items = [f"{key} {str(value).lower()}" for key, value in self.settings.items()]
        if self.compiles_sampling:
            items.append("compiled sampling")
        return f"chosen for this GPU: {', '.join(items)}" if items else ""


def build_accelerator(config: RunConfig) -> Accelerator:
    """Create the Accelerator that connects the processes of a run.

    Returns:
        The accelerator. Several processes run on CPUs if `model.device` is `cpu`, or if there is no suitable GPU.

    Raises:
        ConfigError: the run was launched with DeepSpeed, or accelerate did not connect all launched processes.
    """
    if parse_flag_from_env("ACCELERATE_USE_DEEPSPEED"):
        raise ConfigError(
            "DeepSpeed wraps the model in its own engine, which pipelines cannot call: to shard the weights, "
            "launch with --use_fsdp --fsdp_version 2 instead of --use_deepspeed"
        )
    world_size = get_int_from_env(WORLD_SIZE_VARIABLES, 1)
    if world_size == 1:
        if _is_single_process_fallback():
            logger.warning(
                "`accelerate launch` was asked for several processes or machines, but started one process that trains "
                "alone: add --multi_gpu, or use `torchrun --nproc-per-node N`; both also work on CPUs"
            )
        # accelerate keeps its first settings for all later runs in a process, so a single process sets no device.
        return Accelerator()
    # accelerate connects processes on CPUs only with cpu=True. torch cannot connect them on Apple's GPUs.
    gpu = torch.accelerator.current_accelerator(check_available=True)
    use_cpu = config.model.device == "cpu" or gpu is None or gpu.type == "mps"
    # The other ranks wait while the main process copies a run folder, which can exceed torch's default of 10 minutes.
    timeout = InitProcessGroupKwargs(timeout=timedelta(hours=6))
    accelerator = Accelerator(cpu=use_cpu, kwargs_handlers=[timeout])
    if accelerator.num_processes != world_size:
        raise ConfigError(
            f"the launcher started {world_size} processes (WORLD_SIZE), but accelerate connected "
            f"{accelerator.num_processes}: launch with torchrun, and on CPUs set ACCELERATE_USE_CPU=1 if your script "
            "creates its own Accelerator"
        )
    return accelerator


def _is_single_process_fallback() -> bool:
    """Return True if `accelerate launch` ignored --num_processes, as it does without several GPUs."""
    # The launcher does not export --num_processes, but it sets MASTER_ADDR only if that is above 1.
    from_accelerate = "ACCELERATE_DYNAMO_BACKEND" in os.environ
    return from_accelerate and "MASTER_ADDR" in os.environ and "WORLD_SIZE" not in os.environ


def _check_device(name: str, subject: str, remedy: str) -> torch.device:
    """Return the device with its index. If it is unusable, raise a ConfigError that starts with `subject`."""
    try:
        return torch.empty(0, device=name).device
    except (RuntimeError, AssertionError) as error:  # AssertionError: torch is built without CUDA
        reason = str(error).split("\n")[0]
        raise UnsupportedDeviceError(f"{subject} cannot be used here ({reason}); {remedy}") from error


def get_reward_device(reward: RewardConfig) -> torch.device | None:
    """Return the device that a reward's `device` option requests, or None without that option.

    Raises:
        ConfigError: the device is not available.
    """
    requested = reward.options.get("device")
    if requested is None:
        return None
    return _check_device(str(requested), f"rewards: {reward.name}: device {requested!r}", "remove it")


def resolve_device(config: RunConfig, accelerator: Accelerator, pipeline: object = None) -> torch.device:
    """Choose the device of this process: that of a pipeline that the user has loaded, or else `model.device`.

    Raises:
        ConfigError: the device is unavailable or belongs to another process, the pipeline is not on `model.device`, or
            fp16 is set without a GPU.
    """
    if pipeline is None:
        requested = config.model.device
        subject = f"model.device: {requested!r}"
    else:
        from raftdiff.pipelines.pipeline_utils import get_device

        requested = str(get_device(pipeline))
        model = getattr(pipeline, "transformer", pipeline)
        subject = f"{type(model).__name__} is on {requested}, which"
    process_device = torch.empty(0, device=accelerator.device).device  # adds the index, which accelerate may omit
    device = process_device if requested == "auto" else _check_device(requested, subject, "set it to auto")
    if config.model.device != "auto" and pipeline is not None:
        configured = _check_device(config.model.device, f"model.device: {config.model.device!r}", "remove it")
        if configured != device:
            raise ConfigError(
                f"model.device is {config.model.device}, but the model that you passed is on {device}: move it with "
                f".to({config.model.device!r}), or remove the setting"
            )
    if accelerator.num_processes > 1 and device != process_device:
        raise ConfigError(
            f"{subject} is a single device, but each process needs its own ({process_device} for this one): set "
            "model.device to auto, or move the pipeline to accelerate.Accelerator().device"
        )
    _check_dtypes(config, device, pipeline)
    return device


def _check_dtypes(config: RunConfig, device: torch.device, pipeline: object) -> None:
    """Reject fp16 on a CPU, and warn of a slow bf16. A run that resumes has the dtypes that it started with."""
    saved = _load_existing_config(config)
    kept = _keep_saved_dtypes(config, saved)
    dtypes = {kept.training.precision, kept.model.dtype} if pipeline is None else {kept.training.precision}

    def warn(message: str) -> None:
        if saved:
            message += f". {advise_run_for_this_machine(config, has_user_objects=pipeline is not None)}"
        logger.warning(message)

    if device.type == "cpu" and "fp16" in dtypes:
        raise UnsupportedDeviceError(
            "fp16 needs a GPU, but this model is on the CPU: set model.dtype and training.precision to bf16 or fp32"
        )
    if device.type == "cpu" and "bf16" in dtypes and not cpu_has_bf16():
        warn(
            "this CPU has no instructions for bf16, which makes the run many times slower: remove model.dtype and "
            "training.precision, or set them to fp32"
        )
    if resolve_dtype("auto", device) == "fp16":
        if pipeline is not None:
            dtypes.add(_get_pipeline_dtype(pipeline, "auto"))
        if "bf16" in dtypes:
            warn(
                "this GPU only emulates bf16, which is slow and has no memory-efficient attention: remove model.dtype "
                "and training.precision, or load your pipeline with dtype=torch.float16"
            )


def resolve_dtypes(
    config: RunConfig,
    device: torch.device,
    *,
    pipeline: object = None,
    reward_objects: Collection[str] = (),
    allow_code: bool = False,
) -> RunConfig:
    """Replace `auto` dtypes with those that are fast on the device, and choose the dtypes of reward models.

    A resumed run keeps the dtypes and the quantization in its config.yaml, even on another device.

    Args:
        config: the settings of the run.
        device: the device of the run.
        pipeline: a pipeline that the user has loaded, if any. `model.dtype` becomes its dtype.
        reward_objects: the names of rewards that are passed as objects. Their dtypes are left alone.
        allow_code: whether names like `module:Class` may be imported.

    Returns:
        The updated settings. Rewards stay as they are if neither `model.dtype` nor `training.precision` is `auto`.

    Raises:
        ConfigError: `model.dtype` is set, and the pipeline has another dtype.
    """
    model_dtype = config.model.dtype
    if pipeline is not None:
        model_dtype = _get_pipeline_dtype(pipeline, model_dtype)
    saved = _load_existing_config(config)
    if pipeline is None and saved and saved.model.quantization and _has_same_model(saved, config):
        kept = {"model.quantization": saved.model.quantization, "model.offload": saved.model.offload}
        config = fill_open_settings(config, kept)
    if "auto" not in (config.model.dtype, config.training.precision):
        return config

    def with_dtype(reward: RewardConfig) -> RewardConfig:
        if reward.name in reward_objects or "dtype" in reward.options:
            return reward
        if saved is not None:
            dtype = _get_saved_reward_dtype(reward, saved)
        else:
            dtype = _choose_reward_dtype(reward, device, allow_code=allow_code)
        if not dtype:
            return reward
        return reward.model_copy(update={"options": reward.options | {"dtype": dtype}})

    restored = _keep_saved_dtypes(replace_settings(config, {"model.dtype": model_dtype}), saved)
    changes = {
        "model.dtype": resolve_dtype(restored.model.dtype, device),
        "training.precision": resolve_dtype(restored.training.precision, device),
        "rewards": [with_dtype(reward) for reward in config.rewards],
        "evaluation.held_out_rewards": [with_dtype(reward) for reward in config.evaluation.held_out_rewards],
    }
    return replace_settings(config, changes)


def _keep_saved_dtypes(config: RunConfig, saved: RunConfig | None) -> RunConfig:
    if saved is None:
        return config
    dtypes = {"model.dtype": saved.model.dtype, "training.precision": saved.training.precision}
    return fill_open_settings(config, dtypes)


def _get_pipeline_dtype(pipeline: object, requested: AutoDtype) -> AutoDtype:
    """Return the dtype of a loaded pipeline. Raises ConfigError if another is requested: casting cannot be undone."""
    from raftdiff.pipelines.pipeline_utils import get_denoiser

    denoiser = get_denoiser(pipeline)
    if denoiser is None:  # the policy rejects this pipeline later
        return requested
    if requested != "auto" and DTYPES[requested] != denoiser.dtype:
        raise ConfigError(
            f"model.dtype is {requested}, but the model that you passed is in {denoiser.dtype}: load it with "
            f"dtype={DTYPES[requested]}, or remove the setting"
        )
    return next((name for name in get_args(Dtype) if DTYPES[name] == denoiser.dtype), requested)


def _get_saved_reward_dtype(reward: RewardConfig, saved: RunConfig) -> object:
    """Return the `dtype` option that the reward has in the saved settings, or None."""
    for saved_reward in (*saved.rewards, *saved.evaluation.held_out_rewards):
        if saved_reward.reported_name == reward.reported_name:
            return saved_reward.options.get("dtype")
    return None


def _choose_reward_dtype(reward: RewardConfig, device: torch.device, *, allow_code: bool) -> str | None:
    """Return the fast 16-bit dtype of the reward's device. None if there is none, or the reward takes no `dtype`."""
    dtype = resolve_dtype("auto", get_reward_device(reward) or device)
    if dtype == "fp32":
        return None
    reward_class = REWARDS.load(reward.name, allow_code=allow_code)
    takes_dtype = inspect.isclass(reward_class) and "dtype" in inspect.signature(reward_class).parameters
    return dtype if takes_dtype else None


def _load_existing_config(config: RunConfig) -> RunConfig | None:
    """Load the config.yaml in the run folder. Returns None if it is missing or invalid."""
    try:
        return load_saved_config(config.paths.config)
    except RaftdiffError:
        return None


def _has_same_model(saved: RunConfig, config: RunConfig) -> bool:
    return saved.model.path == config.model.path and saved.adapter.method == config.adapter.method


def list_settings_to_choose(config: RunConfig, *, is_user_pipeline: bool, trains: bool) -> set[str]:
    """Return the `GPU_SETTINGS` that the given settings of a run leave open, and that it is free to choose."""
    keys = list_open_gpu_settings(config)
    saved = _load_existing_config(config)
    if saved and _has_same_model(saved, config):  # its gains are measured against the base model as it was loaded
        keys.discard("model.quantization")
        if saved.model.quantization:
            keys.discard("model.offload")
    if is_user_pipeline or not trains:
        keys.discard("model.quantization")
    return keys


def count_loaded_bytes(pipeline: object, device: torch.device) -> int:
    """Count the bytes of a pipeline's weights that are on a device."""
    from raftdiff.runtime.devices.memory import list_modules

    weights = (weight for component in list_modules(pipeline) for weight in component.parameters())
    return sum(weight.nbytes for weight in weights if weight.device == device)


def get_default_device() -> str:
    """Return the GPU if there is one, otherwise the CPU."""
    return str(Accelerator().device)


# -- offloading -------------------------------------------------------------------------------------------------------


def can_offload(config: RunConfig) -> bool:
    """Return whether the frozen models of a run can be offloaded. Trained text encoders must stay on the GPU."""
    return not config.adapter.text_encoders


def build_offloading(
    model: ModelConfig, pipeline: object, device: torch.device, *, is_user_pipeline: bool
) -> OffloadManager | None:
    """Set up offloading of frozen models, as `model.offload` specifies.

    Args:
        model: the `model` section of the configuration.
        pipeline: the loaded pipeline. With `offload: auto`, the size of its weights decides.
        device: the device of the run.
        is_user_pipeline: whether the caller loaded the pipeline. If so, it is moved back to the GPU after the run.

    Returns:
        A manager that has no models yet, or None if nothing is offloaded.

    Raises:
        ConfigError: `model.offload` is `stages`, but the device is neither an NVIDIA GPU nor the CPU.
    """
    from raftdiff.runtime.devices.memory import OffloadManager, list_modules

    if device.type != "cuda":
        if model.offload == "stages" and device.type != "cpu":
            raise UnsupportedDeviceError(f"model.offload: stages needs an NVIDIA GPU, not {device.type}; remove it")
        return None
    if model.offload == "auto":
        weight_bytes = sum(weight.nbytes for module in list_modules(pipeline) for weight in module.parameters())
        available_bytes = get_available_memory(device, loaded_bytes=count_loaded_bytes(pipeline, device))
        offload = weight_bytes > AUTO_OFFLOAD_FRACTION * available_bytes
    else:
        offload = model.offload != "none"
    return OffloadManager(device, restore_pipeline=is_user_pipeline) if offload else None


def move_pipeline_to_device(
    pipeline: object, model: ModelConfig, device: torch.device, offloading: OffloadManager | None
) -> None:
    """Move a pipeline from the CPU to its device, one component at a time.

    With `offloading`, the frozen components stay on the host until they are called.
    """
    from raftdiff.pipelines.pipeline_utils import get_denoiser
    from raftdiff.runtime.devices.memory import list_modules, list_text_encoders

    denoiser = get_denoiser(pipeline)
    if model.offload != "components":  # otherwise they are moved when the policy is built
        for component in list_modules(pipeline):
            if component is denoiser:
                continue
            if offloading is None:
                component.to(device)
            else:
                offloading.add_from_host(component, on_disk=component in list_text_encoders(pipeline))
    if denoiser is not None:
        denoiser.to(device)


def offload_samplers(offloading: OffloadManager, samplers: Iterable[Sampler | None]) -> None:
    """Offload text encoders and VAEs now, and all frozen models whenever a denoiser samples or trains.

    Args:
        offloading: the manager to register them with.
        samplers: the policy and the teacher. None and served models are skipped.
    """
    from raftdiff.pipelines.policy import PipelinePolicy
    from raftdiff.pipelines.sampler import PipelineSampler
    from raftdiff.runtime.devices.memory import list_text_encoders

    for sampler in samplers:
        if isinstance(sampler, PipelineSampler | PipelinePolicy):
            offloading.add(list_text_encoders(sampler.pipeline), "pipeline", on_disk=True)
        if sampler is not None and sampler.denoiser is not None:
            offloading.offload_before(sampler.denoiser)
            offloading.add(sampler.other_modules(), "pipeline")
    offloading.offload()


def onload_for_reward_gradients(
    offloading: OffloadManager, model: ModelConfig, pipeline: object, rewards: Iterable[Reward], device: torch.device
) -> None:
    """Keep all models that a reward's gradient passes through on the GPU: the backward pass needs their weights.

    Text encoders and held-out rewards stay offloaded.
    """
    from raftdiff.runtime.devices.memory import list_modules, list_text_encoders

    text_encoders = list_text_encoders(pipeline)
    components = [component for component in list_modules(pipeline) if component not in text_encoders]
    offloading.remove(components)
    for component in components:
        if model.offload == "components" and _compat.is_group_offload_enabled(component):
            _compat.remove_group_offloading(component)
            component.to(device)
    for reward in rewards:
        offloading.remove(reward.models)
