"""Read a LoKr of LyCORIS (arXiv 2309.14859), whose update of each weight is a Kronecker product of two matrices."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path

import torch
from diffusers import DiffusionPipeline

from raftdiff.core.errors import WeightsError

from .files import read_shapes, read_tensors
from .names import LORA_A, LORA_B, list_layer_names
from .read import match_layers

KEY_PATTERN = re.compile(r"(?P<layer>.+)\.(?P<part>lokr_w[12](?:_[ab])?|alpha)")


class KroneckerUpdate(torch.nn.Module):
    """Some rows of the Kronecker product of two matrices, which is added to the weight of a layer.

    Args:
        first: [O1, I1].
        second: [O2, I2]. The kernel of a convolution is flattened into its columns.
        rows: indices into the O1 * O2 rows, [O]. diffusers splits layers that the original models fuse.
    """

    first: torch.Tensor
    second: torch.Tensor
    rows: torch.Tensor

    def __init__(self, first: torch.Tensor, second: torch.Tensor, rows: torch.Tensor):
        super().__init__()
        for name, tensor in (("first", first), ("second", second), ("rows", rows)):
            self.register_buffer(name, tensor, persistent=False)

    def to_dense(self) -> torch.Tensor:
        """Return the update, [O, I1 * I2]."""
        return torch.kron(self.first, self.second)[self.rows]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Multiply inputs, [..., I1 * I2], by the update without building it. Returns [..., O]."""
        blocks = x.unflatten(-1, (self.first.shape[1], -1))
        return (self.first.to(x.dtype) @ blocks @ self.second.to(x.dtype).mT).flatten(-2)[..., self.rows]


def is_lokr(file: Path) -> bool:
    """Return whether a safetensors file holds a LoKr. Raises WeightsError if it cannot be read."""
    return any(".lokr_" in name for name in read_shapes(file))


def read_lokr(file: Path, pipeline: DiffusionPipeline, strength: float = 1.0) -> dict[str, KroneckerUpdate]:
    """Read a LoKr, and map its updates to the layers of a pipeline.

    Args:
        file: a safetensors file.
        pipeline: a diffusers pipeline. It is not changed, and its weights may be on `meta`.
        strength: the factor that multiplies the updates.

    Returns:
        The update of each layer `<component>.<layer>`, in float32.

    Raises:
        WeightsError: the file is corrupt, holds more than a plain LoKr, or does not fit the pipeline.
    """
    layers: dict[str, dict[str, torch.Tensor]] = defaultdict(dict)
    for key, tensor in read_tensors(file).items():
        match = KEY_PATTERN.fullmatch(key)
        if match is None:
            raise WeightsError(f"{file} has {key}, which is not part of a plain LoKr; merge it with its trainer")
        layers[match["layer"]][match["part"]] = tensor.to(torch.float32, copy=True)

    # The names are converted by way of a LoRA of rank 1, whose A numbers the layers and whose B numbers their rows.
    factors = []
    marker_lora = {}
    for number, (layer, parts) in enumerate(layers.items(), start=1):
        first, second = _compute_factors(f"{file}: the layer {layer}", parts)
        factors.append((strength * first, second))
        marker_lora[layer + LORA_A] = torch.full((1, first.shape[1] * second.shape[1]), float(number))
        marker_lora[layer + LORA_B] = torch.arange(1.0, len(first) * len(second) + 1)[:, None]
    markers = match_layers(file, marker_lora, {name: _to_file_key(name) for name in marker_lora}, pipeline)
    updates = {}
    for layer in list_layer_names(markers):
        first, second = factors[int(markers[layer + LORA_A].max()) - 1]
        updates[layer] = KroneckerUpdate(first, second, markers[layer + LORA_B].flatten().long() - 1)
    return updates


def _to_file_key(name: str) -> str:
    """Return the key that a LoRA weight would have in the file. diffusers chooses its converter by the keys."""
    if name.startswith("lora_"):
        return name.replace(LORA_A, ".lora_down.weight").replace(LORA_B, ".lora_up.weight")
    return name


def _compute_factors(source: str, parts: Mapping[str, torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the two factors of a layer, with the scale in the first. As in ComfyUI, it is 1 unless one is low-rank."""
    factors = []
    scale = 1.0
    try:
        for name in ("lokr_w1", "lokr_w2"):
            if name in parts:
                factors.append(parts[name])
                continue
            rank = len(parts[f"{name}_b"])
            scale = float(parts.get("alpha", rank)) / rank
            factors.append(torch.tensordot(parts[f"{name}_a"], parts[f"{name}_b"], dims=1))
    except (KeyError, RuntimeError) as error:
        raise WeightsError(f"{source} lacks a matrix or has two of different ranks; download it again") from error
    first, second = scale * factors[0], factors[1].flatten(1)
    if not (first.isfinite().all() and second.isfinite().all()):
        raise WeightsError(f"{source} holds NaN or infinite numbers; download it again")
    return first, second
