"""Align a pipeline with one call."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import chain, count
from pathlib import Path
from typing import Any

from raftdiff.assembly.build import build
from raftdiff.assembly.rewards import assign_reward_names
from raftdiff.config.loading import load_saved_config, parse_config
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import Reward
from raftdiff.data.prompts import PromptSource, serialize_source
from raftdiff.loop.resume import discard_run
from raftdiff.loop.rounds import run_rounds
from raftdiff.reporting.display import create_display
from raftdiff.reporting.result import Result
from raftdiff.runtime.hub_kernels import block_hub_kernels

logger = logging.getLogger(__name__)


@block_hub_kernels()
def align(
    pipeline: object,
    prompts: PromptSource,
    reward: str | Callable | Reward | Mapping[Any, float] = "clip",
    *,
    rounds: int = 4,
    prompts_per_round: int | None = 32,
    held_out: PromptSource | None = None,
    held_out_rewards: Sequence[str | Callable | Reward] = (),
    tokenizer: object = None,
    name: str | None = None,
    resume: bool = False,
    overwrite: bool = False,
    progress: bool = True,
    **settings: Any,
) -> Result:
    """Align a diffusers pipeline or a language model with a reward. Afterwards it carries the trained LoRA.

    A LoRA from an earlier call is removed first. To train it further, name it:

        result = align(pipe, ["a red circle", ...], reward="clip", rounds=4)
        result = align(pipe, ["a red circle", ...], reward=my_function, adapter={"init_from": result.lora_path})
        fresh_pipe.load_lora_weights(result.lora_path)

        result = align(model, ["Summarize: ...", ...], reward=lambda texts, prompts: [...], tokenizer=tokenizer)
        peft.PeftModel.from_pretrained(fresh_model, result.lora_path)

    Args:
        pipeline: any diffusers text-to-image pipeline, one without prompts (DDPM) or with classes (DiT), or a language
            model of transformers, on any device. Pipelines after `enable_model_cpu_offload()` work too.
        prompts: a list, a file, or a source such as `shapes:bare/24`. For a pipeline that makes images from pictures, a
            list has `{"prompt": "make it snow", "image": <PIL image or path>}`, with a key for each argument of the
            pipeline that takes a picture.
        reward: a registered name, a callable `f(images, prompts) -> scores` for PIL images or texts, a Reward, or a
            mapping from any of these to weights: `{"aesthetic": 1.0, my_function: 2.0}`. Reports show functions by
            their names (`lambda` for a lambda); a second `my_function` is `my_function-2`.
        prompts_per_round: maximum number of prompts in each round; None for all. Rounds go through the whole list
            before any prompt repeats.
        held_out: prompts for evaluation. By default, a fifth of `prompts` is held out (at most 48) if there are at
            least 40. Otherwise the training prompts are evaluated with other seeds, and the result says so.
        held_out_rewards: rewards that are measured but never trained on.
        tokenizer: the tokenizer of a language model.
        name: the name of the run's folder in `output` (by default `runs`). Without it, each call gets a new folder:
            `align`, `align-2`, ...
        resume: continue the run with this `name`.
        overwrite: delete the run with this `name`, including all files in its folder, and start again. Useful in a
            notebook cell that you run more than once.
        progress: show the current stage and a line for each finished round, on standard error or in the notebook.
        settings: any other settings of a run, by section: `training={"learning_rate": 1e-4}`, `seed=1`.

    Raises:
        ConfigError: a setting does not exist or does not fit.
        ResumeError: the folder already contains a run, or there is no run to resume.
        RunLockedError: another process is writing to the folder.
    """
    if (resume or overwrite) and name is None:
        raise ConfigError(f"align(): {'resume' if resume else 'overwrite'}=True needs the name=... of the run")
    if resume and overwrite:
        raise ConfigError("align(): resume=True continues a run and overwrite=True deletes it: set only one of them")
    from raftdiff.pipelines.diffusion.prompts.arguments import list_image_arguments

    path = str(getattr(pipeline, "name_or_path", None) or type(pipeline).__name__)
    if tokenizer is not None:
        from raftdiff.pipelines.language.model import LanguageModel

        pipeline = LanguageModel(transformer=pipeline, tokenizer=tokenizer)
    elif hasattr(pipeline, "generate"):
        raise ConfigError(f"{type(pipeline).__name__} is a language model: pass its tokenizer too, tokenizer=...")

    to_source = partial(serialize_source, pictures=list_image_arguments(type(pipeline)) if tokenizer is None else ())
    trained = list(reward.items()) if isinstance(reward, Mapping) else [(reward, 1.0)]
    names, objects = assign_reward_names([*(value for value, _ in trained), *held_out_rewards])
    plain = {
        "name": name or find_unused_name(settings.get("output", RunConfig().output), "align"),
        "rounds": rounds,
        "prompts": {"source": to_source(prompts), "per_round": prompts_per_round},
        "rewards": [{"name": n, "weight": weight} for n, (_, weight) in zip(names, trained, strict=False)],
        "evaluation": {
            "prompts": None if held_out is None else to_source(held_out),
            "held_out_rewards": [{"name": n} for n in names[len(trained) :]],
        }
        | settings.pop("evaluation", {}),
        "model": {"path": path, "modality": "image" if tokenizer is None else "text"} | settings.pop("model", {}),
    }
    config = parse_config(plain | settings, where="align()")
    if resume:
        config = _inherit_hold_out(config)
    from raftdiff.pipelines.lora.apply import remove_policy_lora

    if remove_policy_lora(pipeline):
        logger.info("removed the LoRA of an earlier run from the pipeline: each run starts from the base model")
    with create_display(config) if progress else nullcontext() as display:
        run = build(config, pipeline=pipeline, rewards=objects, display=display)
        if overwrite and run.accelerator.is_main_process:
            discard_run(config.folder)
        run.accelerator.wait_for_everyone()  # all processes must choose the name before one creates the folder
        return run_rounds(run, resume=resume)


def _inherit_hold_out(config: RunConfig) -> RunConfig:
    """Take `evaluation.hold_out` from the run to resume, unless it is given."""
    saved_path = config.folder / "config.yaml"
    if "hold_out" in config.evaluation.model_fields_set or not saved_path.is_file():
        return config
    hold_out = load_saved_config(saved_path).evaluation.hold_out
    return config.model_copy(update={"evaluation": config.evaluation.model_copy(update={"hold_out": hold_out})})


def find_unused_name(output: str | Path, name: str) -> str:
    """Return `name`, or the first of `name-2`, `name-3`, ... if `output` already has a folder with that name."""
    names = chain([name], (f"{name}-{i}" for i in count(2)))
    return next(free for free in names if not os.path.lexists(Path(os.path.expanduser(output)) / free))
