"""Check the configuration of a run and build its algorithm. Importing this module does not import diffusers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from raftdiff.config.loading import find_url_with_password, validate_settings
from raftdiff.config.schema import (
    NO_REWARD_MESSAGE,
    PROMPT_CHECK,
    REFERENCE_REWARD,
    WEIGHT_SETTINGS,
    ReferencesConfig,
    RewardConfig,
    RunConfig,
)
from raftdiff.core.algorithm import INCOMPATIBLE_SETTINGS, Algorithm
from raftdiff.core.errors import ConfigError
from raftdiff.core.policy import ImagePolicy, Policy, TextPolicy
from raftdiff.core.registry import POLICIES
from raftdiff.core.reward import DifferentiableReward, Reward
from raftdiff.core.types import Prompt
from raftdiff.data.references import load_references
from raftdiff.reward_models.requirements import (
    check_any_prompt_has_reward,
    check_each_prompt_has_reward,
    describe_coverage,
    drop_skipped_prompts,
    list_columns,
)

from .resolve import create_algorithm, has_data_only_for_reward, resolve, trains_on_references
from .rewards import bind_to_run, find_reward_object, get_requirement, resolve_reward_class


class InputCounts(NamedTuple):
    """The sizes of a run's inputs, which are known before the model is loaded."""

    prompts: int
    """Number of training prompts."""
    held_out: int
    """Number of evaluation prompts."""
    data: int
    """Number of examples in `data.path`."""
    other_prompts: int = 0
    """Number of prompts of other kinds."""
    prompt_check: RewardConfig | None = None
    """The reward that checks the evaluation prompts, if no held-out reward does."""


def check_rewards(
    config: RunConfig, reward_objects: Mapping[str, Reward], *, needs_gradients: bool, allow_code: bool
) -> None:
    """Validate the names and options of all rewards, and that the trained ones are differentiable if needed.

    Raises:
        ConfigError: a name or an option is invalid, or a reward has no gradient.
    """
    for reward in (*config.rewards, *config.evaluation.held_out_rewards):
        reward_class: type[Reward]
        instance = find_reward_object(reward, reward_objects, allow_code=allow_code)
        if instance is not None:
            reward_class = type(instance)
        else:
            reward_class, _ = resolve_reward_class(bind_to_run(config, reward), allow_code=allow_code)
        is_trained = reward in config.rewards and reward.weight != 0
        if needs_gradients and is_trained:
            if not issubclass(reward_class, DifferentiableReward):
                raise ConfigError(
                    f"algorithm {config.algorithm.name} follows the gradient of its rewards, and {reward.name} has "
                    "none: give it weight 0, or choose a differentiable reward (docs/rewards.md#gradients)"
                )
            reward_class.check_gradients(reward.options)


def check_reward_coverage(
    config: RunConfig,
    algorithm: Algorithm,
    prompts: Sequence[Prompt],
    held_out: Sequence[Prompt],
    reward_objects: Mapping[str, Reward],
    *,
    allow_code: bool,
) -> tuple[list[Prompt], list[str]]:
    """Check that each prompt has a reward that applies to it, and that each reward has a prompt.

    Returns:
        The training prompts without those that the rewards leave out on purpose, and lines that count the prompts of
        the rewards that apply to only some.

    Raises:
        DataError: a prompt has no reward, or a reward has no prompt.
        ConfigError: the algorithm needs the gradients of a reward that applies to only some prompts.
    """
    columns = list_columns([*prompts, *held_out])
    requirements = {}
    for reward in (*config.rewards, *config.evaluation.held_out_rewards):
        name = reward.reported_name
        requirements[name] = get_requirement(config, reward, reward_objects, columns, allow_code=allow_code)
    uses_rewards = algorithm.trains_on != "data"
    trained = {name: requirements[name] for name in config.trained_rewards if uses_rewards}

    lines = []
    if trained:
        for name, requirement in trained.items():
            check_any_prompt_has_reward({name: requirement}, prompts, "training prompts")
        check_each_prompt_has_reward(trained, prompts, "training prompts")
        lines = describe_coverage(trained, prompts, "training prompts")
    if lines and algorithm.needs_reward_gradients:
        raise ConfigError(f"algorithm {config.algorithm.name} needs rewards for all prompts, but {lines[0]}")

    for name, requirement in requirements.items():
        if name not in trained:
            check_any_prompt_has_reward({name: requirement}, held_out, "evaluation prompts")
    if trained:
        check_any_prompt_has_reward(trained, held_out, "evaluation prompts")
        check_each_prompt_has_reward(requirements, held_out, "evaluation prompts")
    lines += describe_coverage(requirements, held_out, "evaluation prompts")
    return drop_skipped_prompts(trained, prompts), lines


def check_run(
    config: RunConfig,
    *,
    pipeline: object = None,
    reward_objects: Mapping[str, Reward] | None = None,
    sharded: bool = False,
    allow_code: bool = False,
    reward_check: Callable[..., None] = check_rewards,
) -> Algorithm:
    """Build the algorithm, and run all checks that need neither weights nor the device of the run.

    Raises:
        ConfigError: a setting is invalid, or incompatible with another.
        DataError: the example images cannot be used.
    """
    if key := find_url_with_password(config.model_dump(mode="json")):
        raise ConfigError(
            f"{key} has a password, which would be saved in the run folder: leave only the name before the @, and set "
            "the password in the environment (docs/troubleshooting.md#keys-and-passwords)"
        )
    _check_references(config, reward_objects or {})
    _check_accepted_losses(config)
    algorithm = create_algorithm(config, allow_code=allow_code)
    _check_algorithm(config, algorithm)
    _check_example_data(config, algorithm)
    name = config.algorithm.name
    uses_reward_gradients = algorithm.needs_reward_gradients
    reward_check(config, reward_objects or {}, needs_gradients=uses_reward_gradients, allow_code=allow_code)
    contract = ImagePolicy if config.model.modality == "image" else TextPolicy
    if algorithm.supported_policies and contract not in algorithm.supported_policies:  # loading imports diffusers
        check_policy_supported(algorithm, name, POLICIES.load(config.model.modality))
    if sharded and config.sampling.vllm:
        raise ConfigError("sampling.vllm does not support sharded weights (FSDP); remove it")
    if pipeline is not None:
        _check_user_pipeline(config, pipeline)
    _check_quantization(config, pipeline, sharded=sharded)
    if config.adapter.init_from:
        from raftdiff.pipelines.lora.read import find_initial_lora

        find_initial_lora(config.adapter)
    if config.adapter.text_encoders and (sharded or uses_reward_gradients):
        reason = "weights are sharded (FSDP)" if sharded else f"algorithm is {name}"
        raise ConfigError(f"adapter.text_encoders: text encoders cannot be trained if the {reason}; remove it")
    if sharded and uses_reward_gradients:
        raise ConfigError(f"algorithm {name} needs the whole model in each process: launch it without FSDP")
    return algorithm


def _check_accepted_losses(config: RunConfig) -> None:
    names = [reward.reported_name for reward in (*config.rewards, *config.evaluation.held_out_rewards)]
    for name in config.evaluation.accepted_losses:
        if name not in (*names, PROMPT_CHECK):
            raise ConfigError(f"evaluation.accepted_losses: {name!r} is no reward; choose from {', '.join(names)}")


def _check_references(config: RunConfig, reward_objects: Mapping[str, Reward]) -> None:
    """Read the example images of all rewards, which are built only after the model is loaded."""
    if REFERENCE_REWARD in reward_objects:
        if config.references:
            raise ConfigError(f"references: the {REFERENCE_REWARD} object has its own examples; pass only one of them")
        return
    checked = set()
    for reward in (*config.rewards, *config.evaluation.held_out_rewards):
        if reward.name == REFERENCE_REWARD:
            values = bind_to_run(config, reward).options["references"]
            references = validate_settings(ReferencesConfig, values, where=f"rewards: {reward.name}: references")
            if references not in checked:
                load_references(references)
                checked.add(references)


def _check_example_data(config: RunConfig, algorithm: Algorithm) -> None:
    """Reject a `data` section that does not fit the example images, or would train on the held-out ones."""
    if config.data is None or config.references is None:
        return
    is_trained_on = trains_on_references(config, algorithm)
    if is_trained_on and config.data.eval_fraction:
        raise ConfigError("data.eval_fraction: example images are held out by references.eval_fraction; set that")
    if not is_trained_on and not config.data.path:
        raise ConfigError(f"algorithm {config.algorithm.name} takes preferences, not example images: set data.path")
    if algorithm.pairs or not Path(config.data.path).exists() or (is_trained_on and config.has_only_example_images):
        return
    data = Path(config.data.path).resolve()
    examples = Path(config.references.path).resolve()
    if not data.is_relative_to(examples) and not examples.is_relative_to(data):
        return
    if is_trained_on:
        raise ConfigError(
            "data.path overlaps references.path, so examples would also be regularization images, which have no "
            "trigger: remove data.path, or give separate folders"
        )
    if config.references.eval_fraction:
        raise ConfigError(
            "data.path overlaps references.path, so held-out examples would be trained on: remove data.path, or "
            "set references.eval_fraction to 0"
        )


def _check_user_pipeline(config: RunConfig, pipeline: object) -> None:
    """Reject settings that apply only while raftdiff loads the model."""
    for name in WEIGHT_SETTINGS:
        if name not in ("path", "revision", "variant") and getattr(config.model, name):
            raise ConfigError(
                f"model.{name} is for models that raftdiff loads: modify this {type(pipeline).__name__} before you "
                "pass it, and remove the setting"
            )


def _check_quantization(config: RunConfig, pipeline: object, *, sharded: bool) -> None:
    """Raise ConfigError if the weights cannot be quantized in this run, or if that would save no memory."""
    quantization = config.model.quantization
    if pipeline is not None and quantization:
        raise ConfigError(
            f"model.quantization: {quantization} is for models that raftdiff loads; load this "
            f"{type(pipeline).__name__} with a quantization_config, and remove the setting"
        )
    if sharded:
        from raftdiff.pipelines.pipeline_utils import get_denoiser
        from raftdiff.pipelines.quantization import get_quantized_format

        denoiser = get_denoiser(pipeline)
        is_quantized = quantization or (denoiser is not None and get_quantized_format(denoiser))
        if is_quantized:
            raise ConfigError("quantized weights cannot be sharded: launch without --use_fsdp")
    if quantization in ("int8", "fp8") and config.model.gradient_checkpointing is False:
        raise ConfigError(
            f"model.quantization: {quantization} saves memory only with model.gradient_checkpointing: true, because "
            "the backward pass needs all weights in 16 bits otherwise"
        )


def build_algorithm(config: RunConfig, *, allow_code: bool = False) -> Algorithm:
    """Build the configured algorithm, and check that the other settings, resolved or not, are compatible with it.

    Raises:
        ConfigError: the name or an option is unknown, or a setting is incompatible with the algorithm.
    """
    config = resolve(config, allow_code=allow_code)
    algorithm = create_algorithm(config, allow_code=allow_code)
    _check_algorithm(config, algorithm)
    return algorithm


def _check_algorithm(config: RunConfig, algorithm: Algorithm) -> None:
    """Raise ConfigError if one of the resolved settings is incompatible with the algorithm."""
    name = config.algorithm.name
    if config.data and has_data_only_for_reward(config, algorithm):
        given = config.data.model_dump(include={"eval_fraction", "mix_ratio"}, exclude_defaults=True)
        if not config.data.eval_fraction:
            given.pop("eval_fraction", None)
        if given:
            keys = " and ".join(f"data.{key}" for key in given)
            raise ConfigError(f"with algorithm {name}, all votes train the reward and nothing else: remove {keys}")
        config = config.model_copy(update={"data": None})
    unused = [key for key in INCOMPATIBLE_SETTINGS[algorithm.trains_on] if attrgetter(key)(config)]
    if unused:
        raise ConfigError(f"algorithm {name} trains only on {algorithm.trains_on}: remove {' and '.join(unused)}")
    if config.sampling.samples_per_prompt < algorithm.min_samples_per_prompt:
        raise ConfigError(
            f"algorithm {name} compares the samples of a prompt: set sampling.samples_per_prompt >= "
            f"{algorithm.min_samples_per_prompt}"
        )
    if algorithm.trains_on == "data" and config.data is None and not trains_on_references(config, algorithm):
        raise ConfigError(f"algorithm {name} trains only on your own data: set data.path, or for sft, references")
    if algorithm.trains_on != "data" and not config.trained_rewards:
        raise ConfigError(NO_REWARD_MESSAGE)
    if config.data and config.data.eval_fraction and not (algorithm.pairs or algorithm.trains_on == "data"):
        raise ConfigError(f"data.eval_fraction is for preferences and supervised training, not for {name}: remove it")
    if config.model.training_adapter and algorithm.trains_on_sampling_steps:
        raise ConfigError(
            f"model.training_adapter is for the denoising loss, but algorithm {name} trains on the steps of sampling, "
            "which run without it: set it to null"
        )
    algorithm.validate(config)


def check_policy_supported(algorithm: Algorithm, name: str, policy: type[Policy]) -> None:
    """Check that an algorithm can train a class of policies.

    Raises:
        ConfigError: the algorithm has `supported_policies`, and the class inherits from none of them.
    """
    if algorithm.supported_policies and not issubclass(policy, algorithm.supported_policies):
        supported = " or ".join(policy_class.__name__ for policy_class in algorithm.supported_policies)
        raise ConfigError(
            f"algorithm {name} with these options supports only {supported}, not {policy.__name__}: choose another "
            "algorithm, or another model.modality"
        )
