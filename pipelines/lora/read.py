"""Read a LoRA file in the format of diffusers, peft, DiffSynth, or kohya-ss and the trainers that use its names."""

from __future__ import annotations

import json
import logging
import math
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import torch
from diffusers import DiffusionPipeline
from diffusers.loaders.lora_base import LORA_ADAPTER_METADATA_KEY
from peft.utils import CONFIG_NAME, SAFETENSORS_WEIGHTS_NAME, WEIGHTS_NAME
from peft.utils.other import get_pattern_key

from raftdiff.config.schema import AdapterConfig
from raftdiff.core.errors import ConfigError, WeightsError, truncate
from raftdiff.core.policy import Kwargs
from raftdiff.pipelines.pipeline_utils import suppress_lora_warnings

from .files import find_lora_file, read_header, read_shapes, read_tensors
from .hashing import base_differs
from .kohya import COMFYUI_DORA_KEY, restore_magnitudes
from .names import (
    ADAPTER_PATTERN,
    ALPHA,
    BIAS,
    LORA_A,
    LORA_B,
    MAGNITUDE,
    PEFT_PREFIX,
    LayerIndex,
    UnknownNamesError,
    convert_to_diffusers,
    get_layer_name,
    list_layer_names,
    to_kohya_key,
    to_peft_name,
)

logger = logging.getLogger(__name__)

UNSUPPORTED_METHODS = {
    "lokr": "LoKr",
    "hada": "LoHa",
    "oft": "OFT",
    "lora_mid": "Tucker",
    "diff": "full weight differences",
}
"""Adapter types other than LoRA, by the marker in the names of their weights."""
UNSUPPORTED_PATTERN = re.compile(rf"\.({'|'.join(UNSUPPORTED_METHODS)})(?:_\w+)?(?:\.weight)?$")
PLAIN_INITIALIZATIONS = (True, False, None, "gaussian", "eva", "orthogonal")
"""The values of peft's `init_lora_weights` that are known to leave the base weights as they are."""
UNSUPPORTED_OPTIONS = ("alora_invocation_tokens", "layer_replication", "use_qalora", "use_bdlora", "arrow_config")
"""The options with which a LoRA of peft does something other than adding B A to each weight."""
TEXT_ENCODER_PREFIXES = ("text_encoder", "lora_te")
REDUNDANT_PATTERN = re.compile(r"[._]attention[._](qkv|out)\.")
"""Layers of Z-Image that some files have a second time, under the names of diffusers."""


def read_lora(path: Path, pipeline: DiffusionPipeline) -> dict[str, torch.Tensor]:
    """Read a LoRA, and map its weights to the layers of a pipeline.

    Tensors that belong neither to a LoRA nor to the model, such as a bundled embedding, are skipped with a warning.
    Another warning is logged if the LoRA was trained on other base weights, such as those before a fine-tune.

    Args:
        path: as for `find_lora_file`.
        pipeline: a diffusers pipeline or a `LanguageModel`. It is not changed, and its weights may be on `meta`.

    Returns:
        For each layer, `<component>.<layer>.lora_A.weight` `[rank, ...]` and `<component>.<layer>.lora_B.weight`
        `[..., rank]` in float32. The component is an attribute of the pipeline, such as `unet` or `text_encoder`. B
        includes the scale alpha / rank, so the LoRA adds B A to the layer's weight. The layers of a DoRA also have a
        `lora_magnitude_vector`.

    Raises:
        WeightsError: there is no LoRA, it is corrupt, or some of its layers do not match the pipeline.
    """
    file = find_lora_file(path)
    header = read_header(file)
    tensors = read_tensors(file)
    index = LayerIndex(pipeline)

    file_keys = _find_lora_keys(file, tensors, index)
    state = {name: tensors[key] for name, key in file_keys.items()}
    _check_tensors(file, state)
    # Copies, because Windows cannot replace a file while tensors are mapped from it.
    state = {name: tensor.to(torch.float32, copy=True) for name, tensor in state.items()}
    _apply_scales(file, state, tensors, header)

    weights = match_layers(file, state, file_keys, pipeline)
    if COMFYUI_DORA_KEY in header:
        weights = restore_magnitudes(pipeline, weights)
    if base_differs(getattr(pipeline, index.denoiser), file):
        logger.warning("%s was trained on different base weights: it loads, but was not evaluated with these", path)
    return weights


def match_layers(
    file: Path, state: Mapping[str, torch.Tensor], file_keys: Mapping[str, str], pipeline: DiffusionPipeline
) -> dict[str, torch.Tensor]:
    """Rename the weights of a LoRA after the layers of a pipeline, and split those of fused layers.

    Returns:
        The weights in the format of `read_lora`.

    Raises:
        WeightsError: some layers do not match the pipeline.
    """
    index = LayerIndex(pipeline)
    layers = list_layer_names(state)
    layer_map = index.find(layers)
    if len(layer_map) < len(layers) and hasattr(pipeline, "lora_state_dict"):
        # The names may be those of the original model. Otherwise, the error below names the layers.
        encoder_layers = {layer for layer, target in layer_map.items() if target.startswith("text_encoder")}
        original = {name: tensor for name, tensor in state.items() if get_layer_name(name) not in encoder_layers}
        if converted := _convert_original_names(original, file_keys, pipeline, index):
            if _count_updates(converted) < _count_updates(original):  # some converters drop unknown names
                raise WeightsError(
                    f"{file} has layers that diffusers cannot load into {type(pipeline).__name__}; "
                    "use the model that it was trained on"
                )
            state = converted | {name: tensor for name, tensor in state.items() if name not in original}
            layer_map = index.find(list_layer_names(converted)) | {layer: layer_map[layer] for layer in encoder_layers}
    return _map_to_pipeline(f"{file} does not fit {type(pipeline).__name__}", state, layer_map, index)


def _convert_original_names(
    state: Mapping[str, torch.Tensor], file_keys: Mapping[str, str], pipeline: DiffusionPipeline, index: LayerIndex
) -> dict[str, torch.Tensor]:
    """Return the weights under names that are all in the pipeline, or none.

    For FLUX.1 and Z-Image, diffusers splits fused layers only in the spelling of kohya-ss.
    """
    for keys in (file_keys, {name: to_kohya_key(name) for name in state}):
        with suppress_lora_warnings(), suppress(UnknownNamesError):
            converted = convert_to_diffusers(state, keys, pipeline)
            layers = list_layer_names(converted)
            if converted and len(index.find(layers)) == len(layers):
                return converted
    return {}


def _count_updates(state: Mapping[str, torch.Tensor]) -> int:
    """Count the nonzero values of all B matrices, which splitting a fused layer does not change."""
    names = [name for name in state if name.endswith(LORA_B) and not REDUNDANT_PATTERN.search(name)]
    return sum(int(state[name].count_nonzero()) for name in names)


def _find_lora_keys(file: Path, tensors: Mapping[str, torch.Tensor], index: LayerIndex) -> dict[str, str]:
    """Map the peft name of each LoRA weight to its key in the file, and warn about other tensors.

    Raises:
        WeightsError: the file has no LoRA, several LoRAs, or other changes to the model.
    """
    peft_names = {}
    other_keys = []
    for key in tensors:
        name = to_peft_name(key)
        if name:
            peft_names[key] = name
        elif not key.endswith(ALPHA):
            other_keys.append(key)

    unsupported = set()
    for key in other_keys:
        match = UNSUPPORTED_PATTERN.search(key)
        if match:
            unsupported.add(UNSUPPORTED_METHODS[match[1]])
    if any(key.endswith("dora_scale") and tensors[key].shape[:1] == (1,) for key in peft_names):
        unsupported.add("DoRA over input channels")
    if unsupported:
        methods = ", ".join(sorted(unsupported))
        advice = "use a plain LoRA or DoRA"
        if methods == "LoKr":
            advice = "only `raftdiff sample`, `raftdiff evaluate` and model.loras take a LoKr"
        raise WeightsError(f"{file} has an unsupported adapter type ({methods}); {advice}")
    if not peft_names:
        raise WeightsError(f"{file} has no LoRA weights; it contains {_summarize(other_keys or ['nothing'])}")

    adapter_names = set()
    for key in peft_names:
        adapter_names.update(ADAPTER_PATTERN.findall(key))
    has_duplicates = len(set(peft_names.values())) < len(peft_names)
    if has_duplicates or len(adapter_names) > 1:
        raise WeightsError(f"{file} holds several LoRAs for the same layers; save each one in its own file")

    overwritten_layers = list(index.find(key.rpartition(".")[0] for key in other_keys))
    if overwritten_layers:
        raise WeightsError(
            f"{file} also replaces the weights of {_summarize(overwritten_layers)}, which a LoRA cannot do: merge it "
            "into its model with the program that trained it"
        )
    if other_keys:
        logger.warning("%s: skipping %s (not part of a LoRA)", file, _summarize(other_keys))
    return {name: key for key, name in peft_names.items()}


def _check_tensors(file: Path, state: Mapping[str, torch.Tensor]) -> None:
    """Raise WeightsError unless all values are finite floats, and each layer has an A and a B of the same rank."""
    remedy = "download or export the LoRA again"
    invalid_weights = [
        name for name, tensor in state.items() if not tensor.is_floating_point() or not tensor.float().isfinite().all()
    ]
    if invalid_weights:
        raise WeightsError(
            f"{file}: {len(invalid_weights)} of {len(state)} weights hold integers, NaN or infinite numbers, such as "
            f"{invalid_weights[0]}; {remedy}"
        )
    empty = torch.empty(0, 0)
    layers = list_layer_names(state)
    invalid_layers = []
    for layer in layers:
        lora_a = state.get(layer + LORA_A, empty)
        lora_b = state.get(layer + LORA_B, empty)
        if not lora_a.numel() or lora_b.ndim < 2 or len(lora_a) != lora_b.shape[1]:
            invalid_layers.append(layer)
    if invalid_layers:
        raise WeightsError(
            f"{file}: {len(invalid_layers)} of {len(layers)} layers lack a matrix or have two of different ranks, such "
            f"as {invalid_layers[0]}; {remedy}"
        )


def _apply_scales(
    file: Path, state: dict[str, torch.Tensor], tensors: Mapping[str, torch.Tensor], header: Mapping[str, str]
) -> None:
    """Replace each B and bias in `state` by its product with the layer's scale.

    The scale comes from the layer's `alpha` tensor, from the header, or from peft's config file.

    Raises:
        WeightsError: the config is missing or corrupt.
    """
    configs: dict[str, Kwargs] = {}  # by the prefix of the layers that they apply to
    try:
        metadata = json.loads(header.get(LORA_ADAPTER_METADATA_KEY, "{}"))
        for name, value in metadata.items():
            component, dot, setting = name.rpartition(".")  # `save_lora_adapter` names no component
            configs.setdefault(component + dot, {})[setting] = value
        config_file = file.parent / CONFIG_NAME
        has_peft_names = any(name.startswith(PEFT_PREFIX) for name in state)
        if has_peft_names and (config_file.is_file() or file.name in (SAFETENSORS_WEIGHTS_NAME, WEIGHTS_NAME)):
            configs[PEFT_PREFIX] = json.loads(config_file.read_text(encoding="utf-8"))
        for layer in list_layer_names(state):
            rank = len(state[layer + LORA_A])
            scale = _compute_scale(layer, rank, tensors.get(layer + ALPHA), configs)
            if not math.isfinite(scale):
                raise ValueError(f"it is {scale} for {layer}")
            for name in (layer + LORA_B, layer + BIAS):
                if name in state and scale != 1:
                    state[name] = state[name] * scale
    except Exception as error:  # the JSON can have any structure
        raise WeightsError(
            f"{file}: the scale of the LoRA cannot be read from its settings ({truncate(str(error), 200)}); "
            f"download or export it again, with {CONFIG_NAME} if it is in peft's format"
        ) from error
    for config in configs.values():
        _check_options(file, config)


def _check_options(file: Path, config: Kwargs) -> None:
    """Raise WeightsError if peft would load a LoRA with this config as more than its weights."""
    initialization = config.get("init_lora_weights")
    if initialization not in PLAIN_INITIALIZATIONS:
        raise WeightsError(
            f"{file} has init_lora_weights: {truncate(str(initialization), 40)}, so it may belong to changed base "
            "weights: convert it to a plain LoRA, with path_initial_model_for_weight_conversion in peft's "
            "save_pretrained"
        )
    for name in UNSUPPORTED_OPTIONS:
        if config.get(name):
            raise WeightsError(f"{file} has the unsupported option {name}; use a plain LoRA or DoRA")


def _compute_scale(layer: str, rank: int, alpha_tensor: torch.Tensor | None, configs: Mapping[str, Kwargs]) -> float:
    """Return a layer's scale: alpha / rank, or alpha / sqrt(rank) for rsLoRA. Alpha defaults to the rank."""
    if alpha_tensor is not None:
        return float(alpha_tensor) / rank
    prefix = next((prefix for prefix in configs if layer.startswith(prefix)), "")
    config = configs.get(prefix, {})
    alpha_pattern: Kwargs = config.get("alpha_pattern") or {}
    key = get_pattern_key(alpha_pattern, layer.removeprefix(prefix))
    alpha = alpha_pattern[key] if key in alpha_pattern else config.get("lora_alpha", rank)
    divisor = math.sqrt(rank) if config.get("use_rslora") else rank
    return float(alpha) / divisor


def _map_to_pipeline(
    error_prefix: str, state: Mapping[str, torch.Tensor], layer_map: Mapping[str, str], index: LayerIndex
) -> dict[str, torch.Tensor]:
    """Rename the weights after the pipeline's layers, and reshape them as peft expects.

    Raises:
        WeightsError: some layers are not in the pipeline, have a different shape there, or occur twice.
    """
    layers = list_layer_names(state)
    layer_map = {layer: target for layer, target in layer_map.items() if index.sizes[target]}
    has_bias = any(name.endswith(BIAS) for name in state)
    weights = {}
    mismatches = {}
    other_inputs = []
    for layer, target in layer_map.items():
        shapes = _get_peft_shapes(index.sizes[target], rank=len(state[layer + LORA_A]))
        for suffix, shape in shapes.items():
            tensor = state.get(layer + suffix)
            if tensor is None and suffix == BIAS and has_bias:  # in peft, all layers have a bias or none has
                tensor = torch.zeros(shape)
            if tensor is None:
                continue
            has_flat_kernel = tensor.shape == (shape[0], math.prod(shape[1:]))
            if has_flat_kernel or _squeeze_shape(tensor.shape) == _squeeze_shape(shape):
                weights[target + suffix] = tensor.reshape(shape)
            else:
                mismatches[layer] = f"{layer} ({list(tensor.shape)} instead of {shape})"
                if suffix == LORA_A and len(shape) > 2 and list(tensor.shape[2:]) == shape[2:]:
                    other_inputs.append(layer)

    # The convolutions of another family would differ in many places.
    if len(mismatches) == 1 and other_inputs and len(layer_map) == len(layers) > 1:
        [layer] = other_inputs
        raise WeightsError(
            f"{error_prefix}: only the input channels of {mismatches[layer]} differ, as between a model and its "
            f"inpainting checkpoint; remove the tensors of {layer} from the file (docs/lora.md#inpainting-checkpoints)"
        )
    family_advice = "use a LoRA for a model of this family"
    if mismatches:
        example = next(iter(mismatches.values()))
        raise WeightsError(
            f"{error_prefix}: {len(mismatches)} of {len(layers)} layers have a different shape, such as {example}; "
            f"{family_advice}"
        )
    missing = [layer for layer in layers if layer not in layer_map]
    if missing:
        is_same_family = any(target.startswith(index.denoiser) for target in layer_map.values())
        advice = "use the model that it was trained on" if is_same_family else family_advice
        raise WeightsError(
            f"{error_prefix}: {len(missing)} of {len(layers)} layers are not in it, such as {missing[0]}; {advice}"
        )
    if len(set(layer_map.values())) < len(layers):
        raise WeightsError(f"{error_prefix}: it has some layers twice; save each LoRA in its own file")
    return weights


def _get_peft_shapes(layer_size: Sequence[int], rank: int) -> dict[str, list[int]]:
    """Return the shape of each LoRA weight of a layer, by its suffix. `layer_size` is from `LayerIndex.sizes`."""
    out_channels, in_channels, *kernel_size = layer_size
    ones = [1] * len(kernel_size)
    return {
        LORA_A: [rank, in_channels, *kernel_size],
        LORA_B: [out_channels, rank, *ones],
        MAGNITUDE: [1, out_channels, *ones] if kernel_size else [out_channels],
        BIAS: [out_channels],
    }


def _squeeze_shape(shape: Sequence[int]) -> list[int]:
    return [size for size in shape if size > 1]


def _summarize(names: Sequence[str]) -> str:
    """Return the first name and the number of others, for a message."""
    return f"{names[0]} and {len(names) - 1} others" if len(names) > 1 else names[0]


# -- the initial LoRA of a run -----------------------------------------------------------------------------------------


def find_initial_lora(adapter: AdapterConfig) -> Path | None:
    """Find and check the LoRA that `adapter.init_from` names, without loading a model.

    Args:
        adapter: the adapter's settings. `init_from` may also name a run folder.

    Returns:
        The path as it is given, or None if `adapter.init_from` is not set.

    Raises:
        WeightsError: there is no LoRA, or it is corrupt.
        ConfigError: its rank differs from `adapter.rank`.
    """
    if adapter.init_from is None:
        return None
    path = Path(adapter.init_from)
    ranks = {}
    for key, tensor in read_shapes(find_lora_file(path)).items():
        name = to_peft_name(key)
        if name and name.endswith(LORA_A):
            ranks[key] = len(tensor)
    if not ranks:
        raise WeightsError(
            f"adapter.init_from: {path} has no LoRA weights; LoKr, LoHa and full models cannot be trained further"
        )
    denoiser_ranks = {rank for key, rank in ranks.items() if not key.startswith(TEXT_ENCODER_PREFIXES)}
    if adapter.rank and denoiser_ranks and denoiser_ranks != {adapter.rank}:
        found = " and ".join(str(rank) for rank in sorted(denoiser_ranks))
        raise ConfigError(f"adapter.rank is {adapter.rank}, but {path} has rank {found}; remove adapter.rank")
    return path


def revive_zero_ranks(weights: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Initialize each row of A that is zero, and its column of B, as peft does. The product B A stays the same.

    Trainers write zeros for the blocks that they skip. Neither matrix would ever get a gradient there.
    """
    revived = dict(weights)
    generator = torch.Generator().manual_seed(0)
    for layer in list_layer_names(weights):
        lora_a = weights[layer + LORA_A]
        is_zero_R = ~lora_a.flatten(1).any(dim=1)
        if is_zero_R.any():
            lora_a, lora_b = lora_a.clone(), weights[layer + LORA_B].clone()
            lora_a[is_zero_R] = torch.randn(lora_a[is_zero_R].shape, generator=generator) / len(lora_a)
            lora_b[:, is_zero_R] = 0
            revived |= {layer + LORA_A: lora_a, layer + LORA_B: lora_b}
    return revived


def read_initial_lora(pipeline: DiffusionPipeline, adapter: AdapterConfig) -> dict[str, torch.Tensor]:
    """Read the weights of `adapter.init_from`.

    Returns:
        The weights in the format of `read_lora`. Empty if `adapter.init_from` is not set.

    Raises:
        WeightsError: the LoRA is missing, corrupt, or does not fit this model.
        ConfigError: it does not match `adapter.rank` or `adapter.method`.
    """
    path = find_initial_lora(adapter)
    if path is None:
        return {}
    state = read_lora(path, pipeline)
    is_dora = any(name.endswith(MAGNITUDE) for name in state)
    if is_dora != (adapter.method == "dora"):
        method = "dora" if is_dora else "lora"
        raise ConfigError(f"adapter.method is {adapter.method}, but {path} is a {method}; set it to {method}")
    return state
