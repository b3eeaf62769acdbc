"""The names of weights in LoRA files, and the layers of a pipeline that they mean."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

import torch
from diffusers import DiffusionPipeline
from peft.tuners.lora import LoraLayer
from transformers.pytorch_utils import Conv1D

from raftdiff.core.errors import ConfigError

LORA_A, LORA_B, BIAS, MAGNITUDE = ".lora_A.weight", ".lora_B.weight", ".lora_B.bias", ".lora_magnitude_vector"
"""What peft calls the weights of a layer, after its name."""
PEFT_PREFIX = "base_model.model."  # before the names in peft's files
ENDINGS = {
    **dict.fromkeys(("A.weight", "down.weight"), LORA_A),
    **dict.fromkeys(("B.weight", "up.weight"), LORA_B),
    **dict.fromkeys(("B.bias", "up.bias"), BIAS),
    **dict.fromkeys(("magnitude_vector", "magnitude_vector.weight"), MAGNITUDE),
}
"""What other programs call them, after `lora`."""
WEIGHT = re.compile(r"(.+?)[._]lora(\d?)(?:_linear_layer)?[._](\w+?(?:\.weight|\.bias)?)")
ADAPTER_PATTERN = re.compile(r"(?:(?<=\.lora_[AB])|(?<=_vector))(?:\.(?!(?:weight|bias)$)\w+)+")
"""The name of an adapter inside that of a weight, as in `lora_A.default.weight`."""


def to_peft_name(key: str) -> str | None:
    """What peft calls a weight of a LoRA file, as in `<layer>.lora_A.weight`. None if it does not belong to a LoRA.

    The layer keeps its own name, whose form depends on the program that wrote the file.
    """
    layer, _, end = key.rpartition(".")
    if end == "dora_scale":
        return layer + MAGNITUDE
    match = WEIGHT.fullmatch(ADAPTER_PATTERN.sub("", key))
    return match[1] + match[2] + ENDINGS[match[3]] if match and match[3] in ENDINGS else None


def get_layer_name(name: str) -> str:
    """The layer that a weight belongs to, by peft's name of it."""
    return name.partition(".lora_")[0]


def list_layer_names(names: Iterable[str]) -> list[str]:
    """The layers that weights belong to, each once."""
    return list(dict.fromkeys(map(get_layer_name, names)))


def group_by_component(weights: Mapping[str, torch.Tensor]) -> dict[str, dict[str, torch.Tensor]]:
    """The weights `<part>.<name>` of each part of a pipeline, by their names in it."""
    parts: dict[str, dict[str, torch.Tensor]] = {}
    for key, tensor in weights.items():
        part, _, name = key.partition(".")
        parts.setdefault(part, {})[name] = tensor
    return parts


class LayerIndex:
    """The layers of a pipeline, and the names that LoRA files give to them.

    Most programs write the path of a layer in diffusers, and differ in what stands before it and between its parts.
    """

    def __init__(self, pipeline: DiffusionPipeline) -> None:
        self.denoiser = "unet" if "unet" in vars(pipeline) else "transformer"
        self.sizes = {
            f"{part}.{name}": _size(layer)
            for part, module in vars(pipeline).items()
            if isinstance(module, torch.nn.Module)
            for name, layer in module.named_modules()
            if name
        }
        """Output and input channels of each layer, and the kernel size of a convolution; empty if it takes no LoRA."""
        self._names = {self._plain(name): name for name in self.sizes}

    def find(self, names: Iterable[str]) -> dict[str, str]:
        """The layers of the pipeline, by those of these names that mean one."""
        plain = {name: self._plain(name) for name in names}
        plain |= {name: f"{self.denoiser}_{own}" for name, own in plain.items() if own not in self._names}
        return {name: self._names[own] for name, own in plain.items() if own in self._names}

    def _plain(self, name: str) -> str:
        """A name without the differences between the programs."""
        name = re.sub(r"[._]+", "_", name)
        name = re.sub(r"^(base_model_model|diffusion_model|lora_transformer|lora_unet|lycoris)_", "", name)
        name = re.sub(r"^lora_te1?_", "text_encoder_", re.sub(r"^lora_te([23])_", r"text_encoder_\1_", name))
        name = re.sub(r"orig_mod_|processor_|text_model_", "", name)  # transformers 5 has no `text_model` in CLIP
        return re.sub(r"self_attn_to_(\w+)$", r"self_attn_\1_proj", name.replace("to_out_0", "to_out"))


def _size(layer: torch.nn.Module) -> tuple[int, ...]:
    if isinstance(layer, LoraLayer):
        layer = layer.get_base_layer()
    if isinstance(layer, torch.nn.Linear):  # quantized weights have other shapes than the layer
        return layer.out_features, layer.in_features
    if isinstance(layer, torch.nn.Conv2d):
        return layer.out_channels, layer.in_channels, *layer.kernel_size
    return (layer.nf, layer.nx) if isinstance(layer, Conv1D) else ()


def convert_to_diffusers(
    state: Mapping[str, torch.Tensor], keys: Mapping[str, str], pipeline: DiffusionPipeline
) -> dict[str, torch.Tensor]:
    """Let diffusers rename and split the weights of a LoRA whose layers have the names of the original model.

    Args:
        state: the weights by peft's names. No scale is left to apply.
        keys: their names in the file, by peft's.

    Raises:
        Exception: of many kinds, if diffusers does not know the names.
    """
    config = getattr(getattr(pipeline, "unet", None), "config", None)

    def convert(pairs: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        result = pipeline.lora_state_dict({keys[name]: tensor for name, tensor in pairs.items()}, unet_config=config)
        renamed = result[0] if isinstance(result, tuple) else result
        return {to_peft_name(key) or key: tensor for key, tensor in renamed.items()}

    pairs = {name: tensor for name, tensor in state.items() if not name.endswith(MAGNITUDE)}
    result = convert(pairs)
    if len(pairs) == len(state):
        return result
    # diffusers drops magnitudes. There is one for each row of B, so they are converted in its place.
    rows = {
        name: state[name.removesuffix(LORA_B) + MAGNITUDE].view(-1, *[1] * (tensor.ndim - 1)).expand_as(tensor)
        for name, tensor in pairs.items()
        if name.endswith(LORA_B)
    }
    spread = convert(pairs | rows)
    return result | {
        name.removesuffix(LORA_B) + MAGNITUDE: spread[name].flatten(1)[:, 0] for name in result if name.endswith(LORA_B)
    }


# -- the names of ComfyUI and the Stable Diffusion web UIs -------------------------------------------------------------

# None of these programs reads alpha from the header of a diffusers file, so here the tensors contain the scale. UNets
# have the names of kohya-ss/sd-scripts, with an alpha beside each layer. SD3 and Flux have those of diffusers, which
# ComfyUI knows, with the scale multiplied into B. diffusers loads these files as well.

UNETS = {
    "StableDiffusionPipeline": {"text_encoder": "te"},
    "StableDiffusionXLPipeline": {"text_encoder": "te1", "text_encoder_2": "te2"},
}
"""For each pipeline with a UNet, the names of its text encoders."""
TRANSFORMERS = ("StableDiffusion3Pipeline", "FluxPipeline")
RENAMED = {
    "unet.add_embedding.linear_1": "unet.label_emb.0.0",
    "unet.add_embedding.linear_2": "unet.label_emb.0.2",
}
"""Layers that diffusers finds in such files only under their names in the original SDXL."""
NAMED = ("text_encoder", *(f"unet.{block}" for block in ("down_blocks.", "mid_block.", "up_blocks.")))
"""How the layers begin that have a name there."""
OUTSIDE = (
    *(f"unet.{name}" for name in ("conv_in", "conv_out", "time_embedding.linear_1", "time_embedding.linear_2")),
    *RENAMED,
)
"""The others that have one."""


def convert_to_kohya(
    pipeline: str, state: Mapping[str, torch.Tensor], scales: Mapping[str, float]
) -> tuple[dict[str, torch.Tensor], list[str]]:
    """Rename the weights of a LoRA for other programs, and list the layers that these have no names for.

    Args:
        pipeline: the name of its pipeline's class.
        state: `<part>.<layer>.lora_A.weight` and `<part>.<layer>.lora_B.weight` of every layer.
        scales: the factor of each layer's LoRA, alpha / rank.

    Raises:
        ConfigError: the programs have no names for this family, or for any of the layers.
    """
    if pipeline in UNETS:
        return _unet_state(state, scales, UNETS[pipeline])
    if pipeline in TRANSFORMERS:
        if any(name.startswith("text_encoder") for name in state):
            raise ConfigError(
                f"there is no kohya format for the text encoders of {pipeline}: use the folder `lora` of the run, "
                "which diffusers loads"
            )
        return {
            name: tensor * scales[get_layer_name(name)] if ".lora_B." in name else tensor
            for name, tensor in state.items()
        }, []
    raise ConfigError(
        f"there is no kohya format for {pipeline}, only for {', '.join((*UNETS, *TRANSFORMERS))}: use the folder "
        "`lora` of the run"
    )


def _unet_state(
    state: Mapping[str, torch.Tensor], scales: Mapping[str, float], encoders: Mapping[str, str]
) -> tuple[dict[str, torch.Tensor], list[str]]:
    layers = list_layer_names(state)
    nameless = [layer for layer in layers if not layer.startswith(NAMED) and layer not in OUTSIDE]
    if len(nameless) == len(layers):
        raise ConfigError(
            f"none of the layers has a kohya name: {', '.join(nameless)}; train with adapter.targets: attention, or "
            "use the folder `lora` of the run, which diffusers loads"
        )
    alphas = {layer: scales[layer] * len(state[f"{layer}.lora_A.weight"]) for layer in layers}
    shared = next(iter(alphas.values()))  # diffusers ignores the alphas of attention layers that differ from the others
    renamed = {}
    for name, tensor in state.items():
        layer, part = name.split(".lora_")
        if layer in nameless:
            continue
        key = f"lora_{_place(layer, encoders)}".replace(".", "_")
        if part == "A.weight":
            renamed[f"{key}.lora_down.weight"] = tensor
        else:
            renamed[f"{key}.lora_up.weight"] = tensor * (alphas[layer] / shared)
        renamed[f"{key}.alpha"] = torch.tensor(float(shared))
    return renamed, nameless


def _place(layer: str, encoders: Mapping[str, str]) -> str:
    """The name of a layer, with dots."""
    encoder, _, inside = layer.partition(".")
    if encoder in encoders:  # some classes of transformers have no `text_model`
        return f"{encoders[encoder]}.text_model.{inside.removeprefix('text_model.')}"
    return RENAMED.get(layer, layer)
