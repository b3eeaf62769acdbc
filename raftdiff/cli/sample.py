"""`raftdiff sample`: generate images or texts with a model and an optional LoRA."""

from __future__ import annotations

import json
import logging
import os
import re
from argparse import Namespace
from collections.abc import Mapping, Sequence
from pathlib import Path

from PIL import Image

from raftdiff.assembly import best_of_n
from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.assembly.devices import get_default_device
from raftdiff.assembly.prompts import load_model_prompts
from raftdiff.assembly.rewards import build_reward
from raftdiff.cli.options import resolve_run_folder
from raftdiff.config.loading import parse_config
from raftdiff.config.overrides import GENERATION_SETTINGS, format_generation_settings, read_rewards, read_run_config
from raftdiff.config.schema import WEIGHT_SETTINGS, ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, SamplingError
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.prompts import is_registered_source
from raftdiff.functional.validity import NON_FINITE_REASONS, check_finite
from raftdiff.pipelines.lora.apply import attach_lora
from raftdiff.reporting.images import make_frame_strip, make_image_grid, read_input_images
from raftdiff.runtime.terminal import Console
from raftdiff.storage.files import wrap_os_errors, write_file

logger = logging.getLogger(__name__)

GRID_SIDE = 128  # pixels; smaller images are enlarged in the grid
FRAMES_PER_SECOND = 16


def run(args: Namespace, console: Console) -> None:
    if args.best_of is not None:
        best_of_n.check_num_candidates(args.best_of)
        if not args.reward:
            raise ConfigError(f"--best-of {args.best_of} needs a --reward to rank by; `raftdiff list` names them")
    elif args.pruning:
        raise ConfigError("--pruning prunes candidates: add --best-of N")
    elif args.reward:
        raise ConfigError("--reward ranks candidates: add --best-of N, or score finished samples with `raftdiff score`")
    rewards = [build_reward(config, device=get_default_device()) for config in read_rewards(args)]
    config = read_config(args)
    lora = Path(args.lora) if args.lora else None
    if lora and (lora / "config.yaml").is_file():
        lora /= "lora"  # of a run
    prompts = read_prompts(args.prompts, config.model)
    assert config.sampling.pruning != "auto"  # --pruning takes steps
    pipeline = load_model(config.model, get_default_device())
    if lora:
        attach_lora(pipeline, lora, "sampled")
    sampler = build_sampler(config, pipeline)
    sampler.check_prompts(prompts)
    console.print(
        f"{config.model.path}{f' with {lora}' if lora else ''}: {format_generation_settings(config)}", soft_wrap=True
    )
    if rewards:
        groups = best_of_n.generate_candidates(
            sampler,
            prompts,
            rewards,
            n=args.best_of,
            seeds=args.seeds,
            first_seed=args.first_seed,
            pruning=config.sampling.pruning,
        )
        best = best_of_n.select_best(groups)
        samples, records = [choice.scored.sample for choice in best], [choice.record for choice in best]
    else:
        rows = [(prompt, args.first_seed + k) for prompt in prompts for k in range(args.seeds)]
        samples = sampler.sample([prompt for prompt, _ in rows], [seed for _, seed in rows])
        _check_not_all_nan(samples, config, lora)
        records = [{} for _ in samples]
    if sampler.modality == "text":
        file = write_texts(args.out or Path("texts"), samples, records)
        written = f"{len(samples)} texts in {file}"
    else:
        grid = write_images(args.out or Path("images"), samples, records, columns=args.seeds)
        written = f"{len(samples)} images in {grid.parent}; {grid} shows all of them"
    if rewards and not args.pruning:  # otherwise the other candidates have no rewards to compare with
        console.print(best_of_n.build_results_table(best))
    if rewards:
        console.print(best_of_n.format_summary(groups), soft_wrap=True)
    console.print(written)


def _check_not_all_nan(samples: Sequence[Sample], config: RunConfig, lora: Path | None) -> None:
    """Raise SamplingError if no sample is finite. If only some are not, warn, so that the others are written."""
    try:
        check_finite(samples, config.model_copy(update={"max_failed": 0.0}), trained_rounds=0)
    except SamplingError as error:
        message = f"{error}; or the LoRA {lora} has diverged" if lora else str(error)
        if all(sample.invalid_reason in NON_FINITE_REASONS for sample in samples):
            raise SamplingError(message) from error
        logger.warning(message)


def read_prompts(source: str, model: ModelConfig) -> list[Prompt]:
    """Read the prompts of --prompts: a source, a file, or the text itself as a single prompt."""
    looks_like_a_file = re.fullmatch(r"\S+\.\w{1,8}", source)  # a misspelled prompts.txt must not become a prompt
    if is_registered_source(source) or os.path.exists(os.path.expanduser(source)) or looks_like_a_file:
        return load_model_prompts(source, model)
    return load_model_prompts([source], model)


def read_config(args: Namespace) -> RunConfig:
    """Build the configuration of the model and of sampling: that of the LoRA's run, or the defaults, with what the
    options say."""
    run = resolve_run_folder(args.lora) if args.lora else None
    config = read_run_config(run) if run and (run / "config.yaml").is_file() else RunConfig()
    values = config.model_dump(
        mode="json", include={section: {*names} for section, names in GENERATION_SETTINGS.items()}
    )
    base = ModelConfig(path=args.model) if args.model else config.model.base
    size = config.sampling.sizes[0] if config.sampling.sizes else config.model
    model = {
        "modality": args.modality or config.model.modality,
        "height": args.height or size.height,
        "width": args.width or size.width,
        "quantization": args.quantization,
    }
    sampling = {
        "num_inference_steps": args.steps,
        "guidance_scale": args.guidance,
        "temperature": args.temperature,
        "top_p": args.top_p,
        "max_new_tokens": args.max_new_tokens,
        "stop": args.stop,
        "batch_size": args.batch_size or config.sampling.batch_size,
        "samples_per_prompt": args.best_of,
        "pruning": args.pruning and [_pruning(text) for text in args.pruning],
    }
    values["model"] |= {name: getattr(base, name) for name in WEIGHT_SETTINGS} | model
    values["sampling"] |= {name: value for name, value in sampling.items() if value is not None}
    return parse_config(values, where="command line")


def _pruning(text: str) -> dict[str, int]:
    match = re.fullmatch(r"(draft:)?(\d+):(\d+)", text)
    if not match:
        raise ConfigError(
            f"--pruning {text}: give the step and the number of candidates to keep, as in 4:2 or draft:6:2"
        )
    return {"after": int(match[2]), "keep": int(match[3]), "draft": bool(match[1])}


# -- files that `raftdiff score` and other programs can read


def write_images(
    folder: Path, samples: Sequence[Sample], records: Sequence[Mapping[str, object]], *, columns: int
) -> Path:
    """Write the images (videos as animations), a metadata.jsonl with their prompts and seeds, and a grid of all.

    Args:
        records: additional fields for the line of each sample.
        columns: images in a row of the grid.

    Returns:
        The path of the grid.

    Raises:
        StorageError: the folder cannot be written.
    """
    images = [make_frame_strip(sample) for sample in samples]
    with wrap_os_errors(folder / "metadata.jsonl"):
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "metadata.jsonl").open("w", encoding="utf-8") as file:
            for i, (sample, record) in enumerate(zip(samples, records, strict=True)):
                name = _write_image(folder / f"{i:05d}", sample)
                row = {"file_name": name, "text": sample.prompt.text, "seed": sample.seed, **record}
                file.write(json.dumps(row) + "\n")
        grid = folder / "grid.png"
        brought = [read_input_images(sample) for sample in samples[::columns]]
        beside = min(map(len, brought))  # the pictures that the images of a row were made from
        rows = [[*inputs[:beside], *images[i * columns : (i + 1) * columns]] for i, inputs in enumerate(brought)]
        scale = max(1, GRID_SIDE // images[0].shape[-1])
        make_image_grid([image for row in rows for image in row], beside + columns, scale=scale).save(grid)
    return grid


def _write_image(path: Path, sample: Sample) -> str:
    """Write an image as PNG, or a video as an animation in WebP. Returns the name of the file."""
    assert sample.image is not None
    frames = sample.image.view(-1, *sample.image.shape[-3:]).movedim(1, -1)
    first, *others = [Image.fromarray(frame.numpy()) for frame in frames]
    file = path.with_suffix(".webp" if others else ".png")
    first.save(file, save_all=bool(others), append_images=others, duration=1000 // FRAMES_PER_SECOND, quality=90)
    return file.name


def write_texts(folder: Path, samples: Sequence[Sample], records: Sequence[Mapping[str, object]]) -> Path:
    """Write the texts with their prompts and seeds as completions.jsonl, and return its path.

    Args:
        records: additional fields for the line of each sample.

    Raises:
        StorageError: the file cannot be written.
    """
    rows = [
        {"prompt": sample.prompt.content, "completion": sample.text, "seed": sample.seed, **record}
        for sample, record in zip(samples, records, strict=True)
    ]
    file = folder / "completions.jsonl"
    write_file(file, "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows).encode())
    return file
