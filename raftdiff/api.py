"""Align a pipeline with one call."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

from raftdiff.assembly.prompts import inspect_pipeline
from raftdiff.assembly.resumed_config import prepare_resume
from raftdiff.assembly.rewards import assign_reward_names, list_weighted_rewards
from raftdiff.config.loading import parse_config, validate_settings
from raftdiff.config.paths import find_unused_name
from raftdiff.config.schema import ModelConfig, RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.errors import ConfigError, short_repr
from raftdiff.core.registry import model_path
from raftdiff.core.reward import Reward
from raftdiff.data.prompts import PromptSource, serialize_source
from raftdiff.loop.folder.migration import check_resumable
from raftdiff.loop.folder.new_run_advice import explain_fixed_settings
from raftdiff.loop.resume import discard_run
from raftdiff.loop.rounds import run_rounds
from raftdiff.planning.build import build
from raftdiff.reporting.display import create_display
from raftdiff.reporting.result import Result
from raftdiff.runtime.devices.precision import DTYPES
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.sharding import is_sharded

logger = logging.getLogger(__name__)

_DEFAULTS = RunConfig()


@block_hub_kernels()
@default_torch_state()
def align(
    pipeline: object,
    prompts: PromptSource,
    reward: str | Callable | Reward | Sequence[Any] | Mapping[Any, float] = "clip",
    *,
    references: str | Path | Mapping[str, object] | None = None,
    rounds: int | Literal["auto"] = _DEFAULTS.rounds,
    prompts_per_round: int | Literal["auto"] | None = _DEFAULTS.prompts.per_round,
    held_out: PromptSource | None = None,
    held_out_rewards: str | Callable | Reward | Sequence[str | Callable | Reward] = (),
    tokenizer: object = None,
    name: str | None = None,
    resume: bool = False,
    overwrite: bool = False,
    progress: bool = True,
    allow_code: bool = False,
    **settings: Any,
) -> Result:
    """Align a diffusers pipeline or a language model with a reward, and leave the trained LoRA attached to it.

    Everything else about the pipeline is restored afterwards, such as its hooks, devices and scheduler. If the call
    raises, the pipeline comes back without the new LoRA. The caller's grad mode and autocast have no effect on the run.
    docs/models.md#a-pipeline-that-you-have-loaded lists the supported states of a pipeline. The run is fitted into the
    GPU's memory as in `raftdiff train` (docs/gpu.md#reduce-memory-usage).

    The LoRA of an earlier call is removed first. To train it further, pass it as `adapter.init_from`:

        result = align(pipe, ["a red circle", ...], reward="clip")
        result = align(pipe, ["a red circle", ...], reward=my_function, adapter={"init_from": result.lora_path})
        fresh_pipe.load_lora_weights(result.lora_path)

        result = align("stabilityai/stable-diffusion-xl-base-1.0", "prompts.txt", reward="pickscore")
        image = result.pipeline("a red circle").images[0]

        result = align(model, ["Summarize: ...", ...], reward=lambda texts, prompts: [...], tokenizer=tokenizer)
        peft.PeftModel.from_pretrained(fresh_model, result.lora_path)

    Args:
        pipeline: a diffusers text-to-image pipeline, an unconditional (DDPM) or class-conditional (DiT) one, or a
            transformers language model, on any device. `enable_model_cpu_offload()` is supported. Or the Hub id, folder
            or file of one, which is loaded like `model.path`, with the other `model` settings.
        prompts: a list, a file, or a source such as `shapes:bare/24`. For an image-conditioned pipeline, a list has
            rows like `{"prompt": "make it snow", "image": <PIL image or path>}`, with a key for each image argument of
            the pipeline. A `datasets.Dataset` is such a list. A language model also takes lists of messages.
        reward: a registered name, a callable `f(images, prompts) -> scores` for PIL images or texts, a Reward, a list
            of these, or a mapping to weights: `{"aesthetic": 1.0, my_function: 2.0}`. Reports show functions by
            their names (`lambda` for a lambda); a second `my_function` is `my_function-2`. Arguments are matched by
            name, so trl's `f(prompts, completions, **kwargs)` works too (docs/rewards.md#your-own-function).
        references: a folder of example images to resemble, or the settings of the section `references`. This adds
            `reference-similarity` to the rewards, and holds out some examples as a judge (docs/example-images.md).
        rounds: number of rounds of sampling, scoring and training. By default, RAFT on images takes rounds of about
            64 images until it has converged, and language models take 4 rounds of 256 texts (docs/recipe.md#rounds).
        prompts_per_round: maximum number of prompts in each round; None for all. Rounds go through the whole list
            before any prompt repeats.
        held_out: prompts for evaluation. By default, a fifth of `prompts` is held out (8 to 48) if there are at
            least 20. Otherwise the training prompts are evaluated with other seeds, and the verdict says so.
        held_out_rewards: a reward, or a list of rewards, that is measured but never trained on.
        tokenizer: the tokenizer of a loaded language model.
        name: the name of the run's folder in `output` (by default `runs`). Without it, each call gets a new folder:
            `align`, `align-2`, ...
        resume: continue the run with this `name`.
        overwrite: delete the run with this `name`, including all files in its folder, and start again. Useful in a
            notebook cell that you run more than once.
        progress: show the current stage and a line for each finished round, on standard error or in the notebook.
        allow_code: whether names like `file.py:function` may be imported.
        **settings: any other settings of a run, by section: `training={"learning_rate": 1e-4}`, `seed=1`.

    Returns:
        The reports of all rounds, the verdict, the path of the exported LoRA (`lora_path`), and the model with that
        LoRA (`pipeline`).

    Raises:
        ConfigError: a setting is unknown or invalid.
        WeightsError: the named model cannot be loaded.
        ResumeError: the folder already contains a run, or there is no run to resume.
        RunLockedError: another process is writing to the folder.
    """
    if (resume or overwrite) and name is None:
        option = "resume" if resume else "overwrite"
        raise ConfigError(f"align(): {option}=True needs the name=... of the run")
    if resume and overwrite:
        raise ConfigError("align(): resume=True continues a run and overwrite=True deletes it: set only one of them")
    if isinstance(settings.get("algorithm"), Algorithm):  # a run could not tell its defaults from the user's choices
        raise ConfigError(
            "align(): algorithm takes a name or settings, not an object, so that the default recipe fills in the rest: "
            'pass algorithm="raft", or algorithm={"name": "raft", "options": {...}}'
        )
    from raftdiff.pipelines.diffusion.prompts.arguments import list_image_arguments
    from raftdiff.pipelines.language.model import LanguageModel
    from raftdiff.pipelines.lora.apply import remove_policy_lora
    from raftdiff.pipelines.state import restore_pipeline
    from raftdiff.runtime import _compat

    model_settings = settings.pop("model", {})
    if isinstance(pipeline, str | os.PathLike):
        if tokenizer is not None or "path" in model_settings:
            raise ConfigError("align(): a model that is given by name takes neither tokenizer nor model.path")
        name_or_path = os.fspath(pipeline)
        pipeline = None  # `build` loads it, after its checks
        model = {"path": name_or_path}
        model["modality"], image_arguments = _inspect_named_model(model | model_settings)
    else:
        if isinstance(pipeline, LanguageModel):  # an earlier result's
            tokenizer = pipeline.tokenizer
            pipeline = pipeline.transformer
        name_or_path = _compat.get_name_or_path(pipeline)
        model = {"path": str(name_or_path or type(pipeline).__name__)}
        model["modality"] = "image" if tokenizer is None else "text"
        if tokenizer is None:
            _check_is_pipeline(pipeline)
        else:
            pipeline = LanguageModel(transformer=pipeline, tokenizer=tokenizer)
        image_arguments = list_image_arguments(type(pipeline)) if tokenizer is None else []

    trained_rewards, weights = list_weighted_rewards(reward)
    judges, _ = list_weighted_rewards(held_out_rewards)
    reward_names, reward_objects = assign_reward_names([*trained_rewards, *judges])
    trained_names = reward_names[: len(trained_rewards)]
    held_out_names = reward_names[len(trained_rewards) :]

    run_name = name or find_unused_name(settings.get("output", _DEFAULTS.output), "align")
    serialize = partial(serialize_source, image_arguments=image_arguments, system_messages=model["modality"] == "text")
    prompt_source = serialize(prompts)
    held_out_source = None if held_out is None else serialize(held_out)
    evaluation = {"prompts": held_out_source, "held_out_rewards": [{"name": name} for name in held_out_names]}
    from_arguments = {
        "name": run_name,
        "rounds": rounds,
        "references": references,
        "prompts": {"source": prompt_source, "per_round": prompts_per_round},
        "rewards": [{"name": name, "weight": weight} for name, weight in zip(trained_names, weights, strict=True)],
        "evaluation": evaluation | settings.pop("evaluation", {}),
        "model": model | model_settings,
    }
    config = parse_config(from_arguments | settings, where="align()")
    if resume:
        check_resumable(config.folder)
        config = prepare_resume(config, allow_code=allow_code)

    restore = nullcontext() if pipeline is None else restore_pipeline(pipeline)
    explain = nullcontext() if overwrite else explain_fixed_settings(config, has_user_objects=True)
    with explain, restore, create_display(config) if progress else nullcontext() as display:
        if pipeline is not None and remove_policy_lora(pipeline):
            logger.info("removed the LoRA of an earlier run from the pipeline: each run starts from the base model")
        run = build(config, pipeline=pipeline, rewards=reward_objects, allow_code=allow_code, display=display)
        if overwrite and run.accelerator.is_main_process:
            discard_run(config.folder)
        run.accelerator.wait_for_everyone()  # all processes must choose the name before one creates the folder
        result = run_rounds(run, resume=resume)
    if pipeline is None and config.adapter.method == "full":
        _restore_dtype(run.pipeline, run.config.model)
    return replace(result, pipeline=run.pipeline)


def _check_is_pipeline(pipeline: object) -> None:
    """Raise ConfigError for a language model without its tokenizer, and for plain values such as None or a list."""
    if hasattr(pipeline, "generate"):
        raise ConfigError(f"{type(pipeline).__name__} is a language model: pass its tokenizer too, tokenizer=...")
    if not hasattr(pipeline, "__dict__"):
        raise ConfigError(f"align(): {short_repr(pipeline)} is neither a model nor the name of one")


def _inspect_named_model(settings: Mapping[str, object]) -> tuple[str, list[str]]:
    """Return the modality of a model and the image arguments of its pipeline, without loading its weights."""
    from raftdiff.pipelines.diffusion.loading import read_transformers_config

    model = validate_settings(ModelConfig, settings, where="align(): model")
    if "modality" in settings:
        is_text = model.modality == "text"
    else:
        is_text = read_transformers_config(model_path(model.path, "pipeline"), model.revision) is not None
    if is_text:
        return "text", []
    signature = inspect_pipeline(model, None)
    return "image", signature.image_arguments if signature else []


def _restore_dtype(pipeline: object, model: ModelConfig) -> None:
    """Cast a fully fine-tuned denoiser, which is trained in fp32, to the dtype of the rest of its pipeline."""
    from raftdiff.pipelines.pipeline_utils import get_denoiser

    denoiser = get_denoiser(pipeline)
    if denoiser.dtype != DTYPES[model.dtype] and not is_sharded(denoiser):
        denoiser.to(DTYPES[model.dtype])
