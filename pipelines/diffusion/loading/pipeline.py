"""Load a diffusion pipeline from a folder, a hub id or a single-file checkpoint.

The VAE and the text encoders can be replaced, and LoRAs and textual inversions can be added.
"""

from __future__ import annotations

import importlib.util
import logging
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NoReturn

import diffusers
import torch
import transformers
from diffusers import DiffusionPipeline, ModelMixin, SchedulerMixin
from diffusers.loaders.single_file_utils import is_clip_model_in_single_file
from huggingface_hub.errors import HFValidationError
from huggingface_hub.utils import validate_repo_id
from safetensors.torch import load_file
from transformers import PreTrainedModel

from raftdiff.config.schema import EmbeddingConfig, ModelConfig
from raftdiff.core.commands import format_pip_install
from raftdiff.core.errors import ConfigError, MissingExtraError, RaftdiffError, WeightsError, truncate
from raftdiff.core.policy import Kwargs
from raftdiff.core.registry import model_path
from raftdiff.pipelines.diffusion.families import check_fp16_supported
from raftdiff.pipelines.diffusion.memory_savers import fits_on_device, offload_components
from raftdiff.pipelines.diffusion.modular import wrap_modular
from raftdiff.pipelines.lora.apply import load_lora, read_changes
from raftdiff.pipelines.lora.files import read_shapes
from raftdiff.pipelines.pipeline_utils import (
    get_denoiser,
    get_model_index_entries,
    list_absent_components,
    read_model_index,
)
from raftdiff.pipelines.quantization import (
    UNQUANTIZED,
    build_pipeline_quantization,
    build_quantization_config,
    check_quantization,
    quantize_on_device,
)
from raftdiff.runtime.architectures import describe_architecture
from raftdiff.runtime.devices.mapped_tensors import map_weights
from raftdiff.runtime.devices.precision import DTYPES, resolve_dtype
from raftdiff.runtime.devices.xformers_setup import prepare_xformers
from raftdiff.runtime.network.downloads import MODEL_INDEX_NAMES, check_download

from .modular import BLOCKS_KEY, SOURCE_KEY, load_modular_components, open_modular
from .scheduler import build_scheduler, load_component
from .single_file import (
    PICKLE_SUFFIXES,
    TEXT_ENCODER_PREFIXES,
    WEIGHT_SCALE_SUFFIXES,
    apply_schedule_markers,
    infer_config_repo,
    is_single_file,
    list_bundled_models,
    load_single_file_model,
    warn_unused,
)
from .text_encoder_files import find_bundled_text_encoders, read_text_encoder

logger = logging.getLogger(__name__)

LM_HEADS = ("lm_head.weight", "output.weight")  # of a language model that serves as an encoder; the second is GGUF's


@dataclass(frozen=True)
class PipelineSource:
    """What a pipeline consists of, and where its files are."""

    model: ModelConfig
    config_path: str
    """The result of `resolve_config_path`."""
    index: Kwargs
    """Maps each component to [library, class name, ...]."""

    @property
    def path(self) -> str:
        """The folder, hub id or single file that has the weights."""
        return model_path(self.model.path, "pipeline")

    @property
    def denoiser_name(self) -> str:
        """The name of the component that denoises."""
        return "unet" if "unet" in self.index else "transformer"

    def locate(self, name: str) -> Kwargs:
        """Find the files of a component. Those of a modular pipeline may be in another repository.

        Returns:
            The arguments `pretrained_model_name_or_path`, `subfolder` and `revision` of `from_pretrained`.
        """
        path, revision = self.config_path, self.model.revision
        match self.index.get(name):
            case [_, _, dict(spec)]:
                repo = spec.get(SOURCE_KEY) or spec.get("repo")  # its name in early versions of diffusers
                subfolder = spec.get("subfolder") or ""
                if subfolder and (Path(path) / subfolder).is_dir():  # the folder has been moved or downloaded
                    repo = path
                revision = revision if repo == path and revision else spec.get("revision")
                return {SOURCE_KEY: repo, "subfolder": subfolder, "revision": revision}
        return {SOURCE_KEY: path, "subfolder": name, "revision": revision}

    def read_config(self, name: str) -> Kwargs:
        """Read the config.json of any component."""
        location = self.locate(name)
        # Any model class will do, except AutoModel: once it has loaded from a pipeline, it reads model_index.json.
        return load_component(partial(diffusers.AutoencoderKL.load_config, **location), location["subfolder"])

    def get_diffusers_class(self, name: str) -> type[ModelMixin]:
        """Return the class of a component that is from diffusers."""
        _, class_name = get_model_index_entries(self.index)[name]
        return getattr(diffusers, class_name)

    def get_text_encoder_classes(self, *, skipped: Collection[str] = ()) -> dict[str, type[PreTrainedModel]]:
        """Return the classes of the text encoders by component name, if they are from transformers."""
        classes = {}
        for name, (library, class_name) in get_model_index_entries(self.index, "text_encoder").items():
            if name not in skipped and _is_transformers_class(library, class_name):
                classes[name] = getattr(transformers, class_name)
        return classes


def load_pipeline(model: ModelConfig, device: str = "cpu") -> DiffusionPipeline:
    """Load a pipeline onto its device, merge `model.loras` into its weights, and add `model.embeddings`.

    The settings for sampling, memory and speed are applied later, by `configure_pipeline`.

    Args:
        model: the model settings.
        device: the device to use if `model.device` is `auto`.

    Returns:
        The pipeline. With `model.offload: components`, only its denoiser is moved to the device. `auto` offloads
        the other components if they do not fit beside it.

    Raises:
        WeightsError: a file or folder is missing, incomplete, not in safetensors, or made for another model.
        ConfigError: a setting such as `model.quantization` does not fit the model or the device.
        MissingExtraError: a package that the settings need is not installed.
    """
    path = model_path(model.path, "pipeline")
    if model.device != "auto":
        device = model.device
    check_quantization(model, device)
    dtype = DTYPES[resolve_dtype(model.dtype, device)]
    if model.attention == "xformers":
        prepare_xformers(torch.device(device), dtype)
    config_path = resolve_config_path(model)
    _check_extra_weights(model)
    if dtype == torch.float16 and (pipeline_class := get_pipeline_class(model)):
        check_fp16_supported(pipeline_class.__name__)
    try:
        if is_single_file(path):
            source = _open_source(model)
        else:  # a failure is blamed on model.path, below
            source = PipelineSource(model, config_path, read_model_index(path, model.revision))
        with quantize_on_device(model, device):
            pipeline = _load_components(source, device, dtype)
    except RaftdiffError:
        raise
    except Exception as error:  # the hub, safetensors, diffusers and transformers raise different types
        _raise_load_error(error, model, path, config_path)

    denoiser = get_denoiser(pipeline)
    is_open = model.offload == "auto" and model.quantization in UNQUANTIZED and denoiser is not None
    must_offload = is_open and not fits_on_device(pipeline, torch.device(device))
    if must_offload or (model.offload == "components" and denoiser is not None):
        denoiser.to(device)  # the other components may not fit beside it; `configure_pipeline` offloads them
    else:
        pipeline = pipeline.to(device)
    for lora in model.loras:
        load_lora(pipeline, lora.path, lora.weight)
    for embedding in model.embeddings:
        _load_textual_inversion(pipeline, embedding)
    if must_offload:
        offload_components(pipeline, torch.device(device))
    return pipeline


def _load_components(source: PipelineSource, device: str, dtype: torch.dtype) -> DiffusionPipeline:
    """Load all components, each from its replacement, the single file or its folder, and return their pipeline."""
    model, path, config_path = source.model, source.path, source.config_path
    modular = open_modular(config_path, source.index) if BLOCKS_KEY in source.index else None
    components = _load_replacements(source, device, dtype)
    if is_single_file(path):
        components |= _load_bundled_components(source, device, dtype, skipped=components.keys())
    quantization = build_pipeline_quantization(model, config_path, device)
    if modular is not None:
        modular.register_components(**components)
        with _show_loading_warnings():
            load_modular_components(modular, model, config_path, dtype, quantization)
        return modular

    components = dict.fromkeys(list_absent_components(source.index)) | components
    options: Kwargs = {"revision": model.revision, "dtype": dtype}
    if is_single_file(path) and _has_own_clip_encoders(source, skipped=components.keys()):
        return _import_pipeline_class(source.index).from_single_file(path, config=config_path, **options, **components)
    options |= {"variant": model.variant, "use_safetensors": True, "trust_remote_code": False}
    if model.offload == "components":
        components |= _load_mapped_text_encoders(source, options, skipped=components.keys())
    with _show_loading_warnings():
        return DiffusionPipeline.from_pretrained(config_path, quantization_config=quantization, **options, **components)


@contextmanager
def _show_loading_warnings() -> Iterator[None]:
    """Context manager in which diffusers names the unused weights of a folder, although the commands silence it."""
    library_logger = logging.getLogger(ModelMixin.__module__)
    level = library_logger.level
    library_logger.setLevel(min(logging.WARNING, library_logger.getEffectiveLevel()))
    try:
        yield
    finally:
        library_logger.setLevel(level)


def _raise_load_error(error: Exception, model: ModelConfig, path: str, config_path: str) -> NoReturn:
    """Translate a library's exception from loading a pipeline to an error that names the remedy."""
    if "trust_remote_code" in str(error):  # the libraries have no exception type for this
        raise WeightsError(
            f"model.path {model.path!r} comes with Python code of its own, which raftdiff does not run; give a "
            "pipeline whose classes are in diffusers and transformers"
        ) from error
    check_download(error, config_path)
    _reject_transformers_model(model, path)
    if is_single_file(path):
        remedy = "give the folder of a pipeline of its family in model.config"
    else:
        remedy = (
            "give `shapes`, a folder saved by diffusers, or a hub id (after an interrupted download, run the command "
            "again)"
        )
    raise WeightsError(f"model.path {model.path!r} cannot be loaded: {truncate(str(error), 300)}; {remedy}") from error


def read_transformers_config(path: str, revision: str | None) -> transformers.PretrainedConfig | None:
    """Return the configuration of the transformers model in a folder or on the Hub, or None if there is none."""
    if Path(path).is_file():
        return None
    try:
        return transformers.AutoConfig.from_pretrained(path, revision=revision, trust_remote_code=False)
    except Exception:  # the hub and transformers raise different types
        return None


def _reject_transformers_model(model: ModelConfig, path: str) -> None:
    """Raise WeightsError if `path` holds a transformers model instead of a pipeline."""
    config = read_transformers_config(path, model.revision)
    if config is None:
        return
    raise WeightsError(
        f"model.path {model.path!r} is {describe_architecture(config)}, but a pipeline of diffusers is needed here; "
        "to align a language model, set model.modality to text"
    )


def get_pipeline_class(model: ModelConfig) -> type | None:
    """Find the class of a pipeline without loading its weights, or return None if it cannot be determined.

    Raises:
        ConfigError: the blocks of a modular pipeline do not fit.
        WeightsError: its index is incomplete.
    """
    try:
        source = _open_source(model)
        if BLOCKS_KEY not in source.index:
            return _import_pipeline_class(source.index)
    except RaftdiffError:  # `load_pipeline` reports the problem
        return None
    return type(open_modular(source.config_path, source.index))


def _import_pipeline_class(model_index: Kwargs) -> type[DiffusionPipeline]:
    """Return the class that a model_index.json names. Raise WeightsError if diffusers cannot import it."""
    name = str(model_index.get("_class_name"))
    try:
        return getattr(diffusers, name)
    except (AttributeError, RuntimeError) as error:
        reason = str(error).splitlines()[-1]
        raise WeightsError(
            f"diffusers {diffusers.__version__} cannot import {truncate(name, 60)}: {truncate(reason, 200)}; "
            "it needs another version of diffusers or torch"
        ) from error


def load_empty_pipeline(model: ModelConfig) -> DiffusionPipeline:
    """Create a pipeline without loading any weights.

    Returns:
        An instance of the pipeline's class with its scheduler, but no models. Unless it is modular, its `__init__`
        has not run.

    Raises:
        WeightsError: model_index.json cannot be read, or its class cannot be imported.
    """
    source = _open_source(model)
    pipeline: DiffusionPipeline
    if BLOCKS_KEY in source.index:
        pipeline = wrap_modular(open_modular(source.config_path, source.index))
    else:
        pipeline = object.__new__(_import_pipeline_class(source.index))
        pipeline.register_to_config()
    if "scheduler" in source.index:  # the blocks of FLUX.3 create their own
        pipeline.scheduler = _load_scheduler(source)
    if model.scheduler:
        pipeline.scheduler = build_scheduler(model.scheduler, pipeline)
    return pipeline


def read_pipeline_configs(model: ModelConfig) -> tuple[Kwargs, Kwargs]:
    """Return the model index of a pipeline, and the configuration of its denoiser. Raises WeightsError on failure."""
    source = _open_source(model)
    return source.index, source.read_config(source.denoiser_name)


def _load_scheduler(source: PipelineSource) -> SchedulerMixin:
    """Load the model's own scheduler, with the noise schedule that a single file records."""
    scheduler_class = source.get_diffusers_class("scheduler")
    location = source.locate("scheduler")
    scheduler = load_component(partial(scheduler_class.from_pretrained, **location), location["subfolder"])
    return apply_schedule_markers(source.path, scheduler) if is_single_file(source.path) else scheduler


def resolve_config_path(model: ModelConfig) -> str:
    """Find the configuration of a pipeline in diffusers' format.

    Returns:
        A folder or hub id. For a single-file checkpoint, this is `model.config` or is inferred from the weights.

    Raises:
        WeightsError: there is no pipeline at `model.path`, or its architecture is unknown.
        ConfigError: `model.config` is set, but `model.path` is not a single file.
    """
    path = model_path(model.path, "pipeline")
    check_model_path(path, "model.path")
    if is_single_file(path):
        return model_path(model.config, "pipeline") if model.config else infer_config_repo(path)
    if Path(path).is_dir() and not any((Path(path) / name).is_file() for name in MODEL_INDEX_NAMES):
        _reject_transformers_model(model, path)
        raise WeightsError(f"{path}: no model_index.json there; give the folder of a saved diffusers pipeline")
    if model.config:
        raise ConfigError(f"model.config is for a single file, and model.path {model.path!r} has its own; remove it")
    return path


def _open_source(model: ModelConfig) -> PipelineSource:
    """Find and read the index of a pipeline. Raise WeightsError on failure."""
    config_path = resolve_config_path(model)
    try:
        return PipelineSource(model, config_path, read_model_index(config_path, model.revision))
    except Exception as error:  # the hub and diffusers raise different types
        is_inferred = is_single_file(model.path) and not model.config
        hint = "; or give a pipeline of its family in model.config" if is_inferred else ""
        check_download(error, config_path, hint)
        if is_inferred:
            raise WeightsError(
                f"model.path {model.path!r} has the architecture of {config_path}, whose configuration is not on this "
                "machine and cannot be downloaded: give the folder of a pipeline of this family in model.config"
            ) from error
        raise WeightsError(
            f"the configuration of the pipeline {config_path!r} cannot be read: {truncate(str(error), 200)}; download "
            "the model first"
        ) from error


def _is_transformers_class(library: str, class_name: str) -> bool:
    """Return False for text encoders that diffusers defines. That of PRX is added to transformers on import."""
    return library == "transformers" and class_name in transformers.__all__


def _load_replacements(source: PipelineSource, device: str, dtype: torch.dtype) -> Kwargs:
    """Load `model.vae` and `model.text_encoders`, by component name."""
    components = {}
    if path := source.model.vae:
        with _blame(f"model.vae {path!r}", path):
            components["vae"] = _load_vae(source, path, dtype)
    for name, path in source.model.text_encoders.items():
        setting = f"model.text_encoders.{name} {path!r}"
        with _blame(setting, path):
            components[name] = _load_text_encoder(source, name, path, setting, device=device, dtype=dtype)
    return components


@contextmanager
def _blame(setting: str, path: str) -> Iterator[None]:
    """Context manager that turns the exception of a library into a WeightsError about one setting and its path."""
    try:
        yield
    except RaftdiffError:
        raise
    except Exception as error:  # the hub, safetensors, diffusers and transformers raise different types
        check_download(error, path)
        reason = truncate(str(error), 300)
        raise WeightsError(f"{setting} cannot be loaded: {reason}; give one of this model's family") from error


def _load_bundled_components(
    source: PipelineSource, device: str, dtype: torch.dtype, *, skipped: Collection[str]
) -> Kwargs:
    """Load what the single file `model.path` holds, by component name, except the CLIP encoders of SD and SDXL."""
    path = source.path
    components = {}
    if "scheduler" in source.index:
        components["scheduler"] = _load_scheduler(source)
    if Path(path).suffix == ".gguf":
        quantization = diffusers.GGUFQuantizationConfig(compute_dtype=dtype)
    else:
        quantization = build_quantization_config(source.model, device, diffusers)
    for name in (source.denoiser_name, *list_bundled_models(path)):
        if name not in skipped:
            components[name] = load_single_file_model(
                path,
                source.get_diffusers_class(name),
                "model.path",
                name=name,
                location=source.locate(name),
                dtype=dtype,
                quantization=quantization if name == source.denoiser_name else None,
            )

    setting = f"model.path {path!r}"
    encoder_classes = source.get_text_encoder_classes()
    prefixes = find_bundled_text_encoders(path, encoder_classes)
    for name, prefix in prefixes.items():
        if name not in skipped:
            components[name] = _load_text_encoder(
                source, name, path, setting, device=device, dtype=dtype, prefix=prefix
            )
    loaded = {*skipped, *components}
    if encoder_classes.keys() - loaded and not _has_own_clip_encoders(source, skipped=loaded):
        used_prefixes = tuple(prefix.removesuffix("transformer.") for prefix in prefixes.values())
        names = [name for name in read_shapes(Path(path)) if name.startswith(TEXT_ENCODER_PREFIXES)]
        advice = f"the text encoders come from {source.config_path}, unless you give others in model.text_encoders"
        warn_unused([name for name in names if not name.startswith(used_prefixes)], setting, advice)
    return components


def _has_own_clip_encoders(source: PipelineSource, *, skipped: Collection[str]) -> bool:
    """Return whether a file is a whole checkpoint of SD or SDXL, whose text encoders only diffusers can convert."""
    if "unet" not in source.index or "vae" not in list_bundled_models(source.path):
        return False
    meta_tensors = read_shapes(Path(source.path))
    classes = source.get_text_encoder_classes(skipped=skipped).values()
    if not all(is_clip_model_in_single_file(encoder_class, meta_tensors) for encoder_class in classes):
        return False
    is_scaled = any(
        name.startswith(TEXT_ENCODER_PREFIXES) and name.endswith(WEIGHT_SCALE_SUFFIXES) for name in meta_tensors
    )
    if classes and is_scaled:
        raise WeightsError(
            f"model.path {source.path!r} has CLIP text encoders in scaled fp8, whose scales diffusers would drop; give "
            "them as separate files in model.text_encoders"
        )
    return True


def _load_vae(source: PipelineSource, path: str, dtype: torch.dtype) -> ModelMixin:
    """Load `model.vae`. Raise ConfigError if its number of latent channels differs from that of the original VAE."""
    original_config = source.read_config("vae")
    if is_single_file(path):
        vae_class = getattr(diffusers, original_config["_class_name"])
        vae = load_single_file_model(
            path, vae_class, "model.vae", name="vae", location=source.locate("vae"), dtype=dtype
        )
    else:
        subfolder = "vae" if (Path(path) / "vae").is_dir() else None
        with _show_loading_warnings():
            vae = diffusers.AutoModel.from_pretrained(path, subfolder=subfolder, dtype=dtype, use_safetensors=True)
    channels = vae.config.get("latent_channels")
    expected_channels = original_config.get("latent_channels")
    if channels != expected_channels:
        raise ConfigError(
            f"model.vae {path!r} has {channels} latent channels, but this model needs {expected_channels}; give a "
            "VAE of its family"
        )
    return vae


def _load_mapped_text_encoders(source: PipelineSource, options: Kwargs, *, skipped: Collection[str]) -> Kwargs:
    """Load the pipeline's own text encoders into mapped files, so that at most one that is cast is in RAM at a time."""
    encoders = {}
    for name, encoder_class in source.get_text_encoder_classes(skipped=skipped).items():
        try:
            encoders[name] = encoder_class.from_pretrained(source.config_path, subfolder=name, **options)
        except OSError:  # diffusers loads a component that lacks `model.variant`, and reports other problems
            continue
        map_weights(encoders[name])
    return encoders


def _load_text_encoder(
    source: PipelineSource, name: str, path: str, setting: str, *, device: str, dtype: torch.dtype, prefix: str = ""
) -> PreTrainedModel:
    """Load a text encoder from a folder, or from the tensors with a prefix in a file. The tokenizer is not replaced.

    Raises:
        ConfigError: the pipeline has no text encoder of this name, or one with another hidden size.
        WeightsError: some weights are missing.
    """
    encoder_classes = source.get_text_encoder_classes()
    if name not in encoder_classes:
        available = " and ".join(encoder_classes)
        raise ConfigError(f"model.text_encoders: there is no {name!r} in this model, only {available}")
    encoder_class = encoder_classes[name]
    original_config = encoder_class.config_class.from_pretrained(**source.locate(name))

    options: Kwargs = {"dtype": dtype, "use_safetensors": True, "output_loading_info": True}
    is_offloaded = source.model.offload == "components"
    if not is_offloaded and not encoder_class.__name__.startswith("CLIP"):  # as in `build_pipeline_quantization`
        options["quantization_config"] = build_quantization_config(source.model, device, transformers)
    if is_single_file(path):
        state_dict = read_text_encoder(path, encoder_class, original_config, prefix=prefix, dtype=dtype, source=setting)
        encoder, info = encoder_class.from_pretrained(None, config=original_config, state_dict=state_dict, **options)
    else:
        subfolder = name if (Path(path) / name).is_dir() else ""
        encoder, info = encoder_class.from_pretrained(path, subfolder=subfolder, **options)

    # llama.cpp keeps the vision tower in a second file, and text prompts do not pass through it.
    vision_weights = {key for key in info["missing_keys"] if "visual." in key and Path(path).suffix == ".gguf"}
    if vision_weights:
        logger.warning("%s has no vision tower, so it encodes text, but no images", setting)
    missing = sorted(set(info["missing_keys"]) - vision_weights)
    if missing:
        raise WeightsError(
            f"{setting} is not a complete {encoder_class.__name__}: it lacks {len(missing)} weights, such as "
            f"{missing[0]}; give a text encoder of this model family"
        )
    width, expected_width = (config.get_text_config().hidden_size for config in (encoder.config, original_config))
    if width != expected_width:
        raise ConfigError(
            f"{setting} has hidden size {width}, but this model needs "
            f"{expected_width}; give a text encoder of its family"
        )
    advice = f"{encoder_class.__name__} has no such weights, so check that it is a text encoder of this model family"
    warn_unused([key for key in info["unexpected_keys"] if not key.endswith(LM_HEADS)], setting, advice)
    if is_offloaded:
        map_weights(encoder)
    return encoder


# -- paths -------------------------------------------------------------------------------------------------------------


def check_weights_file(path: str, setting: str) -> None:
    """Check that a weights file exists, and that its format can be loaded without running code.

    Raises:
        WeightsError: the file is a pickle, or does not exist.
        MissingExtraError: it is a GGUF file, and gguf is not installed.
    """
    if Path(path).suffix in PICKLE_SUFFIXES:
        raise WeightsError(
            f"{setting} {path!r} is a pickle, which can run any code when it loads; convert it once: `python -c "
            f"\"import torch, safetensors.torch as s; w = torch.load('{path}', 'cpu', weights_only=True); s.save_file("
            "{k: v.clone() for k, v in w.get('state_dict', w).items() if torch.is_tensor(v)}, "
            f"'{Path(path).with_suffix('.safetensors')}')\"`"
        )
    if not Path(path).is_file():
        raise WeightsError(f"{setting} {path!r}: there is no such file")
    if Path(path).suffix == ".gguf" and importlib.util.find_spec("gguf") is None:
        raise MissingExtraError(f"{setting} {path!r} needs gguf; {format_pip_install('raftdiff[gguf]')}")


def check_model_path(path: str, setting: str) -> None:
    """Check that a path is a weights file, a folder or a well-formed hub id. The hub is not contacted.

    Raises:
        WeightsError: it is none of these, or it is a pickle.
        MissingExtraError: it is a GGUF file, and gguf is not installed.
    """
    if is_single_file(path):
        check_weights_file(path, setting)
    elif not Path(path).exists():
        try:
            validate_repo_id(path)
        except HFValidationError:
            raise WeightsError(f"{setting} {path!r}: there is no such folder") from None


# -- LoRAs and textual inversions --------------------------------------------------------------------------------------


def _check_extra_weights(model: ModelConfig) -> None:
    """Check the replacement components, textual inversions and LoRAs before the base weights are loaded.

    Raises:
        WeightsError: a file is missing or corrupt, or a LoRA does not fit the model.
    """
    if model.vae:
        check_model_path(model.vae, "model.vae")
    for name, path in model.text_encoders.items():
        check_model_path(path, f"model.text_encoders.{name}")
    for embedding in model.embeddings:
        check_weights_file(embedding.path, "model.embeddings")
        try:
            read_shapes(Path(embedding.path))
        except WeightsError as error:
            raise WeightsError(f"model.embeddings: {error}") from error
    if not model.loras:
        return
    pipeline = build_meta_pipeline(model)
    for lora in model.loras:
        read_changes(pipeline, Path(lora.path))


def build_meta_pipeline(model: ModelConfig) -> DiffusionPipeline:
    """Build a pipeline that has layers but no weights, to check whether a LoRA fits it.

    Returns:
        The result of `load_empty_pipeline`, with the models of `build_empty_components`.

    Raises:
        WeightsError: one of these functions fails.
    """
    pipeline = load_empty_pipeline(model)
    for name, component in build_empty_components(model).items():
        setattr(pipeline, name, component)
    return pipeline


def build_empty_components(model: ModelConfig) -> dict[str, torch.nn.Module]:
    """Build the denoiser, the VAE and the text encoders of a pipeline on the `meta` device, by component name.

    Raises:
        WeightsError: model_index.json cannot be read, or a model is from neither diffusers nor transformers.
    """
    source = _open_source(model)
    components = {}
    for name, (library, class_name) in get_model_index_entries(source.index).items():
        if name not in ("unet", "transformer", "vae") and not name.startswith(("text_encoder", "text_conditioner")):
            continue
        if library != "diffusers" and not _is_transformers_class(library, class_name):
            raise WeightsError(
                f"the {name} of {source.config_path!r} is a {class_name}, which cannot be built without weights"
            )
        with torch.device("meta"):
            if library == "diffusers":
                components[name] = diffusers.AutoModel.from_config(source.read_config(name))
            else:
                model_class = getattr(transformers, class_name)
                config = model_class.config_class.from_pretrained(**source.locate(name))
                components[name] = model_class(config)
    return components


def _load_textual_inversion(pipeline: DiffusionPipeline, embedding: EmbeddingConfig) -> None:
    """Add the vectors of a textual inversion to the CLIP text encoders, matched by embedding dimension.

    Raises:
        ConfigError: the pipeline does not support textual inversion, or the token is already in the vocabulary.
        WeightsError: the file is made for other text encoders.
    """
    setting = f"model.embeddings {embedding.path!r}"
    token = embedding.token or Path(embedding.path).stem
    if not hasattr(pipeline, "load_textual_inversion"):  # SD, SDXL, LCM and FLUX.1 have it
        raise ConfigError(f"model.embeddings: {type(pipeline).__name__} does not support them; remove them")
    vectors_by_dim = {tensor.shape[-1]: tensor for tensor in load_file(embedding.path).values()}
    encoders = {}
    for name, component in pipeline.components.items():
        if name.startswith("text_encoder") and type(component).__name__.startswith("CLIP"):  # not the T5 of FLUX.1
            encoders[name] = component
    encoder_dims = [encoder.get_input_embeddings().weight.shape[-1] for encoder in encoders.values()]
    if set(encoder_dims) != set(vectors_by_dim):
        found = " and ".join(str(dim) for dim in vectors_by_dim)
        expected = " and ".join(str(dim) for dim in encoder_dims)
        raise WeightsError(
            f"{setting} has vectors of dimension {found}, but the text encoders of this {type(pipeline).__name__} "
            f"take {expected}; give one for this model family"
        )
    for (name, encoder), dim in zip(encoders.items(), encoder_dims, strict=True):
        tokenizer = getattr(pipeline, name.replace("text_encoder", "tokenizer"))
        if token in tokenizer.get_vocab():
            raise ConfigError(f"{setting}: {token!r} is already in the tokenizer's vocabulary; give another `token`")
        pipeline.load_textual_inversion(vectors_by_dim[dim], token=token, text_encoder=encoder, tokenizer=tokenizer)
