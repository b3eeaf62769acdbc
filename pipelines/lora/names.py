"""Convert the names of LoRA weights between file formats, and match them to the layers of a pipeline."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from diffusers import DiffusionPipeline
from peft.tuners.lora import LoraLayer
from transformers.pytorch_utils import Conv1D

from raftdiff.pipelines.diffusion.families import get_family

from .original_names import FLUX2_FINAL_MODULATION, FLUX2_LAYERS, get_original_names

# peft's suffixes after the name of a layer
LORA_A = ".lora_A.weight"
LORA_B = ".lora_B.weight"
BIAS = ".lora_B.bias"
MAGNITUDE = ".lora_magnitude_vector"
# kohya's suffixes
ALPHA = ".alpha"
DORA_SCALE = ".dora_scale"

PEFT_PREFIX = "base_model.model."  # of the keys in peft's files
PEFT_SUFFIXES = {
    "A.weight": LORA_A,
    "down.weight": LORA_A,
    "B.weight": LORA_B,
    "up.weight": LORA_B,
    "B.bias": BIAS,
    "up.bias": BIAS,
    "magnitude_vector": MAGNITUDE,
    "magnitude_vector.weight": MAGNITUDE,
}
"""peft's suffix for each suffix that a file may have after `lora.` or `lora_`."""
WEIGHT_PATTERN = re.compile(
    r"(?P<layer>.+?)[._]lora(?P<digit>\d?)(?:_linear_layer)?[._](?P<suffix>\w+?(?:\.weight|\.bias)?)"
)
ADAPTER_PATTERN = re.compile(r"(?:(?<=\.lora_[AB])|(?<=_vector))(?:\.(?!(?:weight|bias)$)\w+)+")
"""The adapter name inside a key, such as `.default` in `lora_A.default.weight`."""


def to_peft_name(key: str) -> str | None:
    """Convert the suffix of a key in a LoRA file to peft's.

    Returns:
        A name such as `<layer>.lora_A.weight`, or None if the tensor is not a LoRA weight. The layer keeps the name
        that it has in the file, which depends on the program that wrote it.
    """
    if key.endswith(DORA_SCALE):
        return key.removesuffix(DORA_SCALE) + MAGNITUDE
    match = WEIGHT_PATTERN.fullmatch(ADAPTER_PATTERN.sub("", key))
    if match is None or match["suffix"] not in PEFT_SUFFIXES:
        return None
    return match["layer"] + match["digit"] + PEFT_SUFFIXES[match["suffix"]]


def to_kohya_key(name: str) -> str:
    """Spell the peft name of a weight of the original denoiser as kohya-ss does.

    >>> to_kohya_key("diffusion_model.layers.0.attention.qkv.lora_A.weight")
    'lora_unet_layers_0_attention_qkv.lora_down.weight'
    """
    layer = get_layer_name(name)
    suffix = name.removeprefix(layer).replace("lora_A", "lora_down").replace("lora_B", "lora_up")
    return re.sub(r"^diffusion_model\.", "lora_unet_", layer).replace(".", "_") + suffix


def get_base_layer(pipeline: DiffusionPipeline, name: str) -> Any:
    """Return the layer `<component>.<layer>` of a pipeline, without peft's wrapper."""
    component, _, layer_name = name.partition(".")
    layer = getattr(pipeline, component).get_submodule(layer_name)
    return layer.get_base_layer() if isinstance(layer, LoraLayer) else layer


def get_layer_name(name: str) -> str:
    """Return the name of the layer that a LoRA weight belongs to."""
    return name.partition(".lora_")[0]


def list_layer_names(names: Iterable[str]) -> list[str]:
    """Return the layers that LoRA weights belong to, in order and without duplicates."""
    return list(dict.fromkeys(get_layer_name(name) for name in names))


def add_clip_prefix(name: str) -> str:
    """Insert `text_model.` into the name of a CLIP layer: transformers 5 has dropped it, but other programs need it.

    Args:
        name: `<component>.<name>` of any layer or weight.

    Returns:
        The name as in published CLIP checkpoints. Other names are unchanged.
    """
    return re.sub(r"^(text_encoder(?:_2)?)\.(?=encoder\.layers\.)", r"\1.text_model.", name)


def cast_state(state: Mapping[str, torch.Tensor], dtype: torch.dtype) -> dict[str, torch.Tensor]:
    """Cast all tensors except alphas and DoRA magnitudes, whose rounding would rescale the base weights too."""
    exact_suffixes = (ALPHA, MAGNITUDE, DORA_SCALE)
    return {name: tensor if name.endswith(exact_suffixes) else tensor.to(dtype) for name, tensor in state.items()}


def group_by_component(weights: Mapping[str, torch.Tensor]) -> dict[str, dict[str, torch.Tensor]]:
    """Group tensors named `<component>.<name>` into `{component: {name: tensor}}`."""
    groups: dict[str, dict[str, torch.Tensor]] = {}
    for key, tensor in weights.items():
        component, _, name = key.partition(".")
        groups.setdefault(component, {})[name] = tensor
    return groups


class LayerIndex:
    """An index that looks up the layers of a pipeline by the names that LoRA files use for them.

    Most programs use the layer's module path in diffusers, and differ in the prefix and the separators. The index
    also has the names of `get_original_names`.

    Attributes:
        denoiser: the name of the denoiser component, `unet` or `transformer`.
        sizes: for each module `<component>.<name>`, its output channels, its input channels and, for a convolution,
            its kernel size. Empty for a module that cannot have a LoRA.
    """

    def __init__(self, pipeline: DiffusionPipeline) -> None:
        self.denoiser = "unet" if "unet" in vars(pipeline) else "transformer"
        self.sizes: dict[str, tuple[int, ...]] = {}
        for component, module in vars(pipeline).items():
            if not isinstance(module, torch.nn.Module):
                continue
            for name, layer in module.named_modules():
                if name:
                    self.sizes[f"{component}.{name}"] = _get_layer_size(layer)
        self._by_normalized_name = {_normalize_name(name): name for name in self.sizes}
        for name in self.sizes:  # kohya-ss and ComfyUI count T5 as the third text encoder, also in FLUX
            if name.startswith("text_encoder_2.encoder.block."):
                self._by_normalized_name.setdefault(_normalize_name(name.replace("_2.", "_3.", 1)), name)
        original_names = get_original_names(pipeline)
        for name, layer_name in self.find(original_names).items():
            self._by_normalized_name[_normalize_name(original_names[name])] = layer_name

    def find(self, names: Iterable[str]) -> dict[str, str]:
        """Look up layers by their names in a LoRA file.

        Args:
            names: the layer names. One that has no match is tried again as a name within the denoiser.

        Returns:
            The layer's name in the pipeline, for each of `names` that matches one.
        """
        matches = {}
        for name in names:
            normalized = _normalize_name(name)
            if normalized not in self._by_normalized_name:
                normalized = f"{self.denoiser}_{normalized}"
            if normalized in self._by_normalized_name:
                matches[name] = self._by_normalized_name[normalized]
        return matches


def _normalize_name(name: str) -> str:
    """Remove the differences between the naming conventions of programs from a layer name."""
    name = re.sub(r"[._]+", "_", name)
    name = re.sub(r"^(base_model_model|diffusion_model|lora_transformer|lora_unet|lycoris)_", "", name)
    name = re.sub(r"^(lora_te1?|text_encoders_clip_l_transformer)_", "text_encoder_", name)
    name = re.sub(r"^(lora_te2|text_encoders_clip_g_transformer)_", "text_encoder_2_", name)
    name = re.sub(r"^(lora_te3|text_encoders_t5xxl_transformer)_", "text_encoder_3_", name)
    name = re.sub(r"orig_mod_|processor_|text_model_", "", name)  # transformers 5 has no `text_model` in CLIP
    name = name.replace("to_out_0", "to_out")
    return re.sub(r"self_attn_to_(\w+)$", r"self_attn_\1_proj", name)


def _get_layer_size(layer: torch.nn.Module) -> tuple[int, ...]:
    # Not the shape of the weight, which differs if it is quantized.
    if isinstance(layer, LoraLayer):
        layer = layer.get_base_layer()
    if isinstance(layer, torch.nn.Linear):
        return layer.out_features, layer.in_features
    if isinstance(layer, torch.nn.Conv2d):
        return layer.out_channels, layer.in_channels, *layer.kernel_size
    if isinstance(layer, Conv1D):
        return layer.nf, layer.nx
    return ()


class UnknownNamesError(Exception):
    """No converter of diffusers knows the layer names of a LoRA."""


def convert_to_diffusers(
    state: Mapping[str, torch.Tensor], file_keys: Mapping[str, str], pipeline: DiffusionPipeline
) -> dict[str, torch.Tensor]:
    """Rename and split the weights of a LoRA that uses the original model's layer names, with diffusers' converters.

    Args:
        state: the weights by their peft names, with the scales already applied.
        file_keys: the key of each weight in the file, by its peft name.
        pipeline: a pipeline that has `lora_state_dict`.

    Returns:
        The weights, with diffusers' layer names and peft's suffixes.

    Raises:
        UnknownNamesError: diffusers does not know the names.
    """
    unet = getattr(pipeline, "unet", None)
    unet_config = getattr(unet, "config", None)

    def convert(weights: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        file_state = {file_keys[name]: tensor for name, tensor in weights.items()}
        try:
            result = pipeline.lora_state_dict(file_state, unet_config=unet_config)
        except Exception as error:  # each of diffusers' converters raises its own types
            raise UnknownNamesError(str(error)) from error
        renamed = result[0] if isinstance(result, tuple) else result
        renamed = {to_peft_name(key) or key: tensor for key, tensor in renamed.items()}
        if get_family(pipeline).kohya_format == "flux2":
            renamed |= _convert_flux2_outer_layers(weights)
        return renamed

    lora_state = {name: tensor for name, tensor in state.items() if not name.endswith(MAGNITUDE)}
    converted = convert(lora_state)
    if len(lora_state) == len(state):
        return converted

    # diffusers drops DoRA magnitudes. There is one for each row of B, so convert again with them in place of B.
    magnitudes_as_b = {}
    for name, lora_b in lora_state.items():
        if name.endswith(LORA_B):
            magnitude = state[name.removesuffix(LORA_B) + MAGNITUDE]
            broadcast_shape = [-1] + [1] * (lora_b.ndim - 1)
            magnitudes_as_b[name] = magnitude.view(broadcast_shape).expand_as(lora_b)
    converted_as_b = convert(lora_state | magnitudes_as_b)
    magnitudes = {}
    for name in converted:
        if name.endswith(LORA_B):
            magnitudes[name.removesuffix(LORA_B) + MAGNITUDE] = converted_as_b[name].flatten(1)[:, 0]
    return converted | magnitudes


def _convert_flux2_outer_layers(weights: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Convert FLUX.2's embeddings and modulations, which diffusers 0.43 drops or leaves in the original row order."""
    original_names = FLUX2_LAYERS | FLUX2_FINAL_MODULATION
    layers = {_normalize_name(original): layer for layer, original in original_names.items()}
    converted = {}
    for name, tensor in weights.items():
        original = get_layer_name(name)
        layer = layers.get(_normalize_name(original))
        if layer is None:
            continue
        suffix = name.removeprefix(original)
        if layer in FLUX2_FINAL_MODULATION and suffix != LORA_A:
            tensor = tensor.roll(len(tensor) // 2, dims=0)
        converted[f"transformer.{layer}{suffix}"] = tensor
    return converted
