"""Export the LoRA of a run for other programs, in another precision, merged into its model, or to the Hub."""

from __future__ import annotations

import copy
import gc
import json
import logging
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import torch
from huggingface_hub import HfApi
from safetensors.torch import load_file

from raftdiff.config.loading import validate_settings
from raftdiff.config.paths import expand_path
from raftdiff.config.schema import BaseConfig, Dtype, ModelConfig, RunConfig
from raftdiff.core.commands import format_command
from raftdiff.core.errors import ConfigError, ExportMismatchError, StorageError, WeightsError
from raftdiff.core.layout import RunPaths
from raftdiff.core.policy import LoraFormat
from raftdiff.core.types import JsonObject
from raftdiff.loop.folder.migration import has_private_entries, read_lora_meta
from raftdiff.pipelines.lora.files import build_header, read_header
from raftdiff.reporting.model_card import (
    MODEL_CARD_FILE,
    PREVIEW_FILE,
    format_mismatch_warning,
    format_skipped_layers,
    format_unverified_warning,
)
from raftdiff.reporting.public_names import hide_local_paths, hide_model_sources
from raftdiff.reporting.sidecars import write_sidecars
from raftdiff.reporting.usage import PATH_PLACEHOLDER
from raftdiff.runtime.devices.precision import DTYPES
from raftdiff.runtime.devices.torch_state import default_torch_state
from raftdiff.runtime.network.hub_kernels import block_hub_kernels
from raftdiff.runtime.processes.import_warnings import suppress_import_warnings
from raftdiff.storage.file_errors import wrap_os_errors
from raftdiff.storage.files import write_file
from raftdiff.storage.manifests import MANIFEST, is_intact, publish_folder, read_meta
from raftdiff.storage.safetensors_files import publish_safetensors, sort_header, write_safetensors

from .export_source import BASE_ENTRIES, VERIFICATION_KEYS, ExportSource, MixExport, RunExport, open_export_source
from .lora_source import check_mix, check_sources, check_strengths, find_source
from .runs import RunLike
from .saved_run import SavedRun, find_saved_run, open_run

if TYPE_CHECKING:
    from raftdiff.pipelines.policy import PipelinePolicy

logger = logging.getLogger(__name__)

MAX_SHARD_SIZE = "50GB"  # ComfyUI reads no shards, and diffusers' default of 10 GB would split SDXL's UNet in fp32
MODULAR_INDEX = "modular_model_index.json"
CONFIG_ENTRY = "lora_adapter_metadata"  # diffusers' name, whose import would take longer than a scaled copy


class _ExportOptions(BaseConfig):
    format: LoraFormat = "diffusers"
    dtype: Dtype


@suppress_import_warnings()
@block_hub_kernels()
@default_torch_state()
def export_lora(
    run: RunLike | Sequence[RunLike],
    *,
    format: LoraFormat = "diffusers",
    dtype: Dtype = "fp32",
    output: str | Path | None = None,
    round: int | None = None,
    strength: float | Sequence[float] = 1.0,
    model: str | Path | None = None,
    pipeline: object = None,
) -> Path:
    """Convert the LoRA of a finished run, or mix several LoRAs into one, like `raftdiff export`.

    The export is reloaded to verify it, and a warning is logged if it differs from the trained LoRA. If only the
    strength changes, the run's verified file is scaled, and no model is loaded.

    Args:
        run: the run folder, the folder of a round in it, or its configuration. Or a list of runs and LoRA files to mix.
        format: `diffusers` for a folder with a model card, or `kohya` for a single file for ComfyUI and the web UIs,
            with a .png and a .json for LoRA browsers beside it.
        dtype: precision of the weights: `fp32`, `bf16` or `fp16`.
        output: the folder or file to write. Defaults to one in the run folder, or for a mix in `runs/mixes`.
        round: the round whose LoRA to use, from 1. Defaults to the one that the run exports.
        strength: the factor that multiplies the LoRA's update; 0 is the base model. For a mix, one for each LoRA.
        model: another checkpoint to use the LoRA on, such as a distilled one or a fine-tune.
        pipeline: the run's loaded base model, or a pair of a language model and its tokenizer. It is left unchanged.

    Returns:
        The exported folder or file. With the default arguments there is nothing to convert, and this is the run's own
        `lora` folder, or that of the round.

    Raises:
        ConfigError: the model family does not support the format, or `output` exists and is not an earlier export.
        DataError: the folder is not a run.
        WeightsError: a LoRA is missing or corrupt, or those of a mix are DoRAs or have different base models.

    Examples:
        >>> print(raftdiff.export_lora("runs/demo", format="kohya", dtype="fp16"))
        runs/demo/demo-kohya.safetensors
    """
    validate_settings(_ExportOptions, {"format": format, "dtype": dtype}, where="export")
    if isinstance(run, RunLike) and (format, dtype, output, strength) == ("diffusers", "fp32", None, 1):
        return find_saved_run(run, round).find_lora()
    options: dict[str, Any] = {"round": round, "strength": strength, "model": model}
    if isinstance(run, RunLike) and pipeline is None and is_scaled_copy(run, format=format, dtype=dtype, **options):
        export = RunExport(find_saved_run(run, round), *check_strengths([strength]))
        target = expand_path(output or export.name_target(format, dtype))
        _write_scaled_copy(export, target)
        return target
    with open_export_source(run, pipeline=pipeline, **options) as source:
        target = expand_path(output or source.name_target(format, dtype))
        write = _write_kohya_file if format == "kohya" else _write_lora_folder
        write(source, target, dtype)
    return target


def is_scaled_copy(
    run: RunLike, *, format: LoraFormat, dtype: Dtype, round: int | None, strength: float, model: str | Path | None
) -> bool:
    """Return whether `export_lora` only scales the run's file for these arguments, and so loads no model."""
    is_same_format = format == "diffusers" and dtype == "fp32" and model is None
    if strength == 1 or not is_same_format:
        return False
    saved = find_saved_run(run, round)
    # Multiplying B is not enough for a DoRA, and a file that is not verified gets another try.
    return saved.config.adapter.method == "lora" and read_lora_meta(saved.find_lora()).keys().isdisjoint(
        VERIFICATION_KEYS
    )


def _write_scaled_copy(export: RunExport, target: Path) -> None:
    """Copy the files of a LoRA with B and its bias scaled, and with a new header and model card."""
    _check_output_folder(target)
    meta = export.build_meta()
    with publish_folder(target, meta=meta) as staging:
        for file in export.lora.iterdir():
            if file.suffix == ".safetensors":
                state = load_file(file)
                state |= {key: export.strength * value for key, value in state.items() if ".lora_B." in key}
                kept = {key: value for key, value in read_header(file).items() if key in (*BASE_ENTRIES, CONFIG_ENTRY)}
                write_safetensors(staging / file.name, state, kept | build_header(export.build_provenance()))
                sort_header(staging / file.name)
            elif file.is_file() and file.name not in (MANIFEST, MODEL_CARD_FILE, PREVIEW_FILE):
                shutil.copyfile(file, staging / file.name)
        hide_model_sources(staging)
        export.write_card(staging, meta)


def convert_for_comfyui(run: RunLike, output: Path, *, round: int | None = None) -> None:
    """Write the file for ComfyUI that a run would write for one of its rounds.

    Unlike `export_lora`, this loads no weights of the model, and so does not verify the file.

    Args:
        run: the run folder, or its configuration. With a `round`, the run may be unfinished.
        output: the safetensors file to write.
        round: one of `RunPaths.list_saved_rounds`. Defaults to the one that the run exports.

    Raises:
        ConfigError: the model family has no kohya format, or the run trains a DoRA or all weights.
        ResumeError: the run has not finished that round.
        WeightsError: the LoRA is missing or corrupt, or the configuration of the model cannot be read.
    """
    with open_run(run, round=round) as saved:
        export = RunExport(saved, 1.0)
    config = saved.config
    if config.adapter.method == "dora":
        command = format_command(
            "raftdiff", "export", config.folder, "--round", read_meta(export.lora)["round"], "--format", "kohya"
        )
        raise ConfigError(f"a DoRA can only be converted with the weights of its model: run `{command}`")
    _convert_without_weights(export, output)


def convert_mix_for_comfyui(loras: Sequence[Path], strengths: Sequence[float], model: ModelConfig, output: Path) -> str:
    """Write a mix of LoRAs for a model like `convert_for_comfyui`, and return a name for it.

    Raises:
        ConfigError: the model family has no kohya format.
        WeightsError: a LoRA is missing or corrupt, or they cannot be mixed.
    """
    sources = [find_source(lora) for lora in loras]
    check_sources(sources)
    saved = SavedRun(config=RunConfig(model=model), is_other_model=True)
    with TemporaryDirectory() as scratch:
        export = MixExport(sources, check_mix(strengths, len(sources)), saved, Path(scratch))
        _convert_without_weights(export, output)
    return export.name


def _convert_without_weights(source: ExportSource, output: Path) -> None:
    from raftdiff.pipelines.diffusion.loading import build_meta_pipeline
    from raftdiff.pipelines.lora.kohya import COMFYUI_DTYPE, save_kohya

    pipeline = build_meta_pipeline(source.saved.config.model)
    state = source.read_weights(pipeline)
    header = source.read_base_entries() | build_header(source.build_provenance() | source.build_modelspec())
    with publish_safetensors(output) as staged:
        skipped_layers = save_kohya(staged, pipeline, state, header, COMFYUI_DTYPE)
    if skipped_layers:
        logger.warning(format_skipped_layers(output, skipped_layers))


def _write_kohya_file(source: ExportSource, target: Path, dtype: Dtype) -> None:
    """Write a LoRA as one file, with its preview and triggers beside it."""
    if target.suffix != ".safetensors":
        raise ConfigError(f"output {target}: kohya is a single file; give a name that ends in .safetensors")
    config = source.saved.config
    paths = RunPaths(target.resolve().parent)
    is_own_lora = source.strength == 1 and [file.resolve() for file in source.files] == [paths.lora]
    if paths.has_run and target.resolve() == paths.comfyui_lora and not is_own_lora:
        raise ConfigError(f"output {target} is the file of the run's own LoRA; give another name")
    if any(target.resolve() == file.resolve() for file in source.files):
        raise ConfigError(f"output {target} is one of the LoRAs to mix; give another name")
    policy = _load_policy(source)
    metadata = source.build_provenance() | source.build_modelspec()
    with TemporaryDirectory() as scratch, wrap_os_errors(Path(scratch)):
        file = Path(scratch) / target.name
        export = partial(policy.export, file, metadata, format="kohya", dtype=dtype)
        if outcome := _export_and_verify(export, config, target):  # a single file has no manifest
            write_safetensors(file, load_file(file, backend="pread"), read_header(file) | build_header(outcome))
        sort_header(file)
        write_file(target, file.read_bytes())
    write_sidecars(target, config, source.find_findings().pictures.samples)
    if config.adapter.method == "dora":
        logger.warning(
            "%s is a DoRA for ComfyUI, and other programs apply its magnitudes differently: use %s in diffusers, "
            "and --merged elsewhere",
            target,
            *source.files,
        )


def _write_lora_folder(source: ExportSource, target: Path, dtype: Dtype) -> None:
    """Write a LoRA with its model card."""
    _check_output_folder(target)
    policy = _load_policy(source)
    meta = source.build_meta()
    with publish_folder(target, meta=meta) as staging:
        export = partial(policy.export, staging, source.build_provenance(), dtype=dtype)
        meta |= _export_and_verify(export, source.saved.config, target)
        for file in staging.glob("*.safetensors"):
            sort_header(file)
        source.write_card(staging, meta, policy.load_snippet(PATH_PLACEHOLDER))


def _export_and_verify(export: Callable[[], str | None], config: RunConfig, target: Path) -> JsonObject:
    """Write a LoRA, and keep it with a warning if it is not verified. Returns the entries for its manifest."""
    try:
        reason = export()
    except ExportMismatchError as error:
        logger.warning(format_mismatch_warning(target, error.difference))
        return {"mismatch": hide_local_paths(error.difference, config)}
    if reason is None:
        return {}
    logger.warning(format_unverified_warning(target, reason))
    return {"unverified": reason}


def _load_policy(source: ExportSource) -> PipelinePolicy:
    """Load the model with a LoRA. Another base model is only worth a warning, because the LoRA stays the same."""
    from raftdiff.assembly.build import build_policy
    from raftdiff.assembly.devices import can_offload, get_default_device
    from raftdiff.pipelines.lora.lora import Lora
    from raftdiff.planning.planner import offload_if_needed

    saved = source.saved
    config = saved.config
    # This machine may have neither the run's kernels nor its training adapter.
    model = config.model.model_copy(update={"attention": "sdpa", "training_adapter": None, "compile": False})
    if saved.pipeline is None and can_offload(config):
        model = offload_if_needed(model)
    pipeline = saved.load_model(model, get_default_device())
    lora = source.find_weights(pipeline)
    adapter = config.adapter.model_copy(update={"init_from": str(lora), "rank": None, "targets": None})
    policy = build_policy(config.model_copy(update={"adapter": adapter, "model": model}), pipeline)
    assert isinstance(policy.adapter, Lora)
    with policy.adapter.disabled():
        if mismatch := saved.find_mismatch(policy.pipeline):
            logger.warning("%s; the LoRA is exported, but gives other results on this model", mismatch)
    if source.strength != 1:
        policy.adapter.load_weights(source.read_weights(policy.pipeline))
    return policy


@suppress_import_warnings()
@block_hub_kernels()
@default_torch_state()
def export_merged(
    run: RunLike | Sequence[RunLike],
    *,
    dtype: Dtype = "fp32",
    output: str | Path | None = None,
    round: int | None = None,
    strength: float | Sequence[float] = 1.0,
    model: str | Path | None = None,
    pipeline: object = None,
) -> Path:
    """Save the whole model of a finished run with its LoRA merged into the weights, like `raftdiff export --merged`.

    The export is reloaded to verify it, and a warning is logged if its weights differ.

    Args:
        run: the run folder, the folder of a round in it, or its configuration. Or a list of runs and LoRA files to mix.
        dtype: precision of the weights: `fp32`, `bf16` or `fp16`.
        output: the folder to write. Defaults to `merged` in the run folder.
        round: the round whose LoRA to use, from 1. Defaults to the one that the run exports.
        strength: the factor that multiplies the LoRA's update; 0 is the base model. For a mix, one for each LoRA.
        model: another checkpoint to use the LoRA on, such as a distilled one or a fine-tune.
        pipeline: the run's loaded base model, or a pair of a language model and its tokenizer. It is copied.

    Returns:
        A folder that diffusers or transformers loads with `from_pretrained`, without peft. Ollama and llama.cpp's
        converter read that of a language model too.

    Raises:
        ConfigError: the run is a full fine-tune, or `output` exists and is not an earlier export.
        DataError: the folder is not a run.
        WeightsError: the run's LoRA is missing or corrupt, or the model is not the one that it was trained on.

    Examples:
        >>> from diffusers import DiffusionPipeline
        >>> folder = raftdiff.export_merged("runs/demo", output="my-model")
        >>> pipe = DiffusionPipeline.from_pretrained(folder)
    """
    from raftdiff.assembly.triggers import TRIGGERS_FILE, combine_triggers, read_base_triggers

    validate_settings(_ExportOptions, {"dtype": dtype}, where="export")
    with open_export_source(run, round=round, strength=strength, model=model, pipeline=pipeline) as source:
        config = source.saved.config
        target = expand_path(output or source.name_target("merged", dtype))
        _check_output_folder(target)
        merged = _merge_lora(source, dtype)
    meta = source.build_meta()
    with publish_folder(target, meta=meta) as staging:
        if config.model.modality == "image":
            _save_diffusion_pipeline(merged, staging, target)
            if triggers := combine_triggers([config.triggers, read_base_triggers(config.model)]):
                (staging / TRIGGERS_FILE).write_text(json.dumps(triggers), encoding="utf-8")
        else:
            merged.save_pretrained(staging, revision=config.model.revision)
        hide_model_sources(staging)
        saved_model = ModelConfig(modality=config.model.modality, path=str(staging), dtype=dtype)
        if difference := _compare_with_saved(merged, saved_model):
            meta["mismatch"] = hide_local_paths(difference, config)
    if difference:
        logger.warning(format_mismatch_warning(target, difference))
    return target


def _merge_lora(source: ExportSource, dtype: Dtype) -> Any:
    """Return the run's model with its LoRA merged, and only then rounded to `dtype`.

    Rounding the base model first would lose much of a small update, because the sums round back to the same values.
    """
    from raftdiff.pipelines.lora.apply import load_lora
    from raftdiff.runtime.devices.memory import list_modules

    saved = source.saved
    strength = source.strength
    pipeline = _load_for_merging(saved, dtype)
    lora = source.find_weights(pipeline)
    if not _is_more_precise(saved, dtype):  # merging in fp32 would take twice the memory for the same result
        load_lora(pipeline, str(lora), strength)
        return pipeline

    # The libraries keep some layers in fp32, so the loaded model tells the dtype of each tensor.
    dtypes = [{name: tensor.dtype for name, tensor in module.state_dict().items()} for module in list_modules(pipeline)]
    del pipeline
    gc.collect()
    pipeline = _load_for_merging(saved, "fp32", verify=False)
    load_lora(pipeline, str(lora), strength)
    for module, tensor_dtypes in zip(list_modules(pipeline), dtypes, strict=True):
        for name, tensor in module.state_dict(keep_vars=True).items():
            tensor.data = tensor.data.to(tensor_dtypes.get(name, DTYPES[dtype]))  # a LoRA can add biases
    return pipeline


def _is_more_precise(saved: SavedRun, dtype: Dtype) -> bool:
    """Return whether the weights of the base model have digits that `dtype` lacks."""
    from raftdiff.pipelines.pipeline_utils import get_denoiser
    from raftdiff.pipelines.stored_dtype import list_stored_dtypes

    if saved.pipeline is None:
        base_dtypes = list_stored_dtypes(saved.config.model)
    else:
        base_dtypes = {get_denoiser(saved.pipeline).dtype}
    return any(torch.finfo(base_dtype).eps < torch.finfo(DTYPES[dtype]).eps for base_dtype in base_dtypes)


def _load_for_merging(saved: SavedRun, dtype: Dtype, *, verify: bool = True) -> Any:
    """Return the base model on the CPU in `dtype`, with the scheduler of the run."""
    from raftdiff.pipelines.diffusion.configuration import configure_pipeline
    from raftdiff.pipelines.diffusion.label_pipelines import add_prompt_interface
    from raftdiff.pipelines.diffusion.loading.scheduler import configure_scheduler
    from raftdiff.pipelines.state import restore_pipeline
    from raftdiff.runtime.devices.memory import list_modules

    update = {"dtype": dtype, "quantization": None, "attention": "sdpa", "offload": "none"}
    model = saved.config.model.model_copy(update=update)
    num_steps = saved.config.sampling.num_inference_steps
    pipeline = saved.load_model(model)
    if verify:
        with restore_pipeline(pipeline):
            configured = pipeline
            if model.modality == "image":
                configured = add_prompt_interface(pipeline)
                configure_pipeline(configured, model, num_inference_steps=num_steps)
            saved.verify(configured)
    if saved.pipeline is not None:
        pipeline = copy.deepcopy(pipeline)
        for module in list_modules(pipeline):
            module.to("cpu", DTYPES[dtype])
    if model.modality == "image":
        configure_scheduler(pipeline, model, num_steps)
    return pipeline


def _save_diffusion_pipeline(pipeline: Any, folder: Path, destination: Path) -> None:
    """Save a diffusers pipeline so that ComfyUI can read its components too."""
    from diffusers import ModularPipeline
    from transformers import CLIPTextModel

    from raftdiff.pipelines.diffusion.loading.modular import complete_saved_index

    pipeline.save_pretrained(str(folder), max_shard_size=MAX_SHARD_SIZE)
    if isinstance(pipeline, ModularPipeline):
        complete_saved_index(pipeline, folder, destination)
    for name, component in pipeline.components.items():
        if isinstance(component, CLIPTextModel):
            # transformers 5 writes the prefix of published checkpoints only if it has loaded the model with it.
            weights = {f"text_model.{key}": tensor for key, tensor in component.state_dict().items()}
            component.save_pretrained(folder / name, state_dict=weights, save_original_format=False)


def _check_output_folder(target: Path) -> None:
    """Raise ConfigError if writing `target` would replace anything but an earlier export."""
    if not target.exists():
        return
    if not is_intact(target):
        raise ConfigError(f"output {target} exists and is not an export; give a new folder")
    # The LoRA and the checkpoints of a run have valid manifests too.
    resolved = target.resolve()
    for folder in (resolved, resolved.parent):
        paths = RunPaths(folder.parent)
        if paths.has_run and folder in (paths.lora, paths.checkpoints, paths.rounds):
            raise ConfigError(f"output {target} belongs to the run {folder.parent}; give a new folder")


def _compare_with_saved(pipeline: object, saved_model: ModelConfig) -> str | None:
    """Describe how a saved model differs from the one in memory, or return None if all weights are equal."""
    from raftdiff.assembly.build import load_model
    from raftdiff.pipelines.pipeline_utils import get_denoiser

    try:
        saved_weights = get_denoiser(load_model(saved_model)).state_dict()
    except WeightsError as error:
        return str(error)
    for name, weight in get_denoiser(pipeline).state_dict().items():
        if name not in saved_weights or not torch.equal(weight, saved_weights[name]):
            return f"its {name} differs"
    return None


def push_to_hub(folder: str | Path, repo: str, *, private: bool = True, files: Sequence[str | Path] = ()) -> str:
    """Upload an export to the Hugging Face Hub, like `raftdiff export --push-to-hub`.

    The token comes from `HF_TOKEN` or from `hf auth login`.

    Args:
        folder: the `lora` folder of a run, or a folder from `export_lora` or `export_merged`.
        repo: the repository, as `user/name`. It is created if it does not exist.
        private: whether the repository must be private. One that exists is never changed, so False is needed to upload
            to a public one.
        files: additional files to upload, such as a kohya export.

    Returns:
        The URL of the repository.

    Raises:
        ConfigError: `folder` is not a LoRA folder or an export, its LoRA holds the settings of its run, or the
            repository is public and should be private.
        StorageError: the Hub cannot be reached, or rejects the upload.

    Examples:
        >>> raftdiff.push_to_hub("runs/demo/lora", "me/demo-lora")
        'https://huggingface.co/me/demo-lora'
    """
    folder = expand_path(folder)
    if not (folder / MANIFEST).is_file():  # a whole run folder would publish its prompts and samples
        raise ConfigError(f"{folder} is not an exported folder; pass the `lora` folder of a run, or an export")
    if any(has_private_entries(read_header(file)) for file in folder.glob("*.safetensors")):
        raise ConfigError(
            f"the LoRA in {folder} holds settings of its run, with local paths: write one without them with "
            "`raftdiff export RUN --output FOLDER`, and push that"
        )
    with TemporaryDirectory() as scratch:
        staging = Path(scratch)
        # The manifest has a hash of the model card, which changes below.
        shutil.copytree(folder, staging, dirs_exist_ok=True, ignore=shutil.ignore_patterns(MANIFEST))
        for file in files:
            shutil.copy(expand_path(file), staging)
        hide_model_sources(staging)  # exports of 0.9.0 and earlier have them
        _name_repository(staging, folder, repo)
        api = HfApi()
        try:
            url = api.create_repo(repo, private=private, exist_ok=True)
            is_refused = private and not api.repo_info(repo).private
            if not is_refused:
                message = "Upload a LoRA trained with raftdiff"
                api.upload_folder(repo_id=repo, folder_path=staging, commit_message=message)
        except Exception as error:  # the hub, its client and the network each have their own errors
            reason = " ".join(str(error).split())[:300]
            raise StorageError(
                f"cannot upload to {repo!r}: {reason}; check the network, unset "
                "HF_HUB_OFFLINE, log in with `hf auth login` (or HF_TOKEN) and a token that may write there, then run "
                f"the same command again. The files are in {folder}"
            ) from error
    if is_refused:
        raise ConfigError(
            f"{repo} exists and is public, so nothing was uploaded: name another repository, or add --public (in "
            "Python, private=False)"
        )
    return str(url)


def _name_repository(staging: Path, folder: Path, repo: str) -> None:
    """Let the model card, and the index of a modular pipeline, name the repository in place of the folder."""
    for name, old in ((MODEL_CARD_FILE, PATH_PLACEHOLDER), (MODULAR_INDEX, json.dumps(str(folder.resolve()))[1:-1])):
        file = staging / name
        if file.exists():
            file.write_text(file.read_text(encoding="utf-8").replace(old, repo), encoding="utf-8")
