"""Read the text encoders in ComfyUI's `text_encoders` folder, and those that a whole checkpoint holds."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

import torch
from safetensors import safe_open
from transformers import PreTrainedConfig, PreTrainedModel

from raftdiff.core.errors import WeightsError
from raftdiff.pipelines.lora.files import read_shapes

from .single_file import apply_weight_scales

BUNDLED_PREFIX = re.compile(r"text_encoders\.\w+\.transformer\.")
CLIP_PREFIXES = {
    "text_encoder": "text_encoders.clip_l.transformer.",
    "text_encoder_2": "text_encoders.clip_g.transformer.",
}
CLIP_L_WIDTH = 768
# For these, llama.cpp only renames the weights. For others, such as Llama and Gemma, it also changes them.
GGUF_ARCHITECTURES = ("t5", "t5encoder", "qwen2", "qwen2vl", "qwen3", "qwen3vl")


def find_bundled_text_encoders(path: str, classes: Mapping[str, type[PreTrainedModel]]) -> dict[str, str]:
    """Find the text encoders in a checkpoint of SD 3, FLUX or a later family.

    Args:
        path: the checkpoint file.
        classes: the classes of the pipeline's text encoders, by component name.

    Returns:
        The prefix of the weights of each encoder that the file holds, by component name.
    """
    prefixes = {match[0] for name in read_shapes(Path(path)) if (match := BUNDLED_PREFIX.match(name))}
    clip_names = [name for name, encoder_class in classes.items() if encoder_class.__name__.startswith("CLIP")]
    found = {name: CLIP_PREFIXES[name] for name in clip_names if CLIP_PREFIXES.get(name) in prefixes}
    other_names = classes.keys() - clip_names
    other_prefixes = prefixes - set(CLIP_PREFIXES.values())
    if len(other_names) == len(other_prefixes) == 1:
        found[other_names.pop()] = other_prefixes.pop()
    return found


def read_text_encoder(
    path: str,
    encoder_class: type[PreTrainedModel],
    config: PreTrainedConfig,
    *,
    prefix: str,
    dtype: torch.dtype,
    source: str,
) -> dict[str, torch.Tensor]:
    """Read the weights of a text encoder, under names that `from_pretrained` takes.

    Args:
        path: a safetensors or GGUF file.
        encoder_class: the class of the encoder.
        config: its configuration.
        prefix: the start of the names of its weights in a whole checkpoint, or "" if the file holds nothing else.
        dtype: the dtype that quantized weights are converted to.
        source: the setting and the file, for error messages.

    Raises:
        WeightsError: the file is quantized in an unsupported format.
    """
    if Path(path).suffix == ".gguf":
        return _read_gguf(path, encoder_class, config, dtype, source)
    with safe_open(path, framework="pt") as reader:
        names = reader.keys()
        state = {name.removeprefix(prefix): reader.get_tensor(name) for name in names if name.startswith(prefix)}
    apply_weight_scales(state, dtype, source)
    if hasattr(config, "vision_config"):  # ComfyUI saves the language model of a Qwen-VL as `model`
        state = {re.sub(r"^model\.(?!language_model|visual)", "language_model.", n): t for n, t in state.items()}
    if encoder_class.__name__ == "CLIPTextModelWithProjection" and config.hidden_size == CLIP_L_WIDTH:
        # SD 3 does not project CLIP-L's output, so its files have no projection. diffusers uses the identity too.
        state.setdefault("text_projection.weight", torch.eye(CLIP_L_WIDTH))
    return state


def _read_gguf(
    path: str, encoder_class: type[PreTrainedModel], config: PreTrainedConfig, dtype: torch.dtype, source: str
) -> dict[str, torch.Tensor]:
    """Dequantize a file of llama.cpp. transformers' own reader takes no configuration, and few of these classes."""
    import gguf

    reader = gguf.GGUFReader(path)
    architecture = reader.fields[gguf.Keys.General.ARCHITECTURE].contents()
    if architecture not in GGUF_ARCHITECTURES:
        raise WeightsError(
            f"{source} is a GGUF file of the architecture {architecture}, which cannot be converted; give the text "
            "encoder as safetensors"
        )
    architecture_ids = {name: key for key, name in gguf.MODEL_ARCH_NAMES.items()}
    name_map = gguf.get_tensor_name_map(architecture_ids[architecture], config.get_text_config().num_hidden_layers)
    with torch.device("meta"):
        encoder = encoder_class(config)
    names = {}
    for name, _ in encoder.named_parameters():
        in_causal_lm = re.sub(r"^(model\.)?(language_model\.)?", "model.", name)
        for candidate in (in_causal_lm, name):
            names[name_map.get_name(candidate, try_suffixes=(".weight", ".bias"))] = name

    state = {}
    for tensor in reader.tensors:
        values = gguf.dequantize(tensor.data, tensor.tensor_type)
        state[names.get(tensor.name, tensor.name)] = torch.tensor(values, dtype=dtype)
    return state
