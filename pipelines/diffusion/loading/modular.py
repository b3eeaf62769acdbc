"""Load and save modular pipelines, whose modular_model_index.json gives the location of each component."""

from __future__ import annotations

import json
import logging
import os
from functools import partial
from pathlib import Path
from typing import Any

import diffusers
import torch
import transformers
from diffusers import ComponentSpec, ModularPipeline
from diffusers.guiders import BaseGuidance

from raftdiff.config.schema import ModelConfig
from raftdiff.core.errors import WeightsError, truncate
from raftdiff.core.policy import Kwargs
from raftdiff.pipelines.diffusion.modular import OPTIONAL_COMPONENT_PREFIXES, split_workflow
from raftdiff.runtime.devices.mapped_tensors import map_weights

from .single_file import is_single_file

logger = logging.getLogger(__name__)

BLOCKS_KEY = "_blocks_class_name"
SOURCE_KEY = "pretrained_model_name_or_path"


def open_modular(path: str, model_index: Kwargs) -> ModularPipeline:
    """Create a modular pipeline without loading or downloading any component, and check that it can be aligned.

    Returns:
        The pipeline, with only the components that have no files, such as its guider.

    Raises:
        ConfigError: the blocks do not fit. See `split_workflow`.
        WeightsError: the index names unknown classes, or no folder for a component that the blocks need.
    """
    # diffusers would replace unknown blocks with the default ones.
    for class_name in (str(model_index.get("_class_name")), str(model_index[BLOCKS_KEY])):
        if not hasattr(diffusers, class_name):
            raise WeightsError(
                f"model.path {path!r} needs {truncate(class_name, 60)}, which diffusers {diffusers.__version__} does "
                "not have: upgrade diffusers, or load a pipeline with custom code yourself and pass it to align()"
            )
    pipeline_class = getattr(diffusers, model_index["_class_name"])
    try:
        pipeline = pipeline_class(pretrained_model_name_or_path=path, modular_config_dict=model_index)
    except (AttributeError, ImportError, KeyError, TypeError, ValueError) as error:
        raise WeightsError(
            f"model.path {path!r} has a {ModularPipeline.config_name} that diffusers {diffusers.__version__} cannot "
            f"use ({truncate(str(error), 200)}): upgrade diffusers, or save the pipeline again"
        ) from error
    for name in _list_components_to_load(pipeline):
        spec = pipeline.get_component_spec(name)
        if not _is_loadable(spec.type_hint):
            class_name = getattr(spec.type_hint, "__name__", "an object")
            raise WeightsError(
                f"model.path {path!r} has {class_name} as its {name}, which is not a model, tokenizer, scheduler or "
                "guider of diffusers or transformers: load the pipeline yourself and pass it to align()"
            )
        source = spec.pretrained_model_name_or_path
        if not isinstance(source, str) or "://" in source or os.path.isfile(source) or is_single_file(source):
            raise WeightsError(
                f"model.path {path!r} gives no folder or hub id for its {name}: load all components of the pipeline, "
                "and save it with save_pretrained()"
            )
    return pipeline


def _list_components_to_load(pipeline: ModularPipeline) -> list[str]:
    names = []
    for name in split_workflow(pipeline).component_names:
        has_source = pipeline.get_component_spec(name).pretrained_model_name_or_path is not None
        if pipeline.components[name] is None and (has_source or not name.startswith(OPTIONAL_COMPONENT_PREFIXES)):
            names.append(name)
    return names


def load_modular_components(
    pipeline: ModularPipeline, model: ModelConfig, path: str, dtype: torch.dtype, quantization: Any
) -> None:
    """Load the missing components that text-to-image needs. `load_components` of diffusers only logs its failures.

    Args:
        pipeline: the result of `open_modular`, which is changed in place.
        model: the model settings.
        path: the folder or hub id of the pipeline.
        dtype: the dtype of the weights.
        quantization: the result of `build_pipeline_quantization`.

    Raises:
        OSError: the files of a component are missing, or are not in safetensors.
    """
    for name in _list_components_to_load(pipeline):
        spec = pipeline.get_component_spec(name)
        source = spec.pretrained_model_name_or_path
        options: Kwargs = {"subfolder": spec.subfolder or "", "revision": spec.revision, "trust_remote_code": False}
        if model.revision and source == path:
            options["revision"] = model.revision
        if quantization is not None and name in quantization.quant_mapping:
            options["quantization_config"] = quantization.quant_mapping[name]
        if _is_model_class(spec.type_hint):
            component = _load_model(spec, model.variant, dtype=dtype, **options)
        else:
            component = spec.type_hint.from_pretrained(source, **options)
        if model.offload == "components" and name.startswith("text_encoder"):
            map_weights(component)  # so that at most one that is cast is in RAM at a time
        pipeline.register_components(**{name: component})


def _load_model(spec: ComponentSpec, variant: str | None, **options: Any) -> torch.nn.Module:
    """Load a model from safetensors. `spec.load` would drop the dtype for the auto classes of transformers."""
    model_class = spec.type_hint or diffusers.AutoModel
    load = partial(model_class.from_pretrained, spec.pretrained_model_name_or_path, use_safetensors=True, **options)
    if variant:
        try:
            return load(variant=variant)
        except OSError:  # as in a standard pipeline, not every component needs to have the variant
            if spec.name in ("unet", "transformer"):
                raise
            logger.warning("model.variant %r was not found for the %s; loading its default files", variant, spec.name)
    return load(variant=spec.variant)


def _is_model_class(component_class: type | None) -> bool:
    """Return True for the classes that obey `use_safetensors`. None stands for `diffusers.AutoModel`."""
    if component_class is None:
        return True
    if component_class.__name__.startswith("AutoModel"):  # they have no public base class
        return component_class.__module__.startswith(("diffusers.", "transformers."))
    return issubclass(component_class, (diffusers.ModelMixin, transformers.PreTrainedModel))


def _is_loadable(type_hint: object) -> bool:
    """Return True for models and for components without weights. Other classes might read pickles."""
    if not isinstance(type_hint, type):
        return type_hint is None
    weightless_classes = (
        diffusers.SchedulerMixin,
        BaseGuidance,
        transformers.PreTrainedTokenizerBase,
        transformers.ProcessorMixin,
        transformers.AutoTokenizer,
        transformers.AutoProcessor,
    )
    return _is_model_class(type_hint) or issubclass(type_hint, weightless_classes)


def complete_saved_index(pipeline: ModularPipeline, folder: Path, destination: Path) -> None:
    """Add the current scheduler to a saved modular pipeline, and point its index to the folder's final location.

    Args:
        pipeline: the pipeline. diffusers does not save a scheduler that its blocks create, as in FLUX.3.
        folder: where `save_pretrained` has written it.
        destination: the path that the folder will have.
    """
    index_path = folder / ModularPipeline.config_name
    model_index = json.loads(index_path.read_text(encoding="utf-8"))
    pipeline.scheduler.save_pretrained(folder / "scheduler")
    scheduler_class = ["diffusers", type(pipeline.scheduler).__name__]
    model_index["scheduler"] = [*scheduler_class, {"type_hint": scheduler_class, "subfolder": "scheduler"}]
    for name, entry in model_index.items():
        if (folder / name).is_dir():
            entry[2][SOURCE_KEY] = str(destination.resolve())
    index_path.write_text(json.dumps(model_index, indent=2) + "\n", encoding="utf-8")
