"""Faster forward passes for peft's LoRA layers.

A LoRA adds few FLOPs, but peft reads and writes each layer's activations many more times: it casts the input to fp32,
which autocast casts back, and then scales and adds the update in separate steps. The layers here add it in place.

Without gradients, the LoRA can also be merged. Subtracting BA does not restore 16-bit weights, so `merge_once` works on
a copy of them: 5 GB for SDXL. Without room for the copy, `merge_in_forward` computes W + BA anew in every call. That
still pays, because a batch of images has far more activations than a layer has weights.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from types import MethodType
from typing import Any

import torch
from peft.tuners import lora

from raftdiff.runtime import _compat
from raftdiff.runtime.devices.batches import group_indices
from raftdiff.runtime.processes.sharding import swap_parameters

MIN_TOKENS_PER_FEATURE = 0.5  # about where a single image moves as many bytes merged as unmerged
MIN_UPDATE_IN_EPS = 0.5  # |BA| / |W| in machine epsilons: 0.4% in bf16, where over 90% of the update survives rounding
NUM_MEASURED_ROWS = 32  # of each weight, to estimate that ratio
MAX_MEASURED_LAYERS = 64  # at once, in fp32


class InPlaceLinear(lora.Linear):
    """peft's linear layer, which accumulates the update into the output of the base layer."""

    def forward(self, x: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Apply the layer to x, [..., D]."""
        if args or kwargs or not _can_add_in_place(self, x):
            return super().forward(x, *args, **kwargs)
        x_ND = _cast_for_autocast(x).reshape(-1, x.shape[-1])  # or the output is a view, whose gradient autograd copies
        output_ND = self.base_layer(x_ND)
        for name in _list_active(self):
            hidden_NR = self.lora_A[name](self.lora_dropout[name](x_ND))
            lora_B = self.lora_B[name].weight.to(output_ND.dtype)  # autocast skips in-place operators
            output_ND.addmm_(hidden_NR.to(output_ND.dtype), lora_B.T, alpha=self.scaling[name])
        return output_ND.view(*x.shape[:-1], self.out_features)


class InPlaceConv2d(lora.Conv2d):
    """peft's convolution, which accumulates the update into the output of the base layer."""

    def forward(self, x: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Apply the layer to x, [B, C, H, W]."""
        if args or kwargs or not _can_add_in_place(self, x):
            return super().forward(x, *args, **kwargs)
        x = _cast_for_autocast(x)
        output = self.base_layer(x)
        for name in _list_active(self):
            hidden = self.lora_A[name](self.lora_dropout[name](x))
            output.add_(self.lora_B[name](hidden * self.scaling[name]))
        return output


IN_PLACE_CLASSES: dict[type, type[torch.nn.Module]] = {lora.Linear: InPlaceLinear, lora.Conv2d: InPlaceConv2d}


def use_in_place_layers(model: torch.nn.Module) -> None:
    """Give the LoRA layers of a model the faster classes. Those of quantization libraries keep their own."""
    for layer in model.modules():
        if type(layer) in IN_PLACE_CLASSES:
            layer.__class__ = IN_PLACE_CLASSES[type(layer)]


def _cast_for_autocast(x: torch.Tensor) -> torch.Tensor:
    """Cast the fp32 output of a norm once. Autocast would cast it for the base layer, and again for each LoRA."""
    device_type = x.device.type
    return x.to(torch.get_autocast_dtype(device_type)) if torch.is_autocast_enabled(device_type) else x


def _list_active(layer: Any) -> list[str]:
    return [name for name in layer.active_adapters if name in layer.lora_A]


def _is_plain(layer: Any) -> bool:
    """Return whether a layer only adds BAx to the output of a standard layer of torch."""
    if layer.disable_adapters or layer.merged or layer.lora_variant or any(layer.lora_bias.values()):
        return False
    return type(layer.base_layer) in (torch.nn.Linear, torch.nn.Conv2d)


def _can_add_in_place(layer: Any, x: torch.Tensor) -> bool:
    if not _is_plain(layer):
        return False
    for name in _list_active(layer):
        lora_B = layer.lora_B[name]
        if "forward" in vars(lora_B):  # replaced by offloading, which moves the weight only if it is called
            return False
        if lora_B.weight.dtype != x.dtype and not torch.is_autocast_enabled(x.device.type):
            return False
    return True


@contextmanager
def switch_layers(layers: Iterable[Any], *, enabled: bool) -> Iterator[None]:
    """Context manager that enables or disables peft's layers, and restores each one's state on exit.

    peft's own `enable_adapters` also freezes and unfreezes the weights, which takes far longer.
    """
    toggled = [layer for layer in layers if layer.disable_adapters == enabled]
    for layer in toggled:
        setattr(layer, _compat.ADAPTERS_DISABLED_FLAG, not enabled)
    try:
        yield
    finally:
        for layer in toggled:
            setattr(layer, _compat.ADAPTERS_DISABLED_FLAG, enabled)


# -- merging ----------------------------------------------------------------------------------------------------------


@contextmanager
def merge_once(layers: Sequence[Any]) -> Iterator[None]:
    """Context manager in which layers compute with a merged copy of their weights, for passes without gradients.

    Their LoRAs are disabled meanwhile, so compiled blocks run the code of the base model. The same LoRA always gives
    the same copy.
    """
    generator = torch.Generator(layers[0].weight.device).manual_seed(0)
    merged = []
    with torch.no_grad():
        for layer in layers:
            merged.append(round_stochastically(merge_weight(layer, torch.float32), layer.weight.dtype, generator))
    with swap_parameters([layer.weight for layer in layers], merged), switch_layers(layers, enabled=False):
        yield


def round_stochastically(tensor: torch.Tensor, dtype: torch.dtype, generator: torch.Generator) -> torch.Tensor:
    """Round a float32 tensor up or down, with the probabilities that keep its expected value.

    Rounding to the nearest value would lose half of an update of 0.1% in bf16, and most of a smaller one.
    """
    if dtype == torch.float32:
        return tensor
    spacing = round(torch.finfo(dtype).eps / torch.finfo(torch.float32).eps)  # 2 ** the number of dropped bits
    bits = tensor.view(torch.int32)
    noise = torch.empty_like(bits).random_(spacing, generator=generator)
    kept_bits = torch.tensor(-spacing, dtype=torch.int32)
    return noise.add_(bits).bitwise_and_(kept_bits).view(torch.float32).to(dtype)


@contextmanager
def merge_in_forward(model: torch.nn.Module, *, check_rounding: bool = True) -> Iterator[None]:
    """Context manager in which 16-bit layers merge their LoRAs in each call, for passes without gradients.

    The outputs differ from the unmerged ones by rounding. A layer stays unmerged while its update is so small that
    rounding the weight would lose much of it, as it loses half of an update of 0.1% in bf16. A compiled model then
    stays unmerged as a whole, because it would be compiled again for each pattern of merged layers.

    Args:
        model: a denoiser. Layers that are in fp32, quantized, sharded or offloaded one by one stay unmerged, and so do
            DoRAs and LoRAs with biases.
        check_rounding: whether to leave layers with small updates unmerged. This waits for the device once.
    """
    layers = [layer for layer in model.modules() if can_merge_in_16_bits(layer)]
    if check_rounding:
        survivors = _find_survivors(layers)
        is_compiled = any(_compat.is_compiled_in_place(module) for module in model.modules())
        layers = [] if is_compiled and len(survivors) < len(layers) else survivors
    try:
        for layer in layers:
            layer.forward = MethodType(_forward_merged, layer)
        yield
    finally:
        for layer in layers:
            vars(layer).pop("forward", None)


def merge_weight(layer: Any, dtype: torch.dtype | None = None) -> torch.Tensor:
    """Return W + BA for the active LoRAs of a layer, in the memory format of W, and by default in its dtype."""
    base = layer.get_base_layer()
    weight = base.weight.to(dtype)
    if not _is_matrix_product(base):
        return sum(map(layer.get_delta_weight, _list_active(layer)), start=weight)
    is_channels_last = weight.dim() == 4 and not weight.is_contiguous()

    def to_matrix(tensor: torch.Tensor) -> torch.Tensor:
        return (tensor.movedim(1, -1) if is_channels_last else tensor).flatten(1).to(weight.dtype)

    matrix = to_matrix(weight)
    for name in _list_active(layer):
        lora_A = to_matrix(layer.lora_A[name].weight)
        lora_B = to_matrix(layer.lora_B[name].weight)
        matrix = torch.addmm(matrix, lora_B, lora_A, alpha=layer.scaling[name])  # sums in fp32, and rounds once
    if is_channels_last:
        return matrix.view(weight.movedim(1, -1).shape).movedim(-1, 1)
    return matrix.view(weight.shape)


def _is_matrix_product(base: torch.nn.Module) -> bool:
    """Return whether a layer multiplies its input, or patches of it, by its flattened weight."""
    if isinstance(base, torch.nn.Conv2d):
        return base.groups == 1 and base.padding_mode == "zeros"
    return isinstance(base, torch.nn.Linear)


def can_merge_in_16_bits(layer: Any) -> bool:
    """Return whether a module is a plain LoRA layer with 16-bit weights that nothing else replaces."""
    if type(layer) not in (*IN_PLACE_CLASSES, *IN_PLACE_CLASSES.values()) or not _is_plain(layer):
        return False
    if any("forward" in vars(module) for module in layer.modules()):  # replaced by offloading, which moves the weights
        return False
    if len({type(parameter) for parameter in layer.parameters()}) > 1:  # quantized or sharded, unlike the LoRA
        return False
    return _is_matrix_product(layer.base_layer) and layer.weight.dtype in (torch.float16, torch.bfloat16)


@torch.no_grad()
def _find_survivors(layers: Sequence[Any]) -> list[Any]:
    """Return the layers whose updates all survive rounding. An update of zero has nothing to lose."""
    updates = [(layer, name) for layer in layers for name in _list_active(layer)]
    if not updates:
        return []
    # A large model has hundreds of layers but few shapes, so each shape is measured at once.
    keys = [(layer.weight.shape, layer.weight.dtype, layer.weight.device, layer.r[name]) for layer, name in updates]
    groups = [[updates[index] for index in indices] for indices in group_indices(keys, MAX_MEASURED_LAYERS)]
    device = layers[0].weight.device
    sizes = torch.cat([_measure_updates(group).to(device) for group in groups]).tolist()
    measured = [update for group in groups for update in group]
    too_small = set()
    for (layer, name), size in zip(measured, sizes, strict=True):
        if 0 < size * abs(layer.scaling[name]) < MIN_UPDATE_IN_EPS * torch.finfo(layer.weight.dtype).eps:
            too_small.add(layer)
    return [layer for layer in layers if layer not in too_small]


def _measure_updates(updates: Sequence[tuple[Any, str]]) -> torch.Tensor:
    """Estimate |BA| / |W| from some rows of N layers of one shape, [N]."""
    stride = max(1, updates[0][0].out_features // NUM_MEASURED_ROWS)
    weight = torch.stack([layer.weight[::stride] for layer, _ in updates]).flatten(2).float()
    lora_A = torch.stack([layer.lora_A[name].weight for layer, name in updates]).flatten(2).float()
    lora_B = torch.stack([layer.lora_B[name].weight[::stride] for layer, name in updates]).flatten(2).float()
    return (lora_B @ lora_A).norm(dim=(1, 2)) / weight.norm(dim=(1, 2))


def _forward_merged(layer: Any, x: torch.Tensor) -> torch.Tensor:
    """Apply a linear layer to x, [B, ..., D], or a convolution to x, [B, C, H, W]."""
    # Text and timestep embeddings have too few tokens. The batch size does not count, so that it changes no image.
    tokens_per_image = math.prod(x.shape[1:]) // layer.in_features
    if layer.disable_adapters or tokens_per_image < MIN_TOKENS_PER_FEATURE * layer.in_features:
        return type(layer).forward(layer, x)
    base = layer.base_layer
    if isinstance(base, torch.nn.Conv2d):
        return torch.conv2d(x, merge_weight(layer), base.bias, base.stride, base.padding, base.dilation)
    return torch.nn.functional.linear(x, merge_weight(layer), base.bias)
