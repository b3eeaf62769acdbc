"""Build the objects of a run from its configuration. This is the only module that depends on all of them."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from raftdiff.algorithms.sft import Sft
from raftdiff.config.open_settings import fill_open_settings, replace_settings
from raftdiff.config.recipes import DISTILLED_TARGET_DRIFT, fill_rounds
from raftdiff.config.schema import WEIGHT_SETTINGS, ModelConfig, RewardConfig, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.policy import Sampler
from raftdiff.core.registry import POLICIES
from raftdiff.core.reward import Reward, WeightedReward
from raftdiff.core.types import Prompt
from raftdiff.data.captions import TrainingData
from raftdiff.data.references import describe_references, load_references
from raftdiff.data.user_data import describe_captions
from raftdiff.loop.run import Run
from raftdiff.pipelines.diffusion.families import check_fp16_supported
from raftdiff.reporting.tracking import build_tracker
from raftdiff.reward_models.requirements import list_columns
from raftdiff.runtime.checks import CheckLog
from raftdiff.runtime.devices.batches import explain_out_of_memory
from raftdiff.runtime.devices.gpu_memory import prevent_spilling
from raftdiff.runtime.devices.memory import OffloadManager
from raftdiff.runtime.devices.precision import DTYPES
from raftdiff.runtime.devices.torch_state import default_torch_state, use_tf32
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.peers import detect_lost_peers
from raftdiff.runtime.processes.sharding import shard_model, should_shard
from raftdiff.runtime.processes.shared_folders import check_shared_folder
from raftdiff.stages.context import Display, LoggingDisplay
from raftdiff.storage.cache import Cache

from .checks import InputCounts, check_reward_coverage, check_run
from .devices import (
    GpuChoices,
    build_accelerator,
    build_offloading,
    can_offload,
    list_settings_to_choose,
    move_pipeline_to_device,
    offload_samplers,
    onload_for_reward_gradients,
    resolve_device,
    resolve_dtypes,
)
from .preservation import PreservedData, list_general_captions
from .prompt_check import choose_prompt_check, load_prompt_check
from .prompts import build_other_prompts, inspect_pipeline, resolve_with_prompts
from .resolve import (
    create_algorithm,
    resolve,
    resolve_data,
    resolve_held_out_examples,
    resolve_regularization_data,
    trains_on_references,
)
from .rewards import as_reward, build_reward
from .triggers import describe_triggers
from .user_data import RegularizedData, count_regularized, find_user_data, read_user_data

if TYPE_CHECKING:
    from raftdiff.pipelines.policy import PipelinePolicy
    from raftdiff.pipelines.sampler import PipelineSampler


logger = logging.getLogger(__name__)

MAX_GUIDANCE_TO_IMITATE = 2.0  # the toy model gains from its own samples at 1.5, and loses at 3


@explain_out_of_memory()
@block_hub_kernels()
@detect_lost_peers()
@default_torch_state()
def build(
    config: RunConfig,
    *,
    pipeline: object = None,
    rewards: Mapping[str, Reward | Callable] | None = None,
    allow_code: bool = False,
    trains: bool = True,
    display: Display | None = None,
    before_loading: Callable[[RunConfig, Algorithm, InputCounts], None] = lambda config, algorithm, counts: None,
    fit: Callable[..., GpuChoices] | None = None,
) -> Run:
    """Build a run. This is `raftdiff.build`, which describes the arguments, and passes `fit_to_gpu` as `fit`."""
    start_time = time.monotonic()
    reward_objects = {name: as_reward(reward) for name, reward in (rewards or {}).items()}
    is_user_pipeline = pipeline is not None
    has_user_objects = bool(reward_objects) or is_user_pipeline
    display = display or LoggingDisplay()
    given_config = config
    if not trains:
        config = replace_settings(config, {"model.training_adapter": None})

    # Checks and inputs that need no weights.
    accelerator = build_accelerator(config)
    check_shared_folder(accelerator, config.folder.parent)
    sharded = should_shard(accelerator)
    if sharded:  # K-FAC needs whole layers
        config = fill_open_settings(config, {"training.optimizer": "adamw"})
    resolved = resolve(config, allow_code=allow_code)
    check_run(resolved, pipeline=pipeline, reward_objects=reward_objects, sharded=sharded, allow_code=allow_code)
    config, prompts, held_out = resolve_with_prompts(
        config, pipeline, trains=trains, reward_objects=reward_objects, allow_code=allow_code
    )
    algorithm = create_algorithm(config, allow_code=allow_code)
    display.on_config(config)
    other_prompts = build_other_prompts(config, held_out, pipeline)
    prompts, coverage = check_reward_coverage(
        config, algorithm, prompts, held_out, reward_objects, allow_code=allow_code
    )
    device = resolve_device(config, accelerator, None if sharded else pipeline)
    prevent_spilling(device)
    config = resolve_dtypes(config, device, pipeline=pipeline, reward_objects=reward_objects, allow_code=allow_code)
    uses_fp16 = "fp16" in (config.model.dtype, config.training.precision)
    if uses_fp16 and config.model.modality == "image" and (signature := inspect_pipeline(config.model, pipeline)):
        check_fp16_supported(signature.name)
    if not is_user_pipeline:
        _configure_backends(config, device)
    data_summary = None
    if user_data := resolve_data(config, algorithm):
        data_summary = find_user_data(user_data, config.model.modality, accelerator, pairs=algorithm.pairs)
    held_out_summary = None
    if held_out_examples := resolve_held_out_examples(config, algorithm):
        held_out_summary = find_user_data(held_out_examples, "image", accelerator, pairs=False)
    num_examples = 0 if data_summary is None else data_summary.num_examples
    regularization = None
    if regularization_data := resolve_regularization_data(config, algorithm):
        regularization = find_user_data(regularization_data, "image", accelerator, pairs=False)
        num_examples = count_regularized(num_examples, regularization.num_examples)
        display.log(
            f"the {regularization.num_examples:,} examples in {regularization_data.path} are regularization images: "
            "they get no trigger, and are half of each epoch"
        )
    check = choose_prompt_check(config, held_out, pipeline)
    counts = InputCounts(len(prompts), len(held_out), num_examples, len(other_prompts), check)
    choices = GpuChoices()
    if fit and device.type == "cuda" and not sharded:
        keys = list_settings_to_choose(given_config, is_user_pipeline=is_user_pipeline, trains=trains)
        choices = fit(config, algorithm, counts, keys, device=device, accelerator=accelerator, pipeline=pipeline)
        config = replace_settings(config, choices.settings)
    if config.model.quantization in ("int8", "fp8"):  # which save no memory without it
        config = fill_open_settings(config, {"model.gradient_checkpointing": True})
    before_loading(config, algorithm, counts)
    _log_gpu(config, device, choices, display)
    _log_inputs(config, algorithm, prompts, held_out, user_data, display)
    for line in coverage:
        display.log(line)
    _log_ignored_settings(config, algorithm, display)
    if trains and given_config.training.target_drift is None:
        _log_distilled_recipe(config, display)
    _check_training_adapter(config.model, is_user_pipeline=is_user_pipeline)

    # The models.
    vote_model = None
    votes_fingerprint = ""
    if config.vote_reward and trains:  # a run that is only evaluated has the model in its folder
        from .vote_model import prepare_vote_model

        vote_model, votes_fingerprint = prepare_vote_model(config, str(device), accelerator, display)
    display.stage(0, "load", 1 + len(config.rewards) + len(config.evaluation.held_out_rewards))
    pipeline, offloading = _prepare_pipeline(config, pipeline, device, sharded=sharded)
    cache = Cache(config.output)
    if accelerator.is_main_process:
        cache.trim(config.cache_gb * 1e9)
    check_base = is_user_pipeline and trains and not sharded  # no other library has patched a model that is loaded here
    checks = CheckLog()
    with checks.activate(strict=config.strict_checks):
        policy = build_policy(config, pipeline, device=device, value_head=algorithm.value_head, check_base=check_base)
    if choices.compiles_sampling and trains:
        from raftdiff.pipelines.diffusion.optimization import compile_sampling

        compile_sampling(policy.denoiser, config.sampling.batch_size)
    teacher = _build_teacher(config, policy, prompts, load_device="cpu" if sharded else str(device), device=device)
    policy.check_run(algorithm, teacher)
    if teacher is None:
        _warn_if_imitating_guidance(algorithm, policy.sampler.guidance_scale)
    policy.sampler.check_prompts([*prompts, *held_out, *other_prompts])
    for sampler in (policy, teacher):
        if sharded and sampler is not None and sampler.denoiser is not None:  # a served model has none
            shard_model(sampler, accelerator)
    # The encoders are on their device now.
    policy.sampler.open_prompt_cache(cache, f"prompts encoded for {config.model.path}")
    if offloading is not None:
        offload_samplers(offloading, [policy, teacher])  # reward models load onto the GPU
    display.advance()
    columns = list_columns([*prompts, *held_out])
    trained, judges = _build_rewards(
        config, device, reward_objects, vote_model, columns, display, offloading, allow_code=allow_code
    )
    if offloading is not None and algorithm.needs_reward_gradients:
        differentiable = [weighted.reward for weighted in trained]
        onload_for_reward_gradients(offloading, config.model, pipeline, differentiable, device)
    user_pipeline = pipeline if is_user_pipeline else None
    prompt_check = load_prompt_check(config, held_out, user_pipeline, trained, judges, display, device)

    data, held_out_data, data_fingerprint = read_user_data(
        data_summary, config, policy, algorithm, display, cache, accelerator
    )
    if isinstance(algorithm, Sft) and algorithm.preservation_weight:
        data = PreservedData(data, list_general_captions(config, other_prompts))
    if regularization:
        images, _, fingerprint = read_user_data(regularization, config, policy, algorithm, display, cache, accelerator)
        data = RegularizedData(data, images)
        data_fingerprint += fingerprint
    if held_out_summary:
        held_out_data, _, _ = read_user_data(held_out_summary, config, policy, algorithm, display, cache, accelerator)
    return Run(
        config=config,
        given_config=given_config,
        pipeline=pipeline,
        policy=policy,
        algorithm=algorithm,
        rewards=trained,
        held_out_rewards=[*judges, *prompt_check.rewards],
        lacks_prompt_check=prompt_check.has_failed,
        prompts=prompts,
        held_out=held_out,
        other_prompts=other_prompts,
        data=data,
        held_out_data=held_out_data,
        data_fingerprint=data_fingerprint + votes_fingerprint,
        vote_model=vote_model,
        teacher=teacher,
        cache=cache,
        accelerator=accelerator,
        offloading=offloading or nullcontext(),
        display=display,
        tracker=build_tracker(config, accelerator),
        checks=checks,
        load_snippet=_build_load_snippet(config, policy),
        scheduler_config=_serialize_scheduler(pipeline) if is_user_pipeline else None,
        has_user_objects=has_user_objects,
        start_time=start_time,
    )


def _configure_backends(config: RunConfig, device: torch.device) -> None:
    """Prepare the attention backend and set torch's global CUDA flags, for a model that raftdiff loads."""
    if config.model.modality == "image":
        from raftdiff.pipelines.diffusion.attention import prepare_attention

        prepare_attention(config.model.attention, device, DTYPES[config.model.dtype])
    use_tf32(device)


def _log_gpu(config: RunConfig, device: torch.device, choices: GpuChoices, display: Display) -> None:
    if device.type == "cuda":
        gpu_name = torch.cuda.get_device_name(device)
        weight_format = config.model.quantization or config.model.dtype
        display.log(f"on {gpu_name}: weights in {weight_format}, training in {config.training.precision}")
    if description := str(choices):
        display.log(description)


def _log_inputs(
    config: RunConfig,
    algorithm: Algorithm,
    prompts: Sequence[Prompt],
    held_out: Sequence[Prompt],
    data: TrainingData | None,
    display: Display,
) -> None:
    """Log how the run uses its prompts, its example images and the LoRA that it starts from."""
    if not config.evaluation.prompts and held_out != prompts:
        total = len(prompts) + len(held_out)
        display.log(f"{len(held_out)} of the {total:,} prompts are held out for evaluation (evaluation.hold_out)")
    per_round = config.prompts.per_round
    if algorithm.trains_on != "data" and per_round and per_round < len(prompts):
        display.log(f"each round takes {per_round} of the {len(prompts):,} prompts (prompts.per_round)")
    if config.references:
        is_trained_on = trains_on_references(config, algorithm)
        display.log(describe_references(load_references(config.references), is_trained_on=is_trained_on))
        if data and is_trained_on:
            for line in describe_captions(data):
                display.log(line)
    if config.triggers:
        texts = "prompts and captions" if data and data.shows_subject else "prompts"
        display.log(f"{describe_triggers(config.triggers, texts)} (references.trigger, adapter.triggers)")
    if initial_lora := config.adapter.init_from:
        baseline = "it" if config.adapter.reference == "start" else "the base model without it"
        display.log(f"training starts from the LoRA {initial_lora}, and evaluations compare with {baseline}")


def _log_ignored_settings(config: RunConfig, algorithm: Algorithm, display: Display) -> None:
    """Log the sampling settings that have no effect with this algorithm."""
    name = config.algorithm.name
    sampling = config.sampling
    if sampling.num_rollout_steps != sampling.num_inference_steps and algorithm.trains_on == "data":
        display.log(f"algorithm {name} ignores sampling.rollout_steps: it trains on no generated images")
    if sampling.trajectory_sampler != "sde" and algorithm.noise_level is None:
        display.log(f"algorithm {name} ignores sampling.trajectory_sampler, which is for policy-gradient")


def _log_distilled_recipe(config: RunConfig, display: Display) -> None:
    """Log if the recipe has chosen the small drift of a distilled model, with which others may learn nothing."""
    drift = config.training.target_drift
    has_small_drift = drift is not None and drift <= DISTILLED_TARGET_DRIFT
    if config.model.modality == "image" and has_small_drift and config.training.learning_rate == "auto":
        display.log(
            f"the model counts as distilled, so training.target_drift is only {drift:g}; if it is not, see "
            "docs/recipe.md#a-distilled-model"
        )


def _warn_if_imitating_guidance(algorithm: Algorithm, guidance_scale: float) -> None:
    if algorithm.imitates_samples and guidance_scale > MAX_GUIDANCE_TO_IMITATE:
        logger.warning(
            "this algorithm trains the model on its own samples without a baseline, which at a guidance scale of "
            "%g tends to make it worse: use raft with its baseline, or lower sampling.guidance_scale "
            "(docs/recipe.md#the-baseline)",
            guidance_scale,
        )


def _check_training_adapter(model: ModelConfig, *, is_user_pipeline: bool) -> None:
    """Compare a training adapter with the model's configuration, before the model's weights are loaded."""
    if model.training_adapter and not is_user_pipeline:
        from raftdiff.pipelines.diffusion.training_adapter import check_training_adapter

        check_training_adapter(model)


def _prepare_pipeline(
    config: RunConfig, pipeline: object, device: torch.device, *, sharded: bool
) -> tuple[object, OffloadManager | None]:
    """Load the pipeline unless the user passed one, and set up offloading."""
    is_user_pipeline = pipeline is not None
    # A large model may not fit on the device all at once, so it is loaded on the CPU and moved component by component.
    # Quantization happens on the device, so a quantized model is loaded there directly.
    load_on_cpu = not is_user_pipeline and not config.model.quantization
    if load_on_cpu:
        pipeline = load_model(config.model.model_copy(update={"device": "auto"}))
    elif not is_user_pipeline:
        pipeline = load_model(config.model, str(device))
    offloading = None
    if can_offload(config):
        offloading = build_offloading(config.model, pipeline, device, is_user_pipeline=is_user_pipeline)
    if load_on_cpu and not sharded:
        move_pipeline_to_device(pipeline, config.model, device, offloading)
    return pipeline, offloading


def _build_rewards(
    config: RunConfig,
    device: torch.device,
    reward_objects: Mapping[str, Reward],
    vote_model: Path | None,
    columns: Sequence[str],
    display: Display,
    offloading: OffloadManager | None,
    *,
    allow_code: bool,
) -> tuple[list[WeightedReward], list[WeightedReward]]:
    """Load the trained and the held-out rewards onto the device, and register their models for offloading."""

    def make_reward(reward: RewardConfig) -> WeightedReward:
        if vote_model and reward.uses_run_votes:
            reward = reward.model_copy(update={"options": reward.options | {"path": str(vote_model)}})
        weighted = build_reward(
            reward,
            run_config=config,
            device=str(device),
            reward_objects=reward_objects,
            columns=columns,
            allow_code=allow_code,
        )
        display.advance()
        return weighted

    trained = [make_reward(reward) for reward in config.rewards]
    # open_clip moves a model to the GPU in fp32 and casts it there, so the other rewards make room meanwhile.
    while_loading = OffloadManager(device)
    if offloading is not None and config.evaluation.held_out_rewards:
        for weighted in trained:
            while_loading.add(weighted.reward.models, "rewards")
    with while_loading:
        held_out = [make_reward(reward) for reward in config.evaluation.held_out_rewards]
    if offloading is not None:
        for weighted in trained:
            offloading.add(weighted.reward.models, "rewards")
        for weighted in held_out:
            offloading.add(weighted.reward.models, "held_out_rewards", on_disk=True)  # only evaluations use them
    return trained, held_out


def _serialize_scheduler(pipeline: object) -> str | None:
    """Return the configuration of a pipeline's scheduler, unless diffusers could not build the scheduler from it."""
    import diffusers

    scheduler: Any = getattr(pipeline, "scheduler", None)
    if getattr(diffusers, type(scheduler).__name__, None) is not type(scheduler):
        return None
    return str(scheduler.to_json_string())


def _build_load_snippet(config: RunConfig, policy: PipelinePolicy) -> str:
    """Return a line of Python that loads the LoRAs of the base model into `pipe`, and then the trained adapter."""
    statements = []
    if config.model.loras and config.adapter.method != "full":
        statements.append("import raftdiff")
        for lora in config.model.loras:
            statements.append(f"raftdiff.load_lora(pipe, {lora.path!r}, {lora.weight:g})")
    statements.append(policy.load_snippet(str(config.paths.lora)))
    return "; ".join(statements)


def _build_teacher(
    config: RunConfig,
    policy: PipelinePolicy,
    prompts: Sequence[Prompt],
    *,
    load_device: str,
    device: torch.device,
) -> Sampler | None:
    """Build the model that samples instead of the policy, if one is configured."""
    if config.algorithm.teacher is None:
        return None
    if not config.algorithm.is_served:
        # The settings that describe the policy's weights do not apply to the teacher.
        defaults = {name: ModelConfig.model_fields[name].default for name in WEIGHT_SETTINGS}
        model = config.model.model_copy(update={**defaults, "path": config.algorithm.teacher, "device": "auto"})
        teacher_config = config.model_copy(update={"model": model})
        return build_sampler(teacher_config, load_model(model, load_device), device=device)
    from raftdiff.pipelines.language.policy import LanguagePolicy
    from raftdiff.pipelines.language.served import ServedModel

    assert isinstance(policy, LanguagePolicy)  # the configuration allows a URL only for language models
    teacher = ServedModel(config, policy)
    teacher.check_prompts(prompts)
    return teacher


def load_model(model: ModelConfig, device: str = "cpu") -> Any:
    """Load a diffusers pipeline, or a language model with its tokenizer.

    Raises:
        WeightsError: the model is missing, incomplete, or not in safetensors.
    """
    prevent_spilling(torch.device(device))
    return POLICIES.load(model.modality).load(model, device)


def build_sampler(config: RunConfig, pipeline: Any, *, device: torch.device | None = None) -> PipelineSampler:
    """Wrap a model for sampling only, without an adapter to train.

    Raises:
        ConfigError: a setting is incompatible with the model.
    """
    return POLICIES.load(config.model.modality).sampler_class.from_config(fill_rounds(config), pipeline, device=device)


def build_policy(
    config: RunConfig,
    pipeline: object,
    *,
    device: torch.device | None = None,
    value_head: bool = False,
    check_base: bool = False,
) -> PipelinePolicy:
    """Wrap a model as a trainable policy.

    Returns:
        The policy for `model.modality`, or a `ServedPolicy` if `sampling.vllm` is set.

    Raises:
        ConfigError: a setting is incompatible with the model.
    """
    policy_class = POLICIES.load(config.model.modality)
    if config.sampling.vllm:
        from raftdiff.pipelines.language.served_policy import ServedPolicy

        policy_class = ServedPolicy
    options = {"value_head": True} if value_head else {}  # not every policy takes this argument
    return policy_class.from_config(fill_rounds(config), pipeline, device=device, check_base=check_base, **options)
