"""Convert the names of LoRA weights between file formats, and match them to the layers of a pipeline."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

import torch
from diffusers import DiffusionPipeline
from peft.tuners.lora import LoraLayer
from transformers.pytorch_utils import Conv1D

from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.diffusion.families import FAMILIES, get_family

# peft's suffixes after the name of a layer
LORA_A = ".lora_A.weight"
LORA_B = ".lora_B.weight"
BIAS = ".lora_B.bias"
MAGNITUDE = ".lora_magnitude_vector"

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

    Args:
        key: the name of a tensor in the file.

    Returns:
        A name such as `<layer>.lora_A.weight`, or None if the tensor is not a LoRA weight. The layer keeps the name
        that it has in the file, which depends on the program that wrote it.
    """
    layer, _, suffix = key.rpartition(".")
    if suffix == "dora_scale":
        return layer + MAGNITUDE
    match = WEIGHT_PATTERN.fullmatch(ADAPTER_PATTERN.sub("", key))
    if match is None or match["suffix"] not in PEFT_SUFFIXES:
        return None
    return match["layer"] + match["digit"] + PEFT_SUFFIXES[match["suffix"]]


def get_layer_name(name: str) -> str:
    """Return the name of the layer that a LoRA weight belongs to.

    Args:
        name: the peft name of the weight, such as `<layer>.lora_A.weight`.
    """
    return name.partition(".lora_")[0]


def list_layer_names(names: Iterable[str]) -> list[str]:
    """Return the layers that LoRA weights belong to, in order and without duplicates.

    Args:
        names: the peft names of the weights.
    """
    return list(dict.fromkeys(get_layer_name(name) for name in names))


def group_by_component(weights: Mapping[str, torch.Tensor]) -> dict[str, dict[str, torch.Tensor]]:
    """Group weights by the pipeline component that they belong to.

    Args:
        weights: tensors named `<component>.<name>`.

    Returns:
        `{component: {name: tensor}}`.
    """
    groups: dict[str, dict[str, torch.Tensor]] = {}
    for key, tensor in weights.items():
        component, _, name = key.partition(".")
        groups.setdefault(component, {})[name] = tensor
    return groups


class LayerIndex:
    """An index that looks up the layers of a pipeline by the names that LoRA files use for them.

    Most programs use the layer's module path in diffusers, and differ in the prefix and the separators.

    Args:
        pipeline: a diffusers pipeline or a `LanguageModel`.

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
    name = re.sub(r"^lora_te([23])_", r"text_encoder_\1_", name)
    name = re.sub(r"^lora_te1?_", "text_encoder_", name)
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
        Exception: diffusers does not know the names. The type varies.
    """
    unet = getattr(pipeline, "unet", None)
    unet_config = getattr(unet, "config", None)

    def convert(weights: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        file_state = {file_keys[name]: tensor for name, tensor in weights.items()}
        result = pipeline.lora_state_dict(file_state, unet_config=unet_config)
        renamed = result[0] if isinstance(result, tuple) else result
        return {to_peft_name(key) or key: tensor for key, tensor in renamed.items()}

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


# -- the kohya format, for ComfyUI and the Stable Diffusion web UIs ----------------------------------------------------

# None of these programs reads alpha from the header of a diffusers file, so here the tensors contain the scale. UNets
# use the names of kohya-ss/sd-scripts, with an alpha tensor for each layer. SD3 and Flux use diffusers' names, which
# ComfyUI knows, with the scale multiplied into B. diffusers loads these files as well.

KOHYA_RENAMED_LAYERS = {
    "unet.add_embedding.linear_1": "unet.label_emb.0.0",
    "unet.add_embedding.linear_2": "unet.label_emb.0.2",
}
"""Layers that diffusers finds in a kohya file only under their names in the original SDXL."""
KOHYA_LAYER_PREFIXES = ("text_encoder", "unet.down_blocks.", "unet.mid_block.", "unet.up_blocks.")
"""All layers with these prefixes have a kohya name."""
KOHYA_OTHER_LAYERS = (
    "unet.conv_in",
    "unet.conv_out",
    "unet.time_embedding.linear_1",
    "unet.time_embedding.linear_2",
    *KOHYA_RENAMED_LAYERS,
)
"""The remaining layers that have a kohya name."""


def convert_to_kohya(
    pipeline_class: type, state: Mapping[str, torch.Tensor], scales: Mapping[str, float]
) -> tuple[dict[str, torch.Tensor], list[str]]:
    """Convert a LoRA to the format of ComfyUI and the Stable Diffusion web UIs.

    Args:
        pipeline_class: the class of the pipeline.
        state: `<component>.<layer>.lora_A.weight` and `<component>.<layer>.lora_B.weight` of every layer.
        scales: the scale alpha / rank of each layer.

    Returns:
        The converted weights, and the layers that were skipped because the format has no names for them.

    Raises:
        ConfigError: the format does not support this pipeline or its text encoders, or has no name for any layer or
            for the biases of a UNet's LoRA.
    """
    pipeline = pipeline_class.__name__
    family = get_family(pipeline_class)
    if family.kohya_format == "unet":
        return _convert_unet_to_kohya(state, scales, family.kohya_text_encoders)
    if family.kohya_format is None:
        supported = ", ".join(name for name, row in FAMILIES.items() if row.get("kohya_format"))
        raise ConfigError(
            f"there is no kohya format for {pipeline}, only for {supported}: use the folder `lora` of the run"
        )
    if any(name.startswith("text_encoder") for name in state):
        raise ConfigError(
            f"there is no kohya format for the text encoders of {pipeline}: use the folder `lora` of the run, "
            "which diffusers loads"
        )
    converted = dict(state)
    for name, tensor in state.items():
        if ".lora_B." in name:
            converted[name] = tensor * scales[get_layer_name(name)]
    return converted, []


def _convert_unet_to_kohya(
    state: Mapping[str, torch.Tensor], scales: Mapping[str, float], encoder_names: Mapping[str, str]
) -> tuple[dict[str, torch.Tensor], list[str]]:
    if any(name.endswith(BIAS) for name in state):
        raise ConfigError(
            "there is no kohya format for a LoRA with biases, which this one has from adapter.init_from: use the "
            "folder `lora` of the run, which diffusers loads"
        )
    layers = list_layer_names(state)
    skipped = [
        layer for layer in layers if not layer.startswith(KOHYA_LAYER_PREFIXES) and layer not in KOHYA_OTHER_LAYERS
    ]
    if len(skipped) == len(layers):
        raise ConfigError(
            f"none of the layers has a kohya name: {', '.join(skipped)}; train with adapter.targets: attention, or "
            "use the folder `lora` of the run, which diffusers loads"
        )
    alphas = {layer: scales[layer] * len(state[layer + LORA_A]) for layer in layers}
    # diffusers ignores the alphas of attention layers that differ from the others. So all layers get the same alpha,
    # and B makes up for the difference.
    common_alpha = alphas[layers[0]]
    converted = {}
    for name, tensor in state.items():
        layer, suffix = name.split(".lora_")
        if layer in skipped:
            continue
        key = _to_kohya_name(layer, encoder_names)
        if suffix == "A.weight":
            converted[f"{key}.lora_down.weight"] = tensor
        else:
            converted[f"{key}.lora_up.weight"] = tensor * (alphas[layer] / common_alpha)
        converted[f"{key}.alpha"] = torch.tensor(float(common_alpha))
    return converted, skipped


def _to_kohya_name(layer: str, encoder_names: Mapping[str, str]) -> str:
    """Return kohya's name of a layer, such as `lora_unet_conv_in`."""
    component, _, name = layer.partition(".")
    if component in encoder_names:  # some transformers classes have no `text_model`, but kohya's names always do
        path = f"{encoder_names[component]}.text_model.{name.removeprefix('text_model.')}"
    else:
        path = KOHYA_RENAMED_LAYERS.get(layer, layer)
    return f"lora_{path}".replace(".", "_")
