"""Load a LoRA into a pipeline, as an adapter or merged into its weights, and remove a policy's LoRA."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from diffusers import DiffusionPipeline
from diffusers.utils.torch_utils import unwrap_module
from peft.utils.integrations import dequantize_module_weight
from transformers.pytorch_utils import Conv1D

from raftdiff.core.errors import ConfigError
from raftdiff.pipelines.pipeline_utils import get_denoiser
from raftdiff.pipelines.quantization import get_quantized_format
from raftdiff.runtime import _compat
from raftdiff.runtime.devices.memory import list_modules

from .files import find_lora_file
from .lokr import KroneckerUpdate, is_lokr, read_lokr
from .lora import ADAPTER_NAME, inject_frozen_lora, list_adapters, list_lora_layers, remove_adapters
from .names import BIAS, LORA_A, LORA_B, MAGNITUDE, get_base_layer, list_layer_names
from .read import read_lora

logger = logging.getLogger(__name__)

MIN_MERGED_FRACTION = 0.95  # warn if less of a LoRA's update survives rounding to the dtype of the weights


class LowRankUpdate(torch.nn.Module):
    """The update B A of a layer's weight.

    Args:
        lora_a: [rank, I, ...].
        lora_b: [O, rank, ...].
    """

    down: torch.Tensor
    up: torch.Tensor

    def __init__(self, lora_a: torch.Tensor, lora_b: torch.Tensor):
        super().__init__()
        self.register_buffer("down", lora_a.flatten(1), persistent=False)
        self.register_buffer("up", lora_b.flatten(1), persistent=False)

    def to_dense(self) -> torch.Tensor:
        """Return the update, [O, I]."""
        return self.up @ self.down

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Multiply inputs, [..., I], by the update. Returns [..., O]."""
        return x @ self.down.to(x.dtype).mT @ self.up.to(x.dtype).mT


@dataclass(frozen=True)
class LayerChange:
    """What an adapter does to one layer."""

    update: LowRankUpdate | KroneckerUpdate
    magnitude: torch.Tensor | None = None
    """The norm of each output channel, for a DoRA."""
    bias: torch.Tensor | None = None


def read_changes(pipeline: DiffusionPipeline, path: Path, weight: float = 1.0) -> dict[str, LayerChange]:
    """Read a LoRA, a DoRA or a LoKr. See `load_lora` for the arguments and errors.

    Returns:
        The change of each layer `<component>.<layer>`.
    """
    file = find_lora_file(path)
    if is_lokr(file):
        return {name: LayerChange(update) for name, update in read_lokr(file, pipeline, weight).items()}
    state = scale_lora(pipeline, read_lora(path, pipeline), weight)
    changes = {}
    for name in list_layer_names(state):
        update = LowRankUpdate(state[name + LORA_A], state[name + LORA_B])
        changes[name] = LayerChange(update, state.get(name + MAGNITUDE), state.get(name + BIAS))
    return changes


def load_lora(pipeline: DiffusionPipeline, path: str, weight: float = 1.0) -> None:
    """Make a LoRA, a DoRA or a LoKr part of a pipeline's base model, so that a policy can train a new LoRA on top.

    It is merged into the weights. Weights that are quantized or stored in fp8 (`enable_layerwise_casting`) would round
    most of it away, so such a layer adds the update to its output instead, and `save_pretrained` does not save it.

    Logs the warnings of `read_lora`, and another if rounding to the dtype of the weights loses part of the update.

    Args:
        pipeline: a diffusers pipeline or a `LanguageModel`, changed in place.
        path: a safetensors file, or a folder with one.
        weight: the factor that multiplies the LoRA's update.

    Raises:
        WeightsError: the LoRA is missing, corrupt, or made for another model.
        ConfigError: the weights are offloaded layer by layer, or they are quantized or in fp8, and this is a DoRA
            or changes their biases or convolutions.
    """
    if any(parameter.is_meta for module in list_modules(pipeline) for parameter in module.parameters()):
        raise ConfigError(
            f"this {type(pipeline).__name__} is offloaded layer by layer, so {path} cannot be merged into its "
            "weights: call load_lora before enable_sequential_cpu_offload"
        )
    changes = read_changes(pipeline, Path(path), weight)
    formats = {name: _get_lossy_format(get_base_layer(pipeline, name)) for name in changes}
    quantized = {name: changes.pop(name) for name, quantized_format in formats.items() if quantized_format}
    for name, change in quantized.items():
        is_convolution = hasattr(get_base_layer(pipeline, name), "kernel_size")
        if change.magnitude is not None or change.bias is not None or is_convolution:
            raise ConfigError(
                f"{path} is a DoRA or has biases or convolutions, so it cannot be added to the {formats[name]} weights "
                f"of this {type(pipeline).__name__}: merge it into a model that is not quantized or cast yet"
            )
    for name, change in quantized.items():
        _add_to_output(get_base_layer(pipeline, name), change.update)
    merged_fraction = _merge(pipeline, changes)
    if merged_fraction < MIN_MERGED_FRACTION:
        dtypes = {get_base_layer(pipeline, name).weight.dtype for name in changes}
        coarsest = max(dtypes, key=lambda dtype: torch.finfo(dtype).eps)
        logger.warning(
            "%s: %.0f%% of its weight update is left after merging, the rest is lost in rounding to %s; load the model "
            "in %s",
            path,
            100 * merged_fraction,
            str(coarsest).removeprefix("torch."),
            "fp32" if coarsest == torch.float16 else "fp32 or fp16",
        )


def attach_lora(pipeline: DiffusionPipeline, path: Path, name: str, strength: float = 1.0) -> None:
    """Load a LoRA as a frozen adapter, in addition to any existing ones.

    Logs the warnings of `read_lora`.

    Raises:
        WeightsError: the LoRA is missing, corrupt, or made for another model. The pipeline is left unchanged.
    """
    inject_frozen_lora(pipeline, scale_lora(pipeline, read_lora(path, pipeline), strength), name)


class AttachedLokr:
    """A LoKr that adds its updates to the outputs of a pipeline's layers, so that it can be turned off.

    Args:
        pipeline: a diffusers pipeline. Its weights are not changed.
        updates: the result of `read_lokr`. Empty for no LoKr.
    """

    def __init__(self, pipeline: DiffusionPipeline, updates: Mapping[str, KroneckerUpdate]):
        self.is_enabled = True
        self.strength = 1.0
        self._hooks = [
            get_base_layer(pipeline, name).register_forward_hook(partial(self._add_update, update))
            for name, update in updates.items()
        ]

    def _add_update(
        self, update: KroneckerUpdate, layer: Any, args: tuple[torch.Tensor], output: torch.Tensor
    ) -> torch.Tensor:
        if not self.is_enabled:
            return output
        update.to(output.device)
        if not hasattr(layer, "kernel_size"):
            return output + self.strength * update(args[0]).to(output.dtype)
        kernel = update.to_dense().view(layer.weight.shape).to(args[0].dtype)
        return output + self.strength * _compat.convolve_like(layer, args[0], kernel).to(output.dtype)

    def remove(self) -> None:
        """Leave the pipeline as it was."""
        for hook in self._hooks:
            hook.remove()


@torch.no_grad()
def scale_lora(
    pipeline: DiffusionPipeline, weights: Mapping[str, torch.Tensor], strength: float
) -> dict[str, torch.Tensor]:
    """Scale a LoRA or DoRA, so that it changes each weight of the base model by `strength` times as much.

    Scaling only B, as peft does, would leave the magnitudes of a DoRA at full strength.

    Args:
        pipeline: the base model. It is not changed.
        weights: the result of `read_lora`.
        strength: 0 for the base model, and 1 for the LoRA as it is.
    """
    scaled = dict(weights)
    if strength == 1:
        return scaled
    for name in list_layer_names(weights):
        lora_b = weights[name + LORA_B]
        if name + BIAS in weights:
            scaled[name + BIAS] = strength * weights[name + BIAS]
        if name + MAGNITUDE not in weights:
            scaled[name + LORA_B] = strength * lora_b
            continue
        # A DoRA has the rows c (W + BA). So W + s (c (W + BA) - W) = k (W + s c / k BA), with k = 1 - s + s c.
        layer = get_base_layer(pipeline, name)
        base = dequantize_module_weight(layer).float().cpu().flatten(1)
        if isinstance(layer, Conv1D):
            base = base.mT
        update = lora_b.flatten(1) @ weights[name + LORA_A].flatten(1)
        magnitude = weights[name + MAGNITUDE]
        c = magnitude.flatten() / (base + update).norm(dim=1)
        k = 1 - strength + strength * c
        row_scale = (strength * c / k)[:, None]
        scaled[name + LORA_B] = (row_scale * lora_b.flatten(1)).view_as(lora_b)
        scaled[name + MAGNITUDE] = (k * (base + row_scale * update).norm(dim=1)).view_as(magnitude)
    return scaled


def _get_lossy_format(layer: Any) -> str | None:
    """Return the number format of a layer whose weights have 8 bits or fewer, and None for any other."""
    if quantized_format := get_quantized_format(layer):
        return quantized_format
    return str(layer.weight.dtype).removeprefix("torch.") if layer.weight.itemsize == 1 else None


def _add_to_output(layer: Any, update: torch.nn.Module) -> None:
    """Make a linear layer add the output of an update."""
    if not hasattr(layer, "base_updates"):
        # Submodules move with the layer, but layerwise casting would round them to fp8 after each call.
        layer.base_updates = torch.nn.ModuleList() if get_quantized_format(layer) else []
        layer.register_forward_hook(_apply_base_updates)
    layer.base_updates.append(update.to(layer.weight.device))


def _apply_base_updates(layer: Any, args: tuple[torch.Tensor], output: torch.Tensor) -> torch.Tensor:
    return output + sum(update.to(output.device)(args[0]).to(output.dtype) for update in layer.base_updates)


@torch.no_grad()
def _merge(pipeline: DiffusionPipeline, changes: Mapping[str, LayerChange]) -> float:
    """Add updates to the weights in float32, and round only the sums to the weights' dtype.

    Returns:
        The fraction of the update that survives rounding: the projection of the applied update onto the exact one.
        It is 1 for float32 weights.
    """
    squared_norm = 0.0
    dot_product = 0.0
    for name, change in changes.items():
        layer = get_base_layer(pipeline, name)
        is_transposed = isinstance(layer, Conv1D)
        weight = layer.weight.mT if is_transposed else layer.weight

        original = weight.float()
        merged = original + change.update.to(weight.device).to_dense().view(weight.shape)
        if change.magnitude is not None:  # DoRA: rescale each output channel to its magnitude
            magnitude = change.magnitude.to(weight.device).flatten()
            channel_scale = magnitude / merged.flatten(1).norm(dim=1)
            broadcast_shape = [-1] + [1] * (weight.ndim - 1)
            merged *= channel_scale.view(broadcast_shape)
        rounded = merged.to(weight.dtype)

        exact_update = merged - original
        squared_norm += float(exact_update.square().sum())
        dot_product += float((exact_update * (rounded.float() - original)).sum())

        # A new parameter, because the old one may be tied to the embeddings of a language model.
        layer.weight = torch.nn.Parameter(rounded.mT if is_transposed else rounded, requires_grad=False)
        if change.bias is not None:
            base_bias = 0 if layer.bias is None else layer.bias
            bias = change.bias.to(weight.device) + base_bias
            layer.bias = torch.nn.Parameter(bias.to(weight.dtype), requires_grad=False)
    for component in {name.partition(".")[0] for name in changes}:
        _compat.reapply_group_offloading(getattr(pipeline, component))
    return dot_product / squared_norm if squared_norm else 1.0


def remove_policy_lora(pipeline: DiffusionPipeline) -> bool:
    """Remove the LoRA of an earlier policy from a pipeline, unless the denoiser also has other LoRAs.

    Raises:
        ConfigError: the LoRA is fused into the weights, where it would stay.
    """
    denoiser = unwrap_module(get_denoiser(pipeline))
    if denoiser is None or list_adapters(denoiser) != [ADAPTER_NAME]:
        return False
    components = [unwrap_module(component) for component in list_modules(pipeline)]
    adapted = [component for component in components if list_adapters(component) == [ADAPTER_NAME]]
    for component in adapted:
        if any(layer.merged for _, layer in list_lora_layers(component)):
            raise ConfigError(
                f"the LoRA of an earlier run is fused into this {type(component).__name__}: call unfuse_lora() to "
                "start from the base model, or unload_lora_weights() to train on top of the fused weights"
            )
    for component in adapted:
        remove_adapters(component)
    return True
