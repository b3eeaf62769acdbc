"""`raftdiff export`: write a finished LoRA for other programs, in another precision, or to the hub."""

from __future__ import annotations

import logging
import shutil
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from huggingface_hub import HfApi

from raftdiff.assembly.build import build_policy, load_model
from raftdiff.assembly.devices import get_default_device
from raftdiff.config.overrides import read_run_config
from raftdiff.config.schema import Dtype, ModelConfig, RunConfig
from raftdiff.core.errors import ConfigError, StorageError, WeightsError
from raftdiff.core.policy import LoraFormat
from raftdiff.reporting.model_card import (
    MODEL_CARD_FILE,
    PATH_PLACEHOLDER,
    PREVIEW_FILE,
    build_modelspec,
    build_provenance,
    format_mismatch_warning,
)
from raftdiff.runtime.terminal import Console
from raftdiff.storage.files import (
    MANIFEST,
    publish_folder,
    read_meta,
    sort_header,
    verify_manifest,
    wrap_os_errors,
    write_file,
)
from raftdiff.storage.metrics import is_finished
from raftdiff.storage.samples import open_evaluation_store

logger = logging.getLogger(__name__)

MAX_SHARD_SIZE = "50GB"  # ComfyUI reads no shards, and diffusers' default of 10 GB would split SDXL's UNet in fp32


def run(args: Namespace, console: Console) -> None:
    if args.merged and args.format == "kohya":
        raise ConfigError("--merged writes a folder with the whole model, and kohya is a file with a LoRA; remove one")
    config = read_run_config(args.folder)
    folder = path = finished_lora(config)
    if not is_finished(config.folder):
        logger.warning("%s is from before the latest rounds; `raftdiff resume %s` writes theirs", path, config.folder)
    if args.merged:
        path = export_merged(config, dtype=args.dtype, output=args.output)
    elif (args.format, args.dtype, args.output) != ("diffusers", "fp32", None):  # which the run has written already
        path = export_run(config, format=args.format, dtype=args.dtype, output=args.output)
    console.print(f"{'model  ' if args.merged else 'LoRA   '} {path}", soft_wrap=True)
    if args.push_to_hub:
        files = [path] if path.is_file() else []
        address = push_to_hub(folder if files else path, args.push_to_hub, private=args.private, files=files)
        console.print(f"pushed  {address}", soft_wrap=True)


def finished_lora(config: RunConfig) -> Path:
    """Return the LoRA folder of a finished run.

    Raises:
        WeightsError: the LoRA is missing or damaged.
    """
    lora = config.folder / "lora"
    if reason := verify_manifest(lora):
        raise WeightsError(f"{lora} has no finished LoRA: {reason}; `raftdiff resume {config.folder}` writes it")
    return lora


def export_run(
    config: RunConfig, *, format: LoraFormat = "diffusers", dtype: Dtype = "fp32", output: Path | None = None
) -> Path:
    """Write the LoRA of a finished run again, and warn unless it generates the same.

    Args:
        format: `diffusers`, a folder with its card, or `kohya`, one file for ComfyUI and the web UIs.
        dtype: precision of the weights.
        output: the new file or folder; in the run folder if absent.

    Raises:
        ConfigError: the model family has no such format, or `output` is taken.
        WeightsError: there is no finished LoRA.
    """
    lora = _trained_lora(config, "convert")
    if format == "kohya":
        target = output or config.folder / f"{config.name}-kohya.safetensors"
        if target.suffix != ".safetensors":
            raise ConfigError(f"--output {target}: kohya is a single file; give a name that ends in .safetensors")
    else:
        target = _free(output or config.folder / f"lora-{dtype}")
    adapter = config.adapter.model_copy(update={"init_from": str(lora), "rank": None, "targets": None})
    model = config.model.model_copy(update={"attention": "sdpa"})  # this machine may not have the run's kernels
    pipeline = load_model(model, get_default_device())
    policy = build_policy(config.model_copy(update={"adapter": adapter, "model": model}), pipeline)
    if format == "kohya":
        guidance_scales = config.evaluation.guidance_scales or [policy.guidance_scale]
        samples = open_evaluation_store(config.folder, guidance_scales[0]).list_samples(read_meta(lora)["round"])
        metadata = build_provenance(config) | build_modelspec(config, samples)
        with TemporaryDirectory() as scratch, wrap_os_errors(Path(scratch)):
            file = Path(scratch) / target.name
            difference = policy.export(file, metadata, format=format, dtype=dtype)
            sort_header(file)
            write_file(target, file.read_bytes())
        if config.adapter.method == "dora":
            logger.warning(
                "%s is a DoRA for ComfyUI, and other programs apply its magnitudes differently: use %s in diffusers, "
                "and --merged elsewhere",
                target,
                lora,
            )
    else:
        with publish_folder(target, meta=read_meta(lora)) as staging:
            difference = policy.export(staging, build_provenance(config), dtype=dtype)
            for file in staging.glob("*.safetensors"):
                sort_header(file)
            for name in (MODEL_CARD_FILE, PREVIEW_FILE):
                if (lora / name).exists():
                    shutil.copy(lora / name, staging)
    return _warned(target, difference)


def export_merged(config: RunConfig, *, dtype: Dtype = "fp32", output: Path | None = None) -> Path:
    """Write the whole model of a finished run with its LoRA merged into the weights, as diffusers or transformers loads
    it without peft. Warn if the written weights differ from the merged ones. Arguments and errors are those of
    `export_run`."""
    from raftdiff.pipelines.diffusion.configuration import configure_scheduler
    from raftdiff.pipelines.lora.apply import load_lora

    lora, target = _trained_lora(config, "merge"), _free(output or config.folder / "merged")
    pipeline = load_model(config.model.model_copy(update={"dtype": dtype, "quantization": None, "attention": "sdpa"}))
    load_lora(pipeline, str(lora))
    with publish_folder(target, meta=read_meta(lora)) as staging:
        if config.model.modality == "image":
            configure_scheduler(pipeline, config.model, config.sampling.num_inference_steps)
            _save_diffusion_pipeline(pipeline, staging)
        else:
            pipeline.save_pretrained(staging)
        difference = _difference(pipeline, ModelConfig(modality=config.model.modality, path=str(staging), dtype=dtype))
    return _warned(target, difference)


def _save_diffusion_pipeline(pipeline: Any, folder: Path) -> None:
    """Save a diffusers pipeline so that ComfyUI can read its components too."""
    from transformers import CLIPTextModel

    pipeline.save_pretrained(folder, max_shard_size=MAX_SHARD_SIZE)
    for name, component in pipeline.components.items():
        if isinstance(component, CLIPTextModel):
            # transformers 5 writes the prefix of published checkpoints only if it has loaded the model with it.
            weights = {f"text_model.{key}": tensor for key, tensor in component.state_dict().items()}
            component.save_pretrained(folder / name, state_dict=weights, save_original_format=False)


def _trained_lora(config: RunConfig, verb: str) -> Path:
    lora = finished_lora(config)
    if config.adapter.method == "full":
        raise ConfigError(f"adapter.method: full trains no LoRA to {verb}; {lora} has the whole denoiser")
    return lora


def _free(target: Path) -> Path:
    if target.exists() and verify_manifest(target):
        raise ConfigError(f"--output {target} exists and is not an export; give a new folder")
    places = (target.resolve(), target.resolve().parent) if target.exists() else ()
    for run in (place.parent for place in places if place.name in ("lora", "checkpoints")):
        if (run / "config.yaml").is_file():  # its parts have manifests, as exports have
            raise ConfigError(f"--output {target} belongs to the run {run}; give a new folder")
    return target


def _warned(path: Path, difference: str | None) -> Path:
    if difference:
        logger.warning(format_mismatch_warning(path, difference))
    return path


def _difference(pipeline: object, written: ModelConfig) -> str | None:
    """Say how the model that was just written differs from the one in memory. None if all weights are equal."""
    from raftdiff.pipelines.pipeline_utils import get_denoiser

    try:
        merged, read = (get_denoiser(one).state_dict() for one in (pipeline, load_model(written)))
    except WeightsError as error:
        return str(error)
    differing = [name for name in merged if name not in read or not torch.equal(merged[name], read[name])]
    return f"its {differing[0]} differs" if differing else None


def push_to_hub(folder: Path, repo: str, *, private: bool = False, files: Sequence[Path] = ()) -> str:
    """Upload a folder and additional files to a repository on the Hugging Face hub, and return its URL.

    The repository is created if it does not exist. The token comes from the environment or from `hf auth login`.

    Raises:
        StorageError: the hub cannot be reached, or refuses the upload.
    """
    with TemporaryDirectory() as scratch:
        staging = Path(scratch)
        # The manifest has a hash of the card, which changes below.
        shutil.copytree(folder, staging, dirs_exist_ok=True, ignore=shutil.ignore_patterns(MANIFEST))
        for file in files:
            shutil.copy(file, staging)
        card = staging / MODEL_CARD_FILE
        if card.exists():
            card.write_text(card.read_text(encoding="utf-8").replace(PATH_PLACEHOLDER, repo), encoding="utf-8")
        api = HfApi()
        try:
            address = api.create_repo(repo, private=private or None, exist_ok=True)
            api.upload_folder(repo_id=repo, folder_path=staging, commit_message="Upload a LoRA trained with raftdiff")
        except Exception as error:  # the hub, its client and the network each have their own errors
            raise StorageError(
                f"cannot upload to {repo!r}: {' '.join(str(error).split())[:300]}; check the network, unset "
                "HF_HUB_OFFLINE, log in with `hf auth login` (or HF_TOKEN) and a token that may write there, then run "
                f"the same command again. The files are in {folder}"
            ) from error
    return str(address)
