"""Plan a run: the entry points that the command line and the app call."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch
from accelerate import Accelerator

from raftdiff.assembly.checks import InputCounts, check_run
from raftdiff.assembly.devices import GpuChoices, count_loaded_bytes
from raftdiff.assembly.prompts import resolve_with_prompts
from raftdiff.assembly.resolve import create_algorithm, resolve
from raftdiff.config.open_settings import BASE_MODEL_SETTINGS, list_open_gpu_settings, replace_settings
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, RaftdiffError, UnsupportedDeviceError
from raftdiff.core.registry import MODELS
from raftdiff.runtime import _compat
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.distributed import all_gather
from raftdiff.runtime.processes.import_warnings import suppress_import_warnings

from .cache import check_rewards_cached, inspect_pipeline_cached, is_marked_distilled_cached
from .choices import Choices, choose_settings
from .estimate import estimate_resources
from .gpus import DEFAULT_GPU, detect_local_gpu, find_gpu
from .plan import Plan
from .static_plan import build_static_plan
from .summary import describe_memory_shortage


@block_hub_kernels()
@suppress_import_warnings()
def plan_run(
    config: RunConfig,
    *,
    gpu: str | None = None,
    probe: bool | None = None,
    allow_code: bool = False,
    before_probe: Callable[[], None] | None = None,
) -> Plan:
    """Estimate the work, time, memory and disk space of a run, as `raftdiff plan` does.

    Time and memory are computed from the model's architecture, without weights or a GPU. Where that is not possible,
    as for language models, a probe loads the models and measures two small rounds on this machine. Both change global
    state of torch while they run, so do not call this while another thread runs a model.

    The analysis of the architecture is cached in `~/.cache/raftdiff/plans`, so further plans for a model are fast.

    Args:
        config: the settings of the run.
        gpu: the GPU to compute the estimate for, such as `"RTX 4090"`; `raftdiff plan --help` lists the names. By
            default it is this machine's, or an RTX 4090 if there is none.
        probe: whether to measure on this machine. By default, only if the time cannot be computed and `gpu` is None.
        allow_code: whether names like `module:Class` may be imported.
        before_probe: called before a probe starts, which can take minutes.

    Returns:
        The plan. Its `speed` is None if time and memory were neither computed nor measured.

    Raises:
        ConfigError: a setting is invalid, the GPU is unknown, or `gpu` is given with `probe=True`.
        DataError: the prompts or the data cannot be used.
        WeightsError: a model or its configuration cannot be loaded.

    Example:
        >>> from raftdiff.config.loading import load_preset
        >>> plan = plan_run(load_preset("demo"), probe=False)
        >>> plan.stages["sample"].images, plan.stages["train"].steps
        (6144, 384)
    """
    named_gpu = find_gpu(gpu) if gpu else None
    if named_gpu and probe:
        raise ConfigError("--probe measures this machine, so it cannot plan for --gpu; remove one of them")
    check_run(resolve(config, allow_code=allow_code), allow_code=allow_code, reward_check=check_rewards_cached)
    given_config = config
    config, prompts, held_out = resolve_with_prompts(
        config, inspect=inspect_pipeline_cached, read_mark=is_marked_distilled_cached, allow_code=allow_code
    )
    algorithm = create_algorithm(config, allow_code=allow_code)
    if not probe:
        target_gpu = named_gpu or detect_local_gpu(config.model.device) or find_gpu(DEFAULT_GPU)
        plan = build_static_plan(
            config,
            algorithm,
            target_gpu,
            loaded_prompts=(prompts, held_out),
            open_settings=list_open_gpu_settings(given_config),
        )
        if plan.speed or named_gpu or probe is False:
            return plan

    if before_probe is not None:
        before_probe()
    # These import diffusers, which takes several times as long as a cached plan.
    from raftdiff.assembly.build import build

    from .probe import build_measured_plan

    # Two small rounds would measure little else than compilation.
    untracked_config = given_config.model_copy(update={"tracker": "none"})
    return build_measured_plan(build(untracked_config, allow_code=allow_code, fit=partial(fit_to_gpu, compiles=False)))


def fit_to_gpu(
    config: RunConfig,
    algorithm: Algorithm,
    counts: InputCounts,
    keys: Collection[str],
    *,
    device: torch.device,
    accelerator: Accelerator,
    pipeline: object,
    compiles: bool = True,
) -> GpuChoices:
    """Make the choices of `plan` for the process with the least free GPU memory. All processes must call this.

    Raises:
        UnsupportedDeviceError: the run has started, and its weights do not fit on this GPU as it has loaded them.
    """
    loaded_bytes = 0 if pipeline is None else count_loaded_bytes(pipeline, device)
    gpu = detect_local_gpu(str(device), loaded_bytes=loaded_bytes)
    assert gpu is not None
    plan = None
    if pipeline is None:
        plan = build_static_plan(config, algorithm, gpu, counts, open_settings=keys)
    elif str(_compat.get_name_or_path(pipeline)) == config.model.path:  # the estimate reads its configuration there
        with suppress(RaftdiffError):
            plan = build_static_plan(config, algorithm, gpu, counts, open_settings=keys)
    by_process = all_gather({accelerator.process_index: (gpu.memory, plan.choices if plan else GpuChoices())})
    _, choices = min((by_process[index] for index in sorted(by_process)), key=lambda pair: pair[0])
    if pipeline is None and config.paths.has_run and plan and plan.speed and plan.speed.weights_bytes > gpu.memory:
        raise UnsupportedDeviceError(describe_memory_shortage(plan))
    return choices if compiles else replace(choices, compiles_sampling=False)


def quantize_if_needed(config: RunConfig) -> ModelConfig:
    """Return the model of a run with the quantization that it would choose on this machine. This reads no prompts."""
    choices = _choose_for_local_gpu(config, list_open_gpu_settings(config))
    if "model.quantization" not in choices:
        return config.model
    return replace_settings(config, {key: choices[key] for key in choices.keys() & BASE_MODEL_SETTINGS}).model


def offload_if_needed(model: ModelConfig) -> ModelConfig:
    """Set `offload: components` if a run would choose it here. With `auto`, all weights are first loaded into RAM."""
    config = RunConfig(model=model)
    choices = _choose_for_local_gpu(config, list_open_gpu_settings(config) - {"model.quantization"})
    is_needed = choices.get("model.offload") == "components" and not model.quantization
    return model.model_copy(update={"offload": "components"}) if is_needed else model


def _choose_for_local_gpu(config: RunConfig, keys: Collection[str]) -> Choices:
    gpu = None if config.model.path in MODELS.names() else detect_local_gpu(config.model.device)
    resources = gpu and estimate_resources(resolve(config), create_algorithm(config))
    return choose_settings(resources, gpu, keys, num_samples=1) if gpu and resources else {}


def plan_before_loading(config: RunConfig, algorithm: Algorithm, counts: InputCounts) -> Plan:
    """Plan a run that is about to start on this machine, from the `before_loading` hook of `build`.

    Returns:
        The plan. It has no `speed` without a GPU.

    Raises:
        ConfigError: the weights do not fit on the GPU.
    """
    gpu = None if config.model.device == "cpu" else detect_local_gpu(config.model.device)
    plan = build_static_plan(config, algorithm, gpu, counts)
    if plan.speed and plan.speed.weights_bytes > plan.speed.memory:
        raise ConfigError(describe_memory_shortage(plan))
    return plan
