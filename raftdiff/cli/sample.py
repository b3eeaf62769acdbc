"""`raftdiff sample`: generate images or texts with a model and an optional LoRA."""

from __future__ import annotations

import json
import logging
import os
import re
from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import torch
from PIL import Image

from raftdiff.assembly import best_of_n
from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.assembly.devices import get_default_device
from raftdiff.assembly.prompts import add_triggers, load_model_prompts
from raftdiff.assembly.rewards import build_reward
from raftdiff.assembly.triggers import describe_triggers
from raftdiff.config.loading import parse_config
from raftdiff.config.overrides import GENERATION_SETTINGS, format_generation_settings, read_rewards
from raftdiff.config.schema import WEIGHT_SETTINGS, ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, SamplingError
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.prompts import is_registered_source
from raftdiff.functional.best_of_n import check_num_candidates
from raftdiff.pipelines.lora.apply import AttachedLokr, attach_lora
from raftdiff.pipelines.lora.companions import use_chat_template
from raftdiff.pipelines.lora.files import find_lora_file
from raftdiff.pipelines.lora.lokr import is_lokr, read_lokr
from raftdiff.reporting.images import make_image_grid, read_input_images
from raftdiff.reward_models.outputs import get_pixels, to_pil
from raftdiff.reward_models.requirements import check_each_prompt_has_reward, describe_coverage
from raftdiff.runtime.devices.memory import list_modules
from raftdiff.runtime.processes.terminal import Console
from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.storage.files import write_file
from raftdiff.verdict.validity import NON_FINITE_REASONS, check_finite
from raftdiff.workflows.lora_source import LoraSource, is_run, read_triggers
from raftdiff.workflows.saved_run import SavedRun, describe_base_strength, open_run

from .best_of_n import build_results_table, format_summary

logger = logging.getLogger(__name__)

GRID_SIDE = 128  # pixels; smaller images are enlarged in the grid


def run(args: Namespace, console: Console) -> None:
    """Generate samples, optionally as the best of N candidates each, and write them to a folder."""
    _check_best_of_options(args)
    device = get_default_device()
    rewards = [build_reward(config, device=device, allow_code=args.allow_code) for config in read_rewards(args)]
    with _open_run(args) as saved:
        config = _build_config(args, saved.config if saved else RunConfig())
        lora = _find_lora(args, saved)
        file = find_lora_file(lora) if lora else None  # before the model is loaded
        prompts = _read_prompts(args.prompts, config.model)
        if not args.no_trigger and (triggers := read_triggers([LoraSource(file=lora)], config.model)):
            prompts = add_triggers(prompts, triggers)
            console.print(describe_triggers(triggers))
        if requirements := {weighted.reward.name: weighted.reward.requirement for weighted in rewards}:
            check_each_prompt_has_reward(requirements, prompts, "prompts")
            for line in describe_coverage(requirements, prompts, "prompts"):
                console.print(line)
        pipeline = load_model(config.model, device)
        if file and config.model.modality == "text":
            use_chat_template(pipeline.tokenizer, file)
        sampler = build_sampler(config, pipeline)
        if saved and config.model.quantization in (None, saved.config.model.quantization):
            saved.verify(sampler.pipeline)
    if file and is_lokr(file):
        AttachedLokr(sampler.pipeline, read_lokr(file, sampler.pipeline, args.strength))  # its hooks keep it
    elif lora:
        attach_lora(sampler.pipeline, lora, "sampled", args.strength)
        for module in list_modules(sampler.pipeline):
            module.eval()  # peft adds layers in training mode
    sampler.check_prompts(prompts)
    model_name = f"{config.model.path} with {lora}" if lora else config.model.path
    console.print(f"{model_name}: {format_generation_settings(config)}", soft_wrap=True)

    if saved and not saved.is_other_file and (args.strength != 1 or args.round is not None):
        console.print(describe_base_strength(saved.find_lora()), soft_wrap=True)

    if rewards:
        groups = best_of_n.generate_candidates(
            sampler,
            prompts,
            rewards,
            n=args.best_of,
            groups_per_prompt=args.seeds,
            first_seed=args.first_seed,
        )
        best = best_of_n.select_best(groups)
        samples = [choice.scored.sample for choice in best]
        records = [choice.record for choice in best]
    else:
        seeds = list(range(args.first_seed, args.first_seed + args.seeds))
        repeated_prompts = [prompt for prompt in prompts for _ in seeds]
        samples = sampler.sample(repeated_prompts, seeds * len(prompts))
        _check_not_all_nan(samples, config, lora)
        records = [{} for _ in samples]

    if sampler.modality == "text":
        texts = write_texts(args.output or Path("texts"), samples, records)
        written = f"{len(samples)} texts in {texts}"
    else:
        grid = write_images(args.output or Path("images"), samples, records, columns=args.seeds)
        written = f"{len(samples)} images in {grid.parent}; {grid} shows all of them"
    if rewards:
        console.print(build_results_table(best))
        console.print(format_summary(groups), soft_wrap=True)
    console.print(written)


def _open_run(args: Namespace) -> AbstractContextManager[SavedRun | None]:
    """Open the run that trained --lora, if there is one."""
    if args.lora and is_run(args.lora):
        return open_run(args.lora, round=args.round, model=args.model)
    if args.round is not None:
        raise ConfigError("--round chooses among the LoRAs of a run: give its folder with --lora")
    if args.strength != 1 and not args.lora:
        raise ConfigError("--strength scales a LoRA: add --lora")
    return nullcontext()


def _find_lora(args: Namespace, saved: SavedRun | None) -> Path | None:
    """Return the file or folder that --lora names, or the LoRA of the run that it names."""
    if saved:
        return saved.path or saved.find_lora()
    return Path(args.lora) if args.lora else None


def _check_best_of_options(args: Namespace) -> None:
    if args.best_of is not None:
        check_num_candidates(args.best_of)
        if not args.reward:
            raise ConfigError(f"--best-of {args.best_of} needs a --reward to rank by; `raftdiff list` names them")
    elif args.reward:
        raise ConfigError("--reward ranks candidates: add --best-of N, or score finished samples with `raftdiff score`")


def _check_not_all_nan(samples: Sequence[Sample], config: RunConfig, lora: Path | None) -> None:
    """Raise SamplingError if no sample is finite. If only some are not, warn, so that the others are written."""
    try:
        check_finite(samples, config.model_copy(update={"max_failed": 0.0}), trained_rounds=0)
    except SamplingError as error:
        message = f"{error}; or the LoRA {lora} has diverged" if lora else str(error)
        if all(sample.invalid_reason in NON_FINITE_REASONS for sample in samples):
            raise SamplingError(message) from error
        logger.warning(message)


def _read_prompts(source: str, model: ModelConfig) -> list[Prompt]:
    """Read the prompts of --prompts: a source, a file, or the text itself as a single prompt."""
    looks_like_a_file = re.fullmatch(r"\S+\.\w{1,8}", source)  # a misspelled prompts.txt must not become a prompt
    if is_registered_source(source) or os.path.exists(os.path.expanduser(source)) or looks_like_a_file:
        return load_model_prompts(source, model)
    return load_model_prompts([source], model)


def _build_config(args: Namespace, config: RunConfig) -> RunConfig:
    """Apply the options to the model and the generation settings of a run."""
    inherited = {section: set(names) for section, names in GENERATION_SETTINGS.items()}
    values = config.model_dump(mode="json", include=inherited)
    base = config.model.base
    size = config.sampling.sizes[0] if config.sampling.sizes else config.model
    model = {
        "path": args.model or base.path,
        "modality": args.modality or config.model.modality,
        "height": args.height or size.height,
        "width": args.width or size.width,
    }
    if get_default_device() != "cpu":  # the model may fit into this GPU only as it did in the run
        model |= {"quantization": config.model.quantization, "offload": config.model.offload}
    if args.quantization:
        model["quantization"] = None if args.quantization == "none" else args.quantization
    sampling = {
        "num_inference_steps": args.steps,
        "guidance_scale": args.guidance,
        "temperature": args.temperature,
        "top_p": args.top_p,
        "max_new_tokens": args.max_new_tokens,
        "stop": args.stop,
        "batch_size": args.batch_size or config.sampling.batch_size,
    }
    values["model"] |= {name: getattr(base, name) for name in WEIGHT_SETTINGS}
    values["model"] |= model
    values["sampling"] |= {name: value for name, value in sampling.items() if value is not None}
    return parse_config(values, where="command line")


# -- files that `raftdiff score` and other programs can read


def write_images(
    folder: Path, samples: Sequence[Sample], records: Sequence[Mapping[str, object]], *, columns: int
) -> Path:
    """Write the images as PNG, a metadata.jsonl with their prompts, seeds and `records`, and a grid of all.

    The samples are ordered by prompt, and the `columns` seeds of each form a row. Returns the path of the grid.
    """
    with wrap_os_errors(folder / "metadata.jsonl"):
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "metadata.jsonl").open("w", encoding="utf-8") as file:
            for index, (sample, record) in enumerate(zip(samples, records, strict=True)):
                name = f"{index:05d}.png"
                to_pil(sample).save(folder / name)
                row = {"file_name": name, "text": sample.prompt.text, "seed": sample.seed, **record}
                file.write(json.dumps(row) + "\n")
        grid = folder / "grid.png"
        _build_grid(samples, columns).save(grid)
    return grid


def _build_grid(samples: Sequence[Sample], columns: int) -> Image.Image:
    """Arrange a row for each prompt: its input images, if any, followed by its samples."""
    images = [get_pixels(sample) for sample in samples]
    inputs_by_row = [read_input_images(sample) for sample in samples[::columns]]
    num_inputs = min(len(inputs) for inputs in inputs_by_row)
    cells: list[torch.Tensor] = []
    for row, inputs in enumerate(inputs_by_row):
        cells.extend(inputs[:num_inputs])
        cells.extend(images[row * columns : (row + 1) * columns])
    scale = max(1, GRID_SIDE // images[0].shape[-1])
    return make_image_grid(cells, num_inputs + columns, scale=scale)


def write_texts(folder: Path, samples: Sequence[Sample], records: Sequence[Mapping[str, object]]) -> Path:
    """Write the texts in order as completions.jsonl, with their prompts, seeds and the fields of `records`.

    Raises:
        StorageError: the file cannot be written.
    """
    lines = []
    for sample, record in zip(samples, records, strict=True):
        row = {"prompt": sample.prompt.content, "completion": sample.text, "seed": sample.seed, **record}
        lines.append(json.dumps(row, ensure_ascii=False) + "\n")
    file = folder / "completions.jsonl"
    write_file(file, "".join(lines).encode())
    return file
