"""Build the objects of a run from its configuration. Only this file knows all of them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from raftdiff.config.loading import find_url_with_password
from raftdiff.config.schema import NO_REWARD_MESSAGE, RunConfig
from raftdiff.config.sections import WEIGHT_SETTINGS, ModelConfig
from raftdiff.core.algorithm import INCOMPATIBLE_SETTINGS, Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import Policy, Sampler
from raftdiff.core.registry import ALGORITHMS, POLICIES, validate_options
from raftdiff.core.reward import DifferentiableReward, Reward
from raftdiff.loop.run import Display, LoggingDisplay, Run
from raftdiff.reporting.tracking import build_tracker
from raftdiff.runtime.distributed import detect_lost_peers
from raftdiff.runtime.hub_kernels import block_hub_kernels
from raftdiff.runtime.precision import DTYPES
from raftdiff.runtime.sharding import shard_model, should_shard
from raftdiff.storage.cache import Cache

from .devices import (
    build_accelerator,
    build_offloading,
    can_offload,
    move_pipeline_to_device,
    register_frozen_models,
    resolve_device,
    resolve_dtypes,
)
from .prompts import build_prompts
from .rewards import build_reward, resolve_reward_class
from .user_data import find_user_data, read_user_data

if TYPE_CHECKING:
    from raftdiff.pipelines.policy import PipelinePolicy
    from raftdiff.pipelines.sampler import PipelineSampler

logger = logging.getLogger(__name__)


class InputCounts(NamedTuple):
    """How much a run reads before its model loads."""

    prompts: int
    held_out: int
    data: int
    """The user's own examples."""


@block_hub_kernels()
@detect_lost_peers()
def build(
    config: RunConfig,
    *,
    pipeline: object = None,
    rewards: Mapping[str, Reward] | None = None,
    allow_code: bool = False,
    trains: bool = True,
    display: Display | None = None,
    before_loading: Callable[[Algorithm, InputCounts], None] = lambda algorithm, counts: None,
) -> Run:
    """Build everything that a run needs. Cheap checks come first, before any weights are loaded.

    Args:
        pipeline: a loaded pipeline to align instead of `config.model.path`.
        rewards: Reward objects by name, used instead of registered ones.
        allow_code: whether names like `module:Class` may be imported.
        trains: False for a run that is only evaluated, which needs no prompts to train on.
        before_loading: called once prompts and data are checked. What it raises ends the run.
    """
    live = rewards or {}
    has_user_objects = bool(live) or pipeline is not None
    accelerator = build_accelerator(config)
    split = should_shard(accelerator)
    algorithm = check_run(config, pipeline=pipeline, live=live, split=split, allow_code=allow_code)
    trains_on_prompts = algorithm.trains_on != "data"
    prompts, held_out = build_prompts(config, pipeline, trains=trains, trains_on_prompts=trains_on_prompts)
    display = display or LoggingDisplay()
    if not config.evaluation.prompts and held_out != prompts:
        total = len(prompts) + len(held_out)
        display.log(f"{len(held_out)} of the {total:,} prompts are held out for evaluation (evaluation.hold_out)")
    compute_device = resolve_device(config, accelerator, None if split else pipeline)
    device = str(compute_device)
    config = resolve_dtypes(config, compute_device, live=live, allow_code=allow_code)
    if pipeline is None and config.model.modality == "image":
        from raftdiff.pipelines.pipeline_utils import prepare_attention

        prepare_attention(config.model.attention, compute_device, DTYPES[config.model.dtype])
    if compute_device.type == "cuda" and pipeline is None:
        weights, precision = config.model.quantization or config.model.dtype, config.training.precision
        display.log(f"on {torch.cuda.get_device_name(compute_device)}: weights in {weights}, training in {precision}")
        torch.set_float32_matmul_precision("high")  # TF32 for what stays in fp32
        # Convolutions try their algorithms once for each size, which pays off if sizes repeat.
        torch.backends.cudnn.benchmark = config.data is None or not config.data.aspect_ratio_buckets
    found = find_user_data(config, algorithm, accelerator)
    before_loading(algorithm, InputCounts(len(prompts), len(held_out), found[0] if found else 0))
    if (most := config.prompts.per_round) and most < len(prompts) and algorithm.trains_on != "data":
        display.log(f"each round takes {most} of the {len(prompts):,} prompts (prompts.per_round)")
    if algorithm.noise_level is None:
        ignores = f"algorithm {config.algorithm.name} ignores sampling"
        steps = config.sampling.num_inference_steps
        if config.trajectory_length != steps and algorithm.trains_on != "rollouts":
            display.log(f"{ignores}.trajectory_steps: images take {steps} steps")
        if config.sampling.trajectory_sampler != "sde":
            display.log(f"{ignores}.trajectory_sampler, which is for policy-gradient")
    writer = None
    if config.prompts.writer is not None:
        from .prompt_writer import PromptWriter

        writer = PromptWriter(config.prompts.writer, held_out=held_out, seed=config.seed, device=device)
        writer.check(prompts)  # its weights load later
    # A large model may not fit on the device as a whole, unless it is quantized, which happens on the device.
    is_user_pipeline = pipeline is not None
    in_parts = pipeline is None and not config.model.quantization
    if in_parts:
        pipeline = load_model(config.model.model_copy(update={"device": "auto"}))
    elif pipeline is None:
        pipeline = load_model(config.model, device)
    offloading = None
    if can_offload(config, algorithm):
        offloading = build_offloading(config.model, pipeline, compute_device, is_user_pipeline=is_user_pipeline)
    if in_parts and not split:
        move_pipeline_to_device(pipeline, config.model, compute_device, offloading)
    cache = Cache(config.output)
    if accelerator.is_main_process:
        cache.trim(config.cache_gb * 1e9)
    policy = build_policy(
        config,
        pipeline,
        device=compute_device,
        value_head=algorithm.value_head,
        encodings=lambda encoder: cache.open(f"prompts-{encoder}", f"prompts encoded for {config.model.path}"),
    )
    if start := config.adapter.init_from:
        compared = "it" if config.adapter.reference == "start" else "the base model without it"
        display.log(f"training starts from the LoRA {start}, and evaluations compare with {compared}")
    teacher = _build_teacher(config, policy, algorithm, "cpu" if split else device, compute_device)
    policy.check_run(algorithm, teacher)
    policy.check_prompts([*prompts, *held_out])
    if split:
        for sampler in (policy, teacher):
            if sampler is not None and sampler.denoiser is not None:
                shard_model(sampler, accelerator)
    if offloading is not None:
        offloading.offload()  # the text encoders have been used, and reward models load onto the GPU
    make = partial(build_reward, device=device, live=live, allow_code=allow_code)
    trained, measured = [*map(make, config.rewards)], [*map(make, config.evaluation.held_out_rewards)]
    features = None
    if config.evaluation.lpips is not None:
        from raftdiff.reward_models.lpips import Lpips

        features = Lpips(config.evaluation.lpips, device=device)
    if offloading is not None:
        scorers = [weighted.reward for weighted in (*trained, *measured)]
        register_frozen_models(offloading, [policy, teacher], [*scorers, features])
    data, held_out_data, fingerprint = read_user_data(found, config, policy, algorithm, display, cache, accelerator)
    return Run(
        config=config,
        policy=policy,
        algorithm=algorithm,
        rewards=trained,
        held_out_rewards=measured,
        features=features,
        prompts=prompts,
        held_out=held_out,
        data=data,
        held_out_data=held_out_data,
        data_fingerprint=fingerprint,
        teacher=teacher,
        writer=writer,
        accelerator=accelerator,
        offloading=offloading or nullcontext(),
        display=display,
        track=build_tracker(config, accelerator),
        load_snippet=_load_line(config, policy),
        has_user_objects=has_user_objects,
    )


def check_run(
    config: RunConfig,
    *,
    pipeline: object = None,
    live: Mapping[str, Reward] | None = None,
    split: bool = False,
    allow_code: bool = False,
) -> Algorithm:
    """Build the algorithm, and check everything that needs neither weights nor the device of the run.

    Args:
        pipeline, live, allow_code: as in `build`, with `live` for its `rewards`.
        split: whether weights are split over processes.
    """
    if key := find_url_with_password(config.model_dump(mode="json")):
        raise ConfigError(
            f"{key} has a password, which the run folder would keep: leave only the name before the @, and set the "
            "password in the environment (docs/troubleshooting.md#passwords)"
        )
    algorithm = build_algorithm(config, allow_code=allow_code)
    rolls_out = algorithm.trains_on == "rollouts"
    for reward in (*config.rewards, *config.evaluation.held_out_rewards):
        built = (live or {}).get(reward.name)
        kind: type[Reward] = type(built) if built else resolve_reward_class(reward, allow_code=allow_code)[0]
        if rolls_out and reward in config.rewards and reward.weight:
            if not issubclass(kind, DifferentiableReward):
                raise ConfigError(
                    f"algorithm {config.algorithm.name} follows the gradient of its rewards, and {reward.name} has "
                    "none: give it weight 0, or choose a differentiable reward (docs/rewards.md#gradients)"
                )
            kind.check_gradients(reward.options)
    check_policy_supported(algorithm, config.algorithm.name, POLICIES.load(config.model.modality))
    if split and config.sampling.vllm:
        raise ConfigError("sampling.vllm does not work with weights that are split over processes; remove it")
    if pipeline is not None:
        named = [name for name in WEIGHT_SETTINGS if name not in ("path", "revision", "variant")]
        if given := [name for name in named if getattr(config.model, name)]:
            raise ConfigError(
                f"model.{given[0]} is for models that raftdiff loads: change this {type(pipeline).__name__} before, "
                "and leave the setting out"
            )
    _check_quantization(config, pipeline, split)
    if config.adapter.init_from:
        from raftdiff.pipelines.lora.read import find_initial_lora

        find_initial_lora(config.adapter)
    if config.adapter.text_encoders and (split or rolls_out):
        reason = "weights are split over processes (FSDP)" if split else f"algorithm is {config.algorithm.name}"
        raise ConfigError(f"adapter.text_encoders: text encoders cannot be trained if the {reason}; remove it")
    if split and rolls_out:
        raise ConfigError(
            f"algorithm {config.algorithm.name} needs the whole model in each process: launch it without FSDP"
        )
    return algorithm


def _load_line(config: RunConfig, policy: PipelinePolicy) -> str:
    """The Python that loads the trained adapter into the pipeline `pipe`, after the LoRAs that its base includes."""
    loras = config.model.loras if config.adapter.method != "full" else ()
    merged = [f"raftdiff.load_lora(pipe, {lora.path!r}, {lora.weight:g})" for lora in loras]
    return "; ".join([*["import raftdiff"][: len(merged)], *merged, policy.load_snippet(str(config.folder / "lora"))])


def _check_quantization(config: RunConfig, pipeline: object, split: bool) -> None:
    """Raise ConfigError if the weights cannot be quantized in this run, or would take more memory than otherwise."""
    from raftdiff.pipelines.lora.files import get_quantized_format
    from raftdiff.pipelines.pipeline_utils import get_denoiser

    wanted, denoiser = config.model.quantization, get_denoiser(pipeline)
    if pipeline is not None and wanted:
        raise ConfigError(
            f"model.quantization: {wanted} is for models that raftdiff loads; load this {type(pipeline).__name__} with "
            "a quantization_config, and leave the setting out"
        )
    if split and (wanted or (denoiser is not None and get_quantized_format(denoiser))):
        raise ConfigError("quantized weights cannot be split over processes: launch without --use_fsdp")
    if wanted in ("int8", "fp8") and not config.model.gradient_checkpointing:
        raise ConfigError(
            f"model.quantization: {wanted} saves memory only with model.gradient_checkpointing: true, because the "
            "backward pass needs all weights in 16 bits otherwise"
        )


def _build_teacher(
    config: RunConfig, policy: PipelinePolicy, algorithm: Algorithm, place: str, device: torch.device
) -> Sampler | None:
    """Build the model that samples instead of the policy, if the configuration has one.

    Its weights are loaded to `place`; it computes on `device`.
    """
    if config.algorithm.teacher is None:
        return None
    if not config.algorithm.is_served:
        own = {name: ModelConfig.model_fields[name].default for name in WEIGHT_SETTINGS}
        model = config.model.model_copy(update={**own, "path": config.algorithm.teacher, "device": "auto"})
        return build_sampler(config, load_model(model, place), device=device)
    from raftdiff.pipelines.language.policy import LanguagePolicy
    from raftdiff.pipelines.language.served import ServedModel

    assert isinstance(policy, LanguagePolicy)  # the configuration allows an address only for texts
    return ServedModel(config, policy)


def build_algorithm(config: RunConfig, *, allow_code: bool = False) -> Algorithm:
    """Build the configured algorithm and check that the rest of the configuration fits it."""
    kind = ALGORITHMS.load(config.algorithm.name, allow_code=allow_code)
    where, page = f"algorithm.options: {config.algorithm.name}", "docs/extending.md#an-algorithm"
    algorithm = kind(**validate_options(kind, config.algorithm.options, where, page=page))
    name = config.algorithm.name
    if unused := [key for key in INCOMPATIBLE_SETTINGS[algorithm.trains_on] if attrgetter(key)(config)]:
        raise ConfigError(f"algorithm {name} trains only on {algorithm.trains_on}: remove {' and '.join(unused)}")
    if config.sampling.samples_per_prompt < algorithm.min_samples_per_prompt:
        raise ConfigError(
            f"algorithm {name} compares the samples of a prompt: set sampling.samples_per_prompt >= "
            f"{algorithm.min_samples_per_prompt}"
        )
    if algorithm.trains_on == "data" and config.data is None:
        raise ConfigError(f"algorithm {name} trains only on your own data: set data.path")
    if algorithm.trains_on != "data" and not config.trained_rewards:
        raise ConfigError(NO_REWARD_MESSAGE)
    if config.data and config.data.eval_fraction and not algorithm.pairs:
        raise ConfigError(f"data.eval_fraction is for preferences, and algorithm {name} trains on none: remove it")
    algorithm.validate(config)
    if pruning := config.sampling.pruning:
        count = config.sampling.samples_per_prompt
        needed = algorithm.num_samples_needed(count)
        if needed >= count:
            raise ConfigError(
                f"algorithm {config.algorithm.name} with these options needs all samples of a prompt: remove "
                "sampling.pruning (docs/algorithms.md#pruning lists what it is for)"
            )
        if pruning != "auto" and pruning[-1].keep < needed:
            raise ConfigError(
                f"sampling.pruning finishes {pruning[-1].keep} of a prompt's samples, but algorithm "
                f"{config.algorithm.name} with these options needs {needed}: raise the last `keep`"
            )
    return algorithm


def check_policy_supported(algorithm: Algorithm, name: str, policy: type[Policy]) -> None:
    """Raise ConfigError if the algorithm cannot train such a policy."""
    if algorithm.supported_policies and not issubclass(policy, algorithm.supported_policies):
        needed = " or ".join(need.__name__ for need in algorithm.supported_policies)
        raise ConfigError(
            f"algorithm {name} with these options trains policies of the kind {needed}, and {policy.__name__} is none: "
            "choose another algorithm, or another model.modality"
        )


def load_model(model: ModelConfig, device: str = "cpu") -> Any:
    """Load the pipeline that `model` names, or the language model with its tokenizer, onto its device.

    Raises:
        WeightsError: the model is missing, incomplete, or not in safetensors.
    """
    return POLICIES.load(model.modality).load(model, device)


def build_sampler(config: RunConfig, pipeline: Any, *, device: torch.device | None = None) -> PipelineSampler:
    """Build what only samples from a model that `load_model` returned, with the settings of `config`.

    Args:
        device: where it will compute, if its weights are not there yet.

    Raises:
        ConfigError: a setting does not fit the model.
    """
    return POLICIES.load(config.model.modality).sampler.from_config(config, pipeline, device=device)


def build_policy(
    config: RunConfig,
    pipeline: object,
    *,
    device: torch.device | None = None,
    value_head: bool = False,
    encodings: Callable[[str], Path] | None = None,
) -> PipelinePolicy:
    """Build the policy from a model that `load_model` returned and the settings of the run.

    Args:
        device: where the policy will compute, if its weights are not there yet.
        value_head: `Algorithm.value_head`.
        encodings: returns a folder for encoded prompts, see `DiffusionSampler.from_config`.

    Raises:
        ConfigError: a setting does not fit the model.
    """
    kind = POLICIES.load(config.model.modality)
    if config.sampling.vllm:
        from raftdiff.pipelines.language.served_policy import ServedPolicy as kind
    head = {"value_head": True} if value_head else {}
    return kind.from_config(config, pipeline, device=device, encodings=encodings, **head)
