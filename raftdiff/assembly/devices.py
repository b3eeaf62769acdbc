"""The processes and devices of a run, and which models leave the GPU while they are not used (`model.offload`)."""

from __future__ import annotations

import inspect
import logging
import os
from collections.abc import Collection, Iterable
from datetime import timedelta

import torch
from accelerate import Accelerator
from accelerate.utils import InitProcessGroupKwargs, get_int_from_env, parse_flag_from_env

from raftdiff.config.loading import load_config
from raftdiff.config.schema import RunConfig
from raftdiff.config.sections import AutoDtype, Dtype, ModelConfig, RewardConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, RaftdiffError
from raftdiff.core.policy import Sampler
from raftdiff.core.registry import REWARDS
from raftdiff.core.reward import Features, Reward
from raftdiff.runtime.memory import OffloadManager, list_modules
from raftdiff.runtime.precision import cpu_has_bf16, resolve_dtype

logger = logging.getLogger(__name__)

WORLD_SIZE_VARIABLES = ("WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")  # torchrun, MPI
AUTO_OFFLOAD_FRACTION = 1 / 4  # of the GPU's memory: from there on `offload: auto` offloads


def build_accelerator(config: RunConfig) -> Accelerator:
    """Create the object that connects the processes of this run.

    Raises:
        ConfigError: the run was launched with DeepSpeed, or the processes that the launcher started are not connected.
    """
    if parse_flag_from_env("ACCELERATE_USE_DEEPSPEED"):
        raise ConfigError(
            "DeepSpeed wraps the model in an engine of its own, which pipelines cannot call: to split the weights, "
            "launch with --use_fsdp --fsdp_version 2 instead of --use_deepspeed"
        )
    launched = get_int_from_env(WORLD_SIZE_VARIABLES, 1)
    if launched == 1:
        if _is_single_process_fallback():
            logger.warning(
                "`accelerate launch` was asked for several processes or machines, but started one process that trains "
                "alone: add --multi_gpu, or use `torchrun --nproc-per-node N`; both also work on CPUs"
            )
        # accelerate keeps its first settings for all later runs in a process, so a single process sets no device.
        return Accelerator()
    # accelerate connects processes on CPUs only if it is told to. torch cannot connect them on Apple's GPUs.
    gpu = torch.accelerator.current_accelerator(check_available=True)
    use_cpu = config.model.device == "cpu" or gpu is None or gpu.type == "mps"
    # The others wait while the main process copies a run folder, which can take longer than torch's 10 minutes.
    timeout = InitProcessGroupKwargs(timeout=timedelta(hours=6))
    accelerator = Accelerator(cpu=use_cpu, kwargs_handlers=[timeout])
    if accelerator.num_processes != launched:
        raise ConfigError(
            f"the launcher started {launched} processes (WORLD_SIZE), but accelerate connected "
            f"{accelerator.num_processes}: launch with torchrun, and on CPUs set ACCELERATE_USE_CPU=1 if your script "
            "creates an Accelerator of its own"
        )
    return accelerator


def _is_single_process_fallback() -> bool:
    """Return True if `accelerate launch` ignored --num_processes, as it does without several GPUs."""
    # It does not pass the number on, but it sets MASTER_ADDR only if the number is above 1.
    from_accelerate = "ACCELERATE_DYNAMO_BACKEND" in os.environ
    return from_accelerate and "MASTER_ADDR" in os.environ and "WORLD_SIZE" not in os.environ


def _usable(wanted: str, where: str, advice: str) -> torch.device:
    try:
        return torch.empty(0, device=wanted).device
    except (RuntimeError, AssertionError) as error:  # AssertionError: torch is built without CUDA
        reason = str(error).split("\n")[0]
        raise ConfigError(f"{where} cannot be used here ({reason}); {advice}") from error


def get_reward_device(reward: RewardConfig) -> torch.device | None:
    """The device in the options of a reward, if they have one. Raises ConfigError if it does not exist."""
    wanted = reward.options.get("device")
    return None if wanted is None else _usable(str(wanted), f"rewards: {reward.name}: device {wanted!r}", "remove it")


def resolve_device(config: RunConfig, accelerator: Accelerator, pipeline: object = None) -> torch.device:
    """Choose the device for the models of this process: that of a loaded pipeline, otherwise `model.device`.

    Raises:
        ConfigError: the device does not exist or belongs to another process, or fp16 is set without a GPU.
    """
    where, wanted = f"model.device: {config.model.device!r}", config.model.device
    if pipeline is not None:
        from raftdiff.pipelines.pipeline_utils import get_device

        wanted = str(get_device(pipeline))
        where = f"{type(getattr(pipeline, 'transformer', pipeline)).__name__} is on {wanted}, which"
    process_device = torch.empty(0, device=accelerator.device).device  # adds the index, which accelerate may omit
    device = process_device if wanted == "auto" else _usable(wanted, where, "set it to auto")
    if accelerator.num_processes > 1 and device != process_device:
        raise ConfigError(
            f"{where} is a single device, but each process needs its own, this one {process_device}: set model.device "
            "to auto, or move the pipeline to accelerate.Accelerator().device"
        )
    precisions = {config.training.precision} | ({config.model.dtype} if pipeline is None else set())
    if device.type == "cpu" and "fp16" in precisions:
        raise ConfigError(
            "fp16 needs a GPU, but this model is on the CPU: set model.dtype and training.precision to bf16 or fp32"
        )
    if device.type == "cpu" and "bf16" in precisions and not cpu_has_bf16():
        logger.warning(
            "this processor has no instructions for bf16, which makes the run many times slower: leave out model.dtype "
            "and training.precision, or set them to fp32"
        )
    return device


def resolve_dtypes(
    config: RunConfig, device: torch.device, *, live: Collection[str] = (), allow_code: bool = False
) -> RunConfig:
    """Replace `auto` data types in the settings by those that suit the device, for the models of rewards too.

    A run keeps the data types that it was started with, which its config.yaml has, also on another device.

    Args:
        live: the names of rewards that are given as objects, which have their own.
    """
    if "auto" not in (config.model.dtype, config.training.precision):
        return config
    started = _started(config)

    def settle(reward: RewardConfig) -> RewardConfig:
        if reward.name in live or "dtype" in reward.options:
            return reward
        if started is not None:
            every = (*started.rewards, *started.evaluation.held_out_rewards)
            dtype = next((r.options.get("dtype") for r in every if r.reported_name == reward.reported_name), None)
        elif (dtype := resolve_dtype("auto", get_reward_device(reward) or device)) != "fp32":
            takes = inspect.signature(REWARDS.load(reward.name, allow_code=allow_code)).parameters
            dtype = dtype if "dtype" in takes else None
        else:
            return reward
        return reward.model_copy(update={"options": reward.options | {"dtype": dtype}}) if dtype else reward

    def choose(dtype: AutoDtype, before: AutoDtype) -> Dtype:
        return resolve_dtype(before if dtype == "auto" else dtype, device)

    before = started or config
    model = config.model.model_copy(update={"dtype": choose(config.model.dtype, before.model.dtype)})
    precision = choose(config.training.precision, before.training.precision)
    changes = {
        "model": model,
        "training": config.training.model_copy(update={"precision": precision}),
        "rewards": [*map(settle, config.rewards)],
        "evaluation": config.evaluation.model_copy(
            update={"held_out_rewards": [*map(settle, config.evaluation.held_out_rewards)]}
        ),
    }
    return config.model_copy(update=changes)


def _started(config: RunConfig) -> RunConfig | None:
    """The settings of the run in the folder, or None if there is none that can be read."""
    try:
        return load_config(config.folder / "config.yaml")
    except RaftdiffError:
        return None


def get_default_device() -> str:
    """Return the GPU if there is one, otherwise the CPU."""
    return str(Accelerator().device)


# -- offloading -------------------------------------------------------------------------------------------------------


def can_offload(config: RunConfig, algorithm: Algorithm) -> bool:
    """Whether models can leave the GPU. Gradients that pass text encoders, or the VAE and rewards, need them there."""
    return algorithm.trains_on != "rollouts" and not config.adapter.text_encoders


def build_offloading(
    model: ModelConfig, pipeline: object, device: torch.device, *, is_user_pipeline: bool
) -> OffloadManager | None:
    """Decide whether frozen models are offloaded while they are not used.

    Args:
        is_user_pipeline: Whether the caller loaded the pipeline, and so gets all of it back on the GPU.

    Raises:
        ConfigError: they should, but the device is not an NVIDIA GPU.
    """
    if device.type != "cuda":
        if model.offload == "stages":
            raise ConfigError(f"model.offload: stages makes room on an NVIDIA GPU, not on {device.type}; leave it out")
        return None
    if model.offload == "auto":
        weights = sum(weight.nbytes for part in list_modules(pipeline) for weight in part.parameters())
        offload = weights > AUTO_OFFLOAD_FRACTION * torch.cuda.get_device_properties(device).total_memory
    else:
        offload = model.offload != "none"
    return OffloadManager(device, restore_pipeline=is_user_pipeline) if offload else None


def move_pipeline_to_device(
    pipeline: object, model: ModelConfig, device: torch.device, offloading: OffloadManager | None
) -> None:
    """Move a pipeline that was loaded to the CPU to its device. With offloading, the device needs no room for all parts
    at once."""
    from raftdiff.pipelines.pipeline_utils import get_denoiser

    denoiser = get_denoiser(pipeline)
    others = [part for part in list_modules(pipeline) if part is not denoiser]
    for part in others if model.offload != "components" else ():  # those are moved when the policy is built
        part.to(device)
        if offloading is not None:
            offloading.add([part], "pipeline")
            offloading.offload()
    if denoiser is not None:
        denoiser.to(device)


def register_frozen_models(
    offloading: OffloadManager, samplers: Iterable[Sampler | None], scorers: Iterable[Reward | Features | None]
) -> None:
    """Let the models of rewards, text encoders and VAEs leave the GPU while a model samples or trains."""
    for sampler in samplers:
        if sampler is not None and sampler.denoiser is not None:
            offloading.offload_before(sampler.denoiser)
            offloading.add(sampler.other_modules(), "pipeline")
    for scorer in scorers:
        if scorer is not None:
            offloading.add(scorer.models, "rewards")
