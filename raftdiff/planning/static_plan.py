"""Plan a run without loading weights: passes from its settings, and time and memory from its architecture."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from statistics import fmean
from typing import TYPE_CHECKING

import torch
from accelerate.utils import get_int_from_env

from raftdiff.assembly.checks import InputCounts
from raftdiff.assembly.devices import WORLD_SIZE_VARIABLES, GpuChoices
from raftdiff.assembly.prompt_check import choose_prompt_check
from raftdiff.assembly.prompts import PipelineSignature, build_other_prompts, build_prompts
from raftdiff.assembly.resolve import (
    choose_eval_fraction,
    resolve_data,
    resolve_held_out_examples,
    resolve_regularization_data,
)
from raftdiff.config.open_settings import fill_open_settings, replace_settings
from raftdiff.config.recipes import fill_rounds
from raftdiff.config.schema import PROMPT_CHECK, ModelConfig, RewardConfig, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.types import Prompt, Trajectory
from raftdiff.data.user_data import count_images
from raftdiff.loop.evaluation.held_out_loss import NUM_NOISE_DRAWS
from raftdiff.pipelines.diffusion.families import check_fp16_supported

from .cache import inspect_pipeline_cached, reads_prompts_cached
from .choices import choose_settings, choose_without_estimate
from .estimate import ResourceEstimate, estimate_resources
from .gpus import GpuSpec
from .plan import EVALUATION_STAGES, PerformanceEstimate, Plan

if TYPE_CHECKING:
    from diffusers import SchedulerMixin

MAX_TOKENIZED_PROMPTS = 2000  # to estimate their mean length
MIN_BATCH_LIMIT = 4  # evaluations have this many samples even if a round does not
COMPILE_S = 30  # with and without the LoRA. On an H200, each takes 15 s for SDXL and for SD 3.5


def build_static_plan(
    config: RunConfig,
    algorithm: Algorithm,
    gpu: GpuSpec | None = None,
    counts: InputCounts | None = None,
    *,
    loaded_prompts: tuple[list[Prompt], list[Prompt]] | None = None,
    open_settings: Collection[str] = (),
) -> Plan:
    """Plan a run without loading weights. Completions are assumed to have their maximum length.

    Args:
        config: the settings of the run.
        algorithm: its algorithm.
        gpu: the GPU to compute the time and memory for.
        counts: the sizes of the run's inputs, to avoid reading them again. Each text then counts as one token.
        loaded_prompts: without `counts`, the training and evaluation prompts, to avoid reading them again.
        open_settings: those of the `GPU_SETTINGS` to choose for `gpu`.

    Returns:
        The plan. It has a `speed` if there is a `gpu` and `estimate_resources` supports the run.

    Raises:
        ConfigError: the model does not work in the precision that it would get on the GPU.
        DataError: the prompts or the data cannot be used.
        WeightsError: the configuration of the pipeline is needed and cannot be read.
    """
    config = fill_rounds(config)
    num_tokens = 1
    if counts is None:
        prompts, held_out = loaded_prompts or build_prompts(
            config, trains_on_prompts=algorithm.trains_on != "data", inspect=inspect_pipeline_cached
        )
        other_prompts = build_other_prompts(config, held_out, inspect=inspect_pipeline_cached)
        check = choose_prompt_check(config, held_out, None, inspect=_inspect_or_assume_text)
        counts = InputCounts(len(prompts), len(held_out), _count_examples(config, algorithm), len(other_prompts), check)
        if config.model.modality == "text":
            num_tokens = _count_tokens(config, [*prompts, *held_out])
    prompt_check = None if _has_own_prompt_check(config) else counts.prompt_check
    num_held_out_data = round(counts.data * choose_eval_fraction(config, algorithm, counts.data))
    num_training_data = counts.data - num_held_out_data
    if held_out_examples := resolve_held_out_examples(config, algorithm):
        num_held_out_data = count_images(held_out_examples)

    guidance_scale = config.sampling.guidance_scale
    trajectory = None
    if config.model.modality == "image" and (guidance_scale is None or algorithm.noise_level is not None):
        from raftdiff.pipelines.diffusion.guidance import GuidanceArgument
        from raftdiff.pipelines.diffusion.loading import load_empty_pipeline

        pipeline = load_empty_pipeline(config.model)
        if guidance_scale is None:
            guidance_scale = GuidanceArgument(pipeline).default
        trajectory = make_dummy_trajectory(config, algorithm, pipeline.scheduler)
    if config.model.modality == "text":
        passes = _count_text_passes(algorithm, num_tokens)
    else:
        passes = _count_image_passes(config, algorithm, guidance_scale or 1.0)
    plan = Plan(
        config=config,
        algorithm=algorithm,
        prompts=counts.prompts,
        held_out=counts.held_out,
        other_prompts=counts.other_prompts,
        data=num_training_data,
        held_out_data=num_held_out_data,
        has_prompt_check=prompt_check is not None,
        trajectory=trajectory,
        is_guided=(guidance_scale or 1.0) > 1,
        passes=passes,
    )
    if gpu is None:
        return plan
    on_gpu = replace_settings(_resolve_dtypes(config, gpu), {"sampling.guidance_scale": guidance_scale})
    _check_precision(on_gpu)
    return _plan_on_gpu(plan, on_gpu, gpu, open_settings, prompt_check)


def _plan_on_gpu(
    plan: Plan, config: RunConfig, gpu: GpuSpec, keys: Collection[str], prompt_check: RewardConfig | None
) -> Plan:
    """Add the choices for a GPU and the speed with them. `config` has the dtypes and the guidance scale of the run."""
    num_processes = get_int_from_env(WORLD_SIZE_VARIABLES, 1)
    num_samples = max(MIN_BATCH_LIMIT, plan.prompts_per_round * config.sampling.samples_per_prompt // num_processes)
    resources = estimate_resources(config, plan.algorithm)
    if resources is None:
        settings = choose_without_estimate(config, gpu, keys, num_samples)
        return replace(plan, config=replace_settings(plan.config, settings), choices=GpuChoices(settings=settings))

    settings = choose_settings(replace(resources, prompt_check=prompt_check), gpu, keys, num_samples)
    plan = replace(plan, config=replace_settings(plan.config, settings))
    if "model.quantization" in settings:  # the LoRA can then not be merged
        resources = estimate_resources(replace_settings(config, settings), plan.algorithm) or resources
    resources = replace(resources, prompt_check=prompt_check).with_settings(settings)
    compiles = _compiling_pays(plan, resources, gpu, num_processes)
    resources = replace(resources, compiles_sampling=compiles or bool(config.model.compile))
    choices = GpuChoices(settings=settings, compiles_sampling=compiles)
    return replace(plan, speed=estimate_speed(gpu, resources, plan.passes), choices=choices)


def _compiling_pays(plan: Plan, resources: ResourceEstimate, gpu: GpuSpec, num_processes: int) -> bool:
    """Return whether a run that leaves `model.compile` open gains from `compile_sampling`, even at its shortest."""
    config = plan.config
    if config.model.compile is not None or config.model.quantization or config.adapter.method == "full":
        return False
    stages = [stage for stage in EVALUATION_STAGES if stage != "full size"]  # its smaller batches stay eager
    if plan.algorithm.noise_level is None:  # trajectories are sampled as in training
        stages.append("sample")
    num_passes = sum(work.passes for stage, work in plan.shortest.stages.items() if stage in stages) / num_processes
    eager_s = resources.sampling_seconds(gpu)
    if config.minutes:
        num_passes = min(num_passes, 60 * config.minutes / eager_s)
    saved_s = num_passes * (eager_s - replace(resources, compiles_sampling=True).sampling_seconds(gpu))
    return saved_s > COMPILE_S


def _inspect_or_assume_text(model: ModelConfig, pipeline: object) -> PipelineSignature:
    """Return the signature of a pipeline. Those that can be planned before they are downloaded take only text."""
    return inspect_pipeline_cached(model, pipeline) or PipelineSignature(model.path, "text", [], [])


def _has_own_prompt_check(config: RunConfig) -> bool:
    held_out = config.evaluation.held_out_rewards
    is_name_taken = any(reward.reported_name == PROMPT_CHECK for reward in (*config.rewards, *held_out))
    return is_name_taken or any(reward.weight > 0 and reads_prompts_cached(reward) for reward in held_out)


def _resolve_dtypes(config: RunConfig, gpu: GpuSpec) -> RunConfig:
    """Replace `auto` with the GPU's 16-bit dtype. With fp16, the VAE decodes in fp32 and takes twice the memory."""
    dtype = "bf16" if gpu.has_bf16 else "fp16"
    return fill_open_settings(config, {"model.dtype": dtype, "training.precision": dtype})


def _check_precision(config: RunConfig) -> None:
    """Raise ConfigError if the run would compute in fp16, and its model overflows there."""
    if config.model.modality != "image" or "fp16" not in (config.model.dtype, config.training.precision):
        return
    if signature := inspect_pipeline_cached(config.model, None):
        check_fp16_supported(signature.name)
        return
    from .architecture import get_known_architecture  # imports diffusers

    for component in (get_known_architecture(config.model.path) or {}).values():  # it is not downloaded yet
        check_fp16_supported(component["class_name"])


def _count_examples(config: RunConfig, algorithm: Algorithm) -> int:
    data = resolve_data(config, algorithm)
    if data is None:
        return 0
    from raftdiff.assembly.user_data import count_regularized, count_user_data  # imports diffusers

    count = count_user_data(data, config.model.modality, pairs=algorithm.pairs)
    if regularization := resolve_regularization_data(config, algorithm):
        return count_regularized(count, count_user_data(regularization, "image", pairs=False))
    return count


def _count_text_passes(algorithm: Algorithm, num_tokens: int) -> dict[str, float]:
    """Count the tokens that pass through the model for one text, by stage."""
    sampling_passes = 3 if algorithm.value_head else 1  # with passes for the value head and the reference
    per_token = {
        "sample": sampling_passes,
        "evaluate": max(2, sampling_passes),  # the KL needs the reference
        "log-ratio": 2,
        "judge": 4 if algorithm.pairs else 1,  # both sides of a pair, with the policy and the reference
        "train": algorithm.passes(1),
    }
    return {stage: num_tokens * count for stage, count in per_token.items()}


def _count_image_passes(config: RunConfig, algorithm: Algorithm, guidance_scale: float) -> dict[str, float]:
    """Count the denoiser passes for one image, by stage."""
    sampling_rows = _count_guidance_rows(guidance_scale)
    passes: dict[str, float] = {"sample": sampling_rows * config.sampling.num_rollout_steps}

    evaluation_scales = config.evaluation.guidance_scales or [guidance_scale]
    evaluation_rows = fmean(_count_guidance_rows(scale) for scale in evaluation_scales)
    passes["evaluate"] = config.sampling.num_inference_steps * evaluation_rows
    passes["log-ratio"] = 2
    passes["judge"] = (4 if algorithm.pairs else 1) * NUM_NOISE_DRAWS  # both sides of a pair, with the reference too

    passes["train"] = algorithm.passes(config.sampling.num_rollout_steps)
    if algorithm.trains_on_sampling_steps:
        passes["train"] *= sampling_rows
    return passes


def _count_guidance_rows(guidance_scale: float) -> int:
    """Count the rows of one prediction. Classifier-free guidance adds an unconditional one."""
    return 2 if guidance_scale > 1 else 1


def _count_tokens(config: RunConfig, prompts: Sequence[Prompt]) -> int:
    """Add up the tokens of an average prompt, including its chat template, and of the longest completion."""
    from raftdiff.pipelines.language.model import load_prompt_encoder

    encode_prompt = load_prompt_encoder(config)
    stride = len(prompts) // MAX_TOKENIZED_PROMPTS + 1
    lengths = [len(encode_prompt(prompt)) for prompt in prompts[::stride]]
    return config.sampling.max_new_tokens + round(fmean(lengths))


def make_dummy_trajectory(config: RunConfig, algorithm: Algorithm, scheduler: SchedulerMixin) -> Trajectory | None:
    """Build a placeholder trajectory, from which the algorithm can select the steps that it trains on.

    Returns:
        A trajectory without states, whose `log_prob_T` is NaN for deterministic steps and 0 for the others. None if
        the algorithm does not train on trajectories.
    """
    from raftdiff.pipelines.diffusion.schedule import NoiseSchedule

    steps = config.sampling.num_rollout_steps
    if algorithm.noise_level is None:
        return None
    schedule = NoiseSchedule(scheduler)
    log_prob_T = torch.zeros(steps)
    if not schedule.is_flow_matching and schedule.last_alpha_bar == 1:
        log_prob_T[-1] = torch.nan
    end = torch.tensor([0.0 if schedule.is_flow_matching else -1.0])
    return Trajectory(states=torch.empty(0), times=end, log_prob_T=log_prob_T, noise_level=1.0)


def estimate_speed(gpu: GpuSpec, resources: ResourceEstimate, passes: Mapping[str, float]) -> PerformanceEstimate:
    """Evaluate the formulas of a run's time and memory for one GPU."""
    return PerformanceEstimate(
        seconds=resources.seconds(gpu, passes),
        pass_seconds=resources.pass_seconds(gpu),
        fixed_seconds=resources.fixed_seconds,
        report_seconds=resources.host.report,
        swap_seconds=resources.swap_seconds(gpu.memory),
        compile_seconds=COMPILE_S if resources.compiles_sampling else 0,
        parameters=resources.parameters,
        source=f"computed from the architecture of the model and {gpu.source}, and may be off by 40%",
        device=gpu.name,
        memory=gpu.memory,
        peak_bytes=max(resources.memory(gpu.memory).values()),
        single_bytes=max(resources.memory(gpu.memory, images=1).values()),
        weights_bytes=max(resources.memory(gpu.memory, images=0).values()),
        host_bytes=resources.host_memory(gpu.memory),
        host_memory=gpu.host_memory,
        disk=resources.disk,
    )
