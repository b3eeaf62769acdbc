"""Reading a LoRA file in any format: of diffusers, of kohya-ss and the trainers that use its names, of DiffSynth or of
peft."""

from __future__ import annotations

import json
import logging
import math
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import torch
from diffusers import DiffusionPipeline
from diffusers.loaders.lora_base import LORA_ADAPTER_METADATA_KEY
from peft.utils import CONFIG_NAME
from peft.utils import SAFETENSORS_WEIGHTS_NAME as PEFT_FILE
from peft.utils.other import get_pattern_key
from safetensors.torch import load_file

from raftdiff.config.sections import AdapterConfig
from raftdiff.core.errors import ConfigError, WeightsError, truncate
from raftdiff.core.policy import Kwargs

from .files import base_differs, find_lora_file, read_header, read_shapes, suppress_lora_warnings
from .names import (
    ADAPTER_PATTERN,
    BIAS,
    LORA_A,
    LORA_B,
    MAGNITUDE,
    PEFT_PREFIX,
    LayerIndex,
    convert_to_diffusers,
    list_layer_names,
    to_peft_name,
)

logger = logging.getLogger(__name__)

OTHER_KINDS = {"lokr": "LoKr", "hada": "LoHa", "oft": "OFT", "lora_mid": "Tucker", "diff": "whole differences"}
"""Adapters that are no LoRAs, by the names of their weights."""
OTHER = re.compile(rf"\.({'|'.join(OTHER_KINDS)})(?:_\w+)?(?:\.weight)?$")
ENCODERS = ("text_encoder", "lora_te")  # before the names of their weights


def read_lora(
    path: Path, pipeline: DiffusionPipeline, replaced: Mapping[str, torch.Tensor] | None = None
) -> dict[str, torch.Tensor]:
    """Read the LoRA at `path`, a safetensors file or a folder with one, for the layers of a pipeline.

    Weights that belong neither to a LoRA nor to the model, such as a bundled embedding, are left out with a warning.
    Another one says if the LoRA was trained from other weights, such as those before a fine-tune.

    Args:
        pipeline: a diffusers pipeline or a `LanguageModel`. It is not changed, and its weights may be on `meta`.
        replaced: weights to read in place of those in the file, by their names in `Adapter.state`.

    Returns:
        `<part>.<layer>.lora_A.weight` `[rank, ...]` and `<part>.<layer>.lora_B.weight` `[..., rank]` of each layer in
        float32, where the part is an attribute of the pipeline, such as `unet` or `text_encoder`. B is multiplied by
        the scale alpha / rank, so the LoRA adds B A to the weights of a layer. The layers of a DoRA also have a
        `lora_magnitude_vector`.

    Raises:
        WeightsError: there is no LoRA, it is damaged, or not all of it belongs to the layers of the pipeline.
    """
    file = find_lora_file(path)
    header, stored, places = read_header(file), load_file(file), LayerIndex(pipeline)
    if replaced:
        own = {key: key.replace(PEFT_PREFIX, f"{places.denoiser}.") for key in stored}
        stored = {key: replaced.get(own[key], tensor) for key, tensor in stored.items()}
    keys = _lora_keys(file, stored, places)
    _check_numbers(file, {name: stored[key] for name, key in keys.items()})
    state = {name: stored[key].float() for name, key in keys.items()}
    _apply_scales(file, state, stored, header)
    found = places.find(list_layer_names(state))
    if len(found) < len(list_layer_names(state)) and hasattr(pipeline, "lora_state_dict"):
        with (
            suppress_lora_warnings(),
            suppress(Exception),
        ):  # diffusers' converters raise many kinds for names that they do not know
            renamed = convert_to_diffusers(state, keys, pipeline)
            if len(there := places.find(list_layer_names(renamed))) == len(list_layer_names(renamed)):
                found, state = there, renamed
    fitted = _fitted(f"{file} does not fit {type(pipeline).__name__}", state, found, places)
    if base_differs(getattr(pipeline, places.denoiser), path):
        logger.warning("%s was trained from other weights than these: it loads, but was not measured on them", path)
    return fitted


def _lora_keys(file: Path, stored: Mapping[str, torch.Tensor], places: LayerIndex) -> dict[str, str]:
    """The keys of the LoRA's weights in a file, by peft's names. Warns of what else is in it.

    Raises:
        WeightsError: there is no LoRA, there are several, or other changes of the model.
    """
    names = {key: name for key in stored if (name := to_peft_name(key))}
    others = [key for key in stored if key not in names and not key.endswith(".alpha")]
    kinds = {OTHER_KINDS[found[1]] for key in others if (found := OTHER.search(key))}
    if any(key.endswith("dora_scale") and stored[key].shape[:1] == (1,) for key in names):
        kinds.add("DoRA by inputs")
    if kinds:
        raise WeightsError(f"{file} is no LoRA that peft has ({', '.join(sorted(kinds))}); give a plain LoRA or DoRA")
    if not names:
        raise WeightsError(f"{file} has no weights of a LoRA, but {_some(others or ['nothing'])}")
    if len({*names.values()}) < len(names) or len({name for key in names for name in ADAPTER_PATTERN.findall(key)}) > 1:
        raise WeightsError(f"{file} holds several LoRAs for the same layers; save the one that you want by itself")
    if whole := places.find(key.rpartition(".")[0] for key in others):
        raise WeightsError(
            f"{file} also replaces the weights of {_some([*whole])}, which no LoRA can: merge it into its model with "
            "the program that trained it"
        )
    if others:
        logger.warning("%s: %s is no part of a LoRA, and is left out", file, _some(others))
    return {name: key for key, name in names.items()}


def _check_numbers(file: Path, state: Mapping[str, torch.Tensor]) -> None:
    """Raise WeightsError if numbers are not finite, or if the two matrices of a layer do not belong together."""
    again = "download or export the LoRA again"
    if spoiled := [n for n, t in state.items() if not t.is_floating_point() or not t.float().isfinite().all()]:
        raise WeightsError(
            f"{file}: {len(spoiled)} of {len(state)} weights hold integers, NaN or infinite numbers, such as "
            f"{spoiled[0]}; {again}"
        )
    empty = torch.empty(0, 0)
    pairs = {
        layer: (state.get(layer + LORA_A, empty), state.get(layer + LORA_B, empty)) for layer in list_layer_names(state)
    }
    torn = [layer for layer, (a, b) in pairs.items() if not a.numel() or b.ndim < 2 or len(a) != b.shape[1]]
    if torn:
        raise WeightsError(
            f"{file}: {len(torn)} of {len(pairs)} layers lack a matrix or have two of different ranks, such as "
            f"{torn[0]}; {again}"
        )


def _apply_scales(
    file: Path, state: dict[str, torch.Tensor], stored: Mapping[str, torch.Tensor], header: Mapping[str, str]
) -> None:
    """Multiply each B by the scale of its layer, which is in a tensor beside it, in the header or in peft's settings.

    Raises:
        WeightsError: the settings are missing or damaged.
    """
    settings: dict[str, Kwargs] = {}
    try:
        for name, value in json.loads(header.get(LORA_ADAPTER_METADATA_KEY, "{}")).items():
            part, _, setting = name.partition(".")
            settings.setdefault(f"{part}.", {})[setting] = value
        config = file.parent / CONFIG_NAME
        if any(name.startswith(PEFT_PREFIX) for name in state) and (config.is_file() or file.name == PEFT_FILE):
            settings[PEFT_PREFIX] = json.loads(config.read_text(encoding="utf-8"))
        for layer in list_layer_names(state):
            scale = _scale(layer, len(state[layer + LORA_A]), stored.get(f"{layer}.alpha"), settings)
            if not math.isfinite(scale):
                raise ValueError(f"it is {scale} for {layer}")
            state |= {
                name: state[name] * scale for name in (layer + LORA_B, layer + BIAS) if name in state and scale != 1
            }
    except Exception as error:  # JSON can hold anything
        raise WeightsError(
            f"{file}: the scale of the LoRA cannot be read from its settings ({truncate(str(error), 200)}); "
            f"download or export it again, with {CONFIG_NAME} if it is peft's"
        ) from error


def _scale(layer: str, rank: int, alpha: torch.Tensor | None, settings: Mapping[str, Kwargs]) -> float:
    """The factor of a layer's change, alpha / rank. It is 1 if the file does not say."""
    if alpha is not None:
        return float(alpha) / rank
    part = next((part for part in settings if layer.startswith(part)), "")
    own = settings.get(part, {})
    patterns: Kwargs = own.get("alpha_pattern") or {}
    key = get_pattern_key(patterns, layer.removeprefix(part))
    known = patterns[key] if key in patterns else own.get("lora_alpha", rank)
    return float(known) / (math.sqrt(rank) if own.get("use_rslora") else rank)


def _fitted(
    where: str, state: Mapping[str, torch.Tensor], found: Mapping[str, str], places: LayerIndex
) -> dict[str, torch.Tensor]:
    """The weights by their names in the pipeline, in the shapes that peft gives them.

    Args:
        where: begins an error.
        found: the layers of the pipeline, by their names in the file.

    Raises:
        WeightsError: some layers are not in the pipeline, or have another size there.
    """
    layers, fitted, resized = list_layer_names(state), {}, {}
    found = {layer: place for layer, place in found.items() if places.sizes[place]}
    biased = any(name.endswith(BIAS) for name in state)  # peft gives a bias to all layers or to none
    for layer, place in found.items():
        (outputs, *inputs), rank = places.sizes[place], len(state[layer + LORA_A])
        ones = [1] * (len(inputs) - 1)  # of a convolution
        shapes = {
            LORA_A: [rank, *inputs],
            LORA_B: [outputs, rank, *ones],
            MAGNITUDE: [*ones[:1], outputs, *ones],
            BIAS: [outputs],
        }
        for kind, shape in shapes.items():
            tensor = state.get(layer + kind, torch.zeros(outputs) if biased and kind == BIAS else None)
            if tensor is not None and [n for n in tensor.shape if n > 1] != [n for n in shape if n > 1]:
                resized[layer] = f"{layer} ({[*tensor.shape]} in place of {shape})"
            elif tensor is not None:
                fitted[place + kind] = tensor.reshape(shape)
    if problems := [*resized.values()] or [layer for layer in layers if layer not in found]:
        what = "have another size" if resized else "are not in it"
        related = not resized and any(place.startswith(places.denoiser) for place in found.values())
        advice = "use the model that it was trained on" if related else "use a LoRA for a model of this family"
        raise WeightsError(f"{where}: {len(problems)} of {len(layers)} layers {what}, such as {problems[0]}; {advice}")
    if len({*found.values()}) < len(layers):
        raise WeightsError(f"{where}: it has some layers twice; save one LoRA by itself")
    return fitted


def _some(names: Sequence[str]) -> str:
    """The first of some names, and how many others there are."""
    return f"{names[0]} and {len(names) - 1} others" if len(names) > 1 else names[0]


# -- the LoRA that training starts from --------------------------------------------------------------------------------


def find_initial_lora(adapter: AdapterConfig) -> Path | None:
    """Find the LoRA that `adapter.init_from` names, without a model. None if the setting is absent.

    Returns:
        The file, or the folder that contains it.

    Raises:
        WeightsError: there is no LoRA, or it is damaged.
        ConfigError: it has another rank than `adapter.rank`.
    """
    if adapter.init_from is None:
        return None
    path = Path(adapter.init_from)
    if (path / "config.yaml").is_file():  # a run folder
        path /= "lora"
    ranks = {
        key: len(tensor)
        for key, tensor in read_shapes(find_lora_file(path)).items()
        if (to_peft_name(key) or "").endswith(LORA_A)
    }
    if not ranks:
        raise WeightsError(
            f"adapter.init_from: {path} has no weights of a LoRA; LoKr, LoHa and whole models cannot be trained further"
        )
    own = {rank for key, rank in ranks.items() if not key.startswith(ENCODERS)}
    if adapter.rank and own and own != {adapter.rank}:
        raise ConfigError(
            f"adapter.rank is {adapter.rank}, but {path} has rank {' and '.join(map(str, sorted(own)))}; remove "
            "adapter.rank"
        )
    return path


def read_initial_lora(
    pipeline: DiffusionPipeline, parts: Collection[str], adapter: AdapterConfig
) -> dict[str, torch.Tensor]:
    """Read the weights of `adapter.init_from` for these parts of a pipeline, the denoiser first.

    Returns:
        The weights as `read_lora` does, or none if the setting is absent.

    Raises:
        WeightsError, ConfigError: as in `find_initial_lora`, or the LoRA does not fit this model.
    """
    path, denoiser = find_initial_lora(adapter), next(iter(parts))
    if path is None:
        return {}
    weights = read_lora(path, pipeline)
    start = {name: tensor for name, tensor in weights.items() if name.partition(".")[0] in parts}
    if not any(name.startswith(f"{denoiser}.") for name in start):
        raise WeightsError(f"adapter.init_from: {path} has no weights for {denoiser}, which is what is trained")
    if left_out := len(weights) - len(start):
        logger.warning(
            "%s also has %d weights for text encoders, and training starts without them: set adapter.text_encoders to "
            "train them too",
            path,
            left_out,
        )
    if (adapter.method == "dora") != any(name.endswith(MAGNITUDE) for name in start):
        kind = "lora" if adapter.method == "dora" else "dora"
        raise ConfigError(f"adapter.method is {adapter.method}, but {path} is a {kind}; set it to {kind}")
    return start
