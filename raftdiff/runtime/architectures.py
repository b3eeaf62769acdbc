"""Identify the architecture of a transformers model from its configuration, before its weights are downloaded."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from raftdiff.core.errors import WeightsError

from . import _compat

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

# The tasks of transformers' `MODEL_FOR_<TASK>_MAPPING` tables. A model in several tables is described by the first.
_TASK_DESCRIPTIONS = {
    "SEQ_TO_SEQ_CAUSAL_LM": "an encoder-decoder",
    "CAUSAL_LM": "a causal language model",
    "IMAGE_TEXT_TO_TEXT": "a vision-language model",
    "SEQUENCE_CLASSIFICATION": "a text classifier",
    "MASKED_LM": "a text encoder",
    "TEXT_ENCODING": "a text encoder",
    "ZERO_SHOT_IMAGE_CLASSIFICATION": "a CLIP-like model",
    "IMAGE_CLASSIFICATION": "an image classifier",
    "IMAGE": "an image encoder",
    "OBJECT_DETECTION": "an object detector",
    "ZERO_SHOT_OBJECT_DETECTION": "a zero-shot object detector",
    "SPEECH_SEQ_2_SEQ": "a speech recognizer",
}


def describe_architecture(config: PreTrainedConfig) -> str:
    """Describe a model for an error message."""
    architecture = _get_architecture(config)
    task = _find_task(architecture)
    description = _TASK_DESCRIPTIONS[task] if task else f"of type {config.model_type}"
    return f"{description} ({architecture or type(config).__name__})"


def check_architecture(model_class: type[PreTrainedModel], config: PreTrainedConfig, name: str) -> None:
    """Check that a model was saved for the task of the class that will load it, such as `AutoModelForCausalLM`.

    Raises:
        WeightsError: the model has another architecture or task.
    """
    mapping = _compat.get_auto_model_mapping(model_class)
    required_task = next((task for task in _TASK_DESCRIPTIONS if mapping is _get_model_mapping(task)), None)
    is_compatible = isinstance(config, model_class.config_class) if mapping is None else type(config) in mapping

    architecture = _get_architecture(config)
    if is_compatible and required_task and architecture not in _list_architectures(required_task):
        # Reject an architecture of another task, but accept a custom one that transformers does not know.
        is_compatible = _find_task(architecture) is None
    if not is_compatible:
        required = _TASK_DESCRIPTIONS[required_task] if required_task else f"a {model_class.__name__}"
        raise WeightsError(f"{name} is {describe_architecture(config)}, but {required} is needed here")


def _get_architecture(config: PreTrainedConfig) -> str:
    """Return the name of the class that saved the model, or "" if the configuration has none."""
    architectures: list[str] | None = getattr(config, "architectures", None)
    return architectures[0] if architectures else ""


def _find_task(architecture: str) -> str | None:
    return next((task for task in _TASK_DESCRIPTIONS if architecture in _list_architectures(task)), None)


def _get_model_mapping(task: str) -> object:
    """Return the mapping from configuration classes to model classes that the Auto class of a task uses."""
    from transformers.models.auto import modeling_auto

    return getattr(modeling_auto, f"MODEL_FOR_{task}_MAPPING")


def _list_architectures(task: str) -> Collection[object]:
    """Return the names of the model classes that transformers has for a task."""
    from transformers.models.auto import modeling_auto

    return getattr(modeling_auto, f"MODEL_FOR_{task}_MAPPING_NAMES").values()
